//! Memory as the storage below the memtable: one immutable image for each group, which a checkpoint
//! replaces and dumps to a file.
//!
//! 1. A checkpoint merges what changed in a group into a new image (`content.rs`), data and applied
//!    state alike, so that they are durable together.
//! 2. It writes the image to the group's dump file (`dump.rs`) and then replaces the old one. So
//!    only one group at a time needs memory for two images.
//! 3. After the last group it syncs the folder. Then the memtable drops the changes.
//!
//! After a crash each group has its last dump, with the applied index in it. The Raft log is never
//! truncated beyond that, and replays the rest. One thread at a time makes a checkpoint; any thread
//! may read.

use super::content::GroupImage;
use super::table::{Base, GroupCheckpoint, Throttle};
use super::{Column, OpenError, PageBuilder, Pair, View, dump};
use bytes::Bytes;
use flotilla_raftstore::{Fatal, GroupId, durable};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The images of all groups, dumped to files.
pub struct MemoryBase {
    dir: PathBuf,
    /// Held only to get one record, to look an image up or to replace it.
    images: RwLock<BTreeMap<GroupId, Arc<GroupImage>>>,
    /// Keeps other processes out of the folder while it is open.
    _lock: File,
}

impl MemoryBase {
    /// Loads the last dumps of `dir`, which is created if it does not exist.
    pub fn open(dir: &Path) -> Result<MemoryBase, OpenError> {
        std::fs::create_dir_all(dir).map_err(|e| OpenError::io(dir, e))?;
        let lock = durable::lock(dir).map_err(|e| OpenError::io(dir, e))?;
        let lock = lock.ok_or_else(|| OpenError::InUse { dir: dir.to_owned() })?;
        // A crash may have come between a dump's rename and the sync of the folder. The log may be
        // truncated up to what is read here, so the name must be durable first.
        durable::sync(dir).map_err(|e| OpenError::io(dir, e))?;
        let images = dump::read_all(dir)?;
        let images = images.into_iter().map(|image| (image.group(), Arc::new(image)));
        let images = RwLock::new(images.collect());
        Ok(MemoryBase { dir: dir.to_owned(), images, _lock: lock })
    }

    fn image(&self, group: GroupId) -> Option<Arc<GroupImage>> {
        self.images.read().get(&group).cloned()
    }
}

impl Base for MemoryBase {
    fn checkpoint(
        &self,
        groups: &[GroupCheckpoint<'_>],
        throttle: &Throttle<'_>,
    ) -> Result<(), Fatal> {
        for GroupCheckpoint { group, data, system } in groups {
            let old = self.image(*group).unwrap_or_else(|| Arc::new(GroupImage::empty(*group)));
            let next = old.merge(data, system, throttle);
            dump::write(&self.dir, &next).map_err(|e| {
                Fatal::new(format!("dump group {group} to {}", self.dir.display()), e)
            })?;
            // Until the folder is synced the memtable keeps the changes, so no reader notices that
            // the image is replaced before it is durable. `old` is the last reference to the
            // replaced image: it is freed outside of the lock.
            self.images.write().insert(*group, Arc::new(next));
            drop(old);
            throttle.pause_if_due();
        }
        durable::sync(&self.dir)
            .map_err(|e| Fatal::new(format!("sync the folder {}", self.dir.display()), e))
    }

    fn get(&self, group: GroupId, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        let images = self.images.read();
        // Copied: a slice of the image would keep all of it in memory.
        let found = images.get(&group).and_then(|image| image.get(column, key));
        Ok(found.map(Bytes::copy_from_slice))
    }

    fn scan(
        &self,
        group: GroupId,
        column: Column,
        start: &[u8],
        end: &[u8],
        take: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), Fatal> {
        if let Some(image) = self.image(group) {
            for (key, value) in image.scan(column, start) {
                if !(end.is_empty() || key < end) || !take(key, value) {
                    break;
                }
            }
        }
        Ok(())
    }

    fn pin(&self, group: GroupId) -> Result<Box<dyn View + '_>, Fatal> {
        let image = self.image(group).unwrap_or_else(|| Arc::new(GroupImage::empty(group)));
        Ok(Box::new(ImageView(image)))
    }

    fn groups(&self) -> Result<Vec<GroupId>, Fatal> {
        let images = self.images.read();
        let with_system = images.values().filter(|image| !image.is_empty(Column::System));
        Ok(with_system.map(|image| image.group()).collect())
    }
}

/// A view of an immutable image.
struct ImageView(Arc<GroupImage>);

impl View for ImageView {
    fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, Fatal> {
        Ok(self.0.get(column, key).map(Bytes::copy_from_slice))
    }

    fn scan(
        &self,
        column: Column,
        start: &[u8],
        end: &[u8],
        limit: usize,
        bytes_max: usize,
    ) -> Result<(Vec<Pair>, bool), Fatal> {
        let mut page = PageBuilder::new(limit, bytes_max);
        let within = |(key, _): &(&[u8], &[u8])| end.is_empty() || *key < end;
        let mut records = self.0.scan(column, start).take_while(within);
        let more = !records.all(|(key, value)| page.push(key, value));
        Ok((page.pairs, more))
    }
}
