//! The file of `--secrets-key-file`: a line `key-ID BASE64` for each key, the oldest first. Empty lines and
//! those that begin with `#` do not count. Errors name the file and never quote it.

use std::fs::{File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine};

const FILE_BYTES_MAX: u64 = 64 << 10;
const PRIVATE: u32 = 0o600;
/// The permissions of everybody who is not the owner or in the group.
const OTHERS: u32 = 0o007;

/// A key under which secrets are stored.
#[derive(Clone)]
#[non_exhaustive]
pub struct SecretsKey {
    /// Its name, which is no secret.
    pub id: String,
    /// The key itself.
    pub bytes: [u8; 32],
}

/// The keys of a file: at least one.
pub fn read(path: &Path) -> Result<Vec<SecretsKey>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| error.to_string()).and_then(|_| parse(&bytes)).map_err(|why| {
        // A file that cannot be read may still have the only copy of a key.
        let remedy = if path.metadata().is_ok_and(|file| file.len() > 0) {
            "keep this file, and correct it or give the path of the cluster's key file"
        } else {
            "copy the cluster's key file there, or make the first with `kv mq key add FILE`"
        };
        format!("{}: {why}; {remedy}", path.display())
    })
}

/// Takes away the permissions that all users have on the file. Its group keeps access, as a Secret of
/// Kubernetes needs. Fails if the mode cannot be changed and all users can reach the file.
pub fn protect(path: &Path) -> Result<(), String> {
    let named = |error: std::io::Error| format!("{}: {error}", path.display());
    let metadata = path.metadata().map_err(named)?;
    let mode = metadata.permissions().mode();
    if !metadata.is_file() || mode & OTHERS == 0 {
        return Ok(());
    }
    let Err(error) = std::fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)) else {
        tracing::warn!(file = %path.display(), "all users had access to the key file: it is private now");
        return Ok(());
    };
    if is_public(path) { Err(stays_public(path, &error.to_string())) } else { Ok(()) }
}

/// Whether all users have a permission on the file, and can reach it.
#[doc(hidden)]
pub fn is_public(path: &Path) -> bool {
    let mode = |path: &Path| path.metadata().map_or(0, |it| it.permissions().mode());
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_reachable = real.ancestors().skip(1).all(|dir| mode(dir) & 0o001 != 0);
    real.is_file() && mode(&real) & OTHERS != 0 && is_reachable
}

/// The error for a public file whose mode cannot be changed.
#[doc(hidden)]
pub fn stays_public(path: &Path, error: &str) -> String {
    format!(
        "{}: all users have access to it, and its mode cannot be changed ({error}); run `chmod o-rwx` \
         on it, or mount its Secret with `defaultMode: 0440`",
        path.display()
    )
}

/// Appends a random key, and returns its id. The file is not left readable by everyone.
pub fn add_key(path: &Path) -> Result<String, String> {
    let id = format!("key-{:08x}", rand::random::<u32>());
    let mut line = format!("{id} {}\n", BASE64_STANDARD.encode(rand::random::<[u8; 32]>()));
    if path.metadata().is_ok_and(|file| file.len() > 0) {
        read(path)?;
        protect(path)?;
        // An editor may have left the last line open.
        line.insert(0, '\n');
    }
    append(path, &line).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(id)
}

fn append(path: &Path, line: &str) -> std::io::Result<()> {
    let mut file = OpenOptions::new().append(true).create(true).mode(PRIVATE).open(path)?;
    let metadata = file.metadata()?;
    // A file that was created with `touch` can usually be read by everyone.
    if metadata.is_file() && metadata.len() == 0 && metadata.permissions().mode() & 0o004 != 0 {
        file.set_permissions(Permissions::from_mode(PRIVATE))?;
    }
    file.write_all(line.as_bytes())?;
    file.sync_all()
}

fn parse(bytes: &[u8]) -> Result<Vec<SecretsKey>, String> {
    if bytes.len() as u64 >= FILE_BYTES_MAX {
        return Err("it is too long for a key file".to_owned());
    }
    let text = str::from_utf8(bytes).map_err(|_| "it is not saved as UTF-8")?;
    let mut keys: Vec<SecretsKey> = Vec::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let key = parse_line(line)
            .ok_or_else(|| format!("line {number} is not key-ID and 32 bytes in Base64"))?;
        if keys.iter().any(|earlier| earlier.id == key.id) {
            return Err(format!("line {number} has the id of an earlier one"));
        }
        keys.push(key);
    }
    if keys.is_empty() { Err("it has no key".to_owned()) } else { Ok(keys) }
}

fn parse_line(line: &str) -> Option<SecretsKey> {
    let (id, key) =
        line.split_once(char::is_whitespace).filter(|(id, _)| id.starts_with("key-"))?;
    let bytes = BASE64_STANDARD.decode(key.trim()).ok()?.try_into().ok()?;
    Some(SecretsKey { id: id.to_owned(), bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_not_to_be_overwritten() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(read(file.path()).err().unwrap().contains("copy the cluster's key file there"));
        std::fs::write(file.path(), "key-1 truncated").unwrap();
        assert!(read(file.path()).err().unwrap().contains("keep this file"));
    }

    #[test]
    fn only_the_owner_and_the_group_keep_access() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (before, after) in [(0o644, 0o640), (0o666, 0o660), (0o440, 0o440)] {
            file.as_file().set_permissions(Permissions::from_mode(before)).unwrap();
            protect(file.path()).unwrap();
            assert_eq!(file.path().metadata().unwrap().permissions().mode() & 0o777, after);
        }
    }

    /// Nobody can change the mode of this file.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_public_file_that_stays_public_is_refused() {
        assert!(protect(Path::new("/proc/self/status")).unwrap_err().contains("chmod o-rwx"));
    }

    #[test]
    fn an_empty_file_that_everyone_can_read_becomes_private() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_permissions(Permissions::from_mode(0o644)).unwrap();
        add_key(file.path()).unwrap();
        assert_eq!(file.path().metadata().unwrap().permissions().mode() & 0o777, PRIVATE);
    }
}
