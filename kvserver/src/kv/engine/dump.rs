//! Dump files: one for each group, with the bytes of its image (`content.rs`).
//!
//! A dump is written to a temporary file, synced and renamed, so that a crash at any moment leaves
//! a complete dump, or none.

use super::OpenError;
use super::content::GroupImage;
use flotilla_raftstore::{GroupId, durable};
use std::io;
use std::path::{Path, PathBuf};

/// Writes the dump file of `image`. Durable once the folder is synced as well.
pub fn write(dir: &Path, image: &GroupImage) -> io::Result<()> {
    durable::write_and_rename(&dir.join(file_name(image.group())), "tmp", image.bytes())
}

/// Reads every dump of the folder and deletes the temporary files of interrupted dumps.
pub fn read_all(dir: &Path) -> Result<Vec<GroupImage>, OpenError> {
    let io = |path: &Path| {
        let path = path.to_owned();
        move |e: io::Error| OpenError::io(&path, e)
    };
    let mut images = Vec::new();
    for file in std::fs::read_dir(dir).map_err(io(dir))? {
        let path: PathBuf = file.map_err(io(dir))?.path();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("tmp") => std::fs::remove_file(&path).map_err(io(&path))?,
            Some("dump") => {
                let bytes = std::fs::read(&path).map_err(io(&path))?;
                let image = GroupImage::parse(&path, bytes)?;
                let group = image.group();
                if path.file_name() != Some(file_name(group).as_ref()) {
                    return Err(OpenError::damaged(&path, format!("it holds group {group}")));
                }
                images.push(image);
            }
            _ => {}
        }
    }
    Ok(images)
}

fn file_name(group: GroupId) -> String {
    format!("group-{group}.dump")
}
