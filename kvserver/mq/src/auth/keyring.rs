//! Seals and opens secrets with the keys of this server's key file. The file is read again when a key is
//! missing, so a rotation needs no restart.
//!
//! A server that lacks a key answers *unavailable*: another one may have it.

use super::record::Sealed;
use crate::Settings;
use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use flotilla_client::escape::escape;
use flotilla_client::mq::key_file::{self, SecretsKey};
use flotilla_client::mq::{MqError, MqResult};
use parking_lot::Mutex;
use std::fs::{File, metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const REREAD_AFTER: Duration = Duration::from_secs(1);
const NONCE_BYTES: usize = 24;

pub struct Keyring {
    path: Option<PathBuf>,
    /// The oldest first.
    keys: Mutex<Vec<SecretsKey>>,
    reread_at: Mutex<Option<Instant>>,
}

impl Settings {
    /// Fails if all users can read the key file, and this process could not change that. It only reads.
    pub(crate) fn check_key_file(path: &Path) -> Result<(), String> {
        key_file::read(path)?;
        if !key_file::is_public(path) {
            return Ok(());
        }
        let [owner, user] =
            [path, Path::new("/proc/self")].map(|it| metadata(it).ok().map(|it| it.uid()));
        // Opening it changes nothing.
        let why = match File::options().append(true).open(path) {
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => "a read-only mount",
            _ if user.is_some_and(|user| user != 0) && user != owner => "another user owns it",
            _ => return Ok(()),
        };
        Err(key_file::stays_public(path, why))
    }

    /// Makes the key file private, for a store that starts its services only later.
    #[doc(hidden)]
    pub fn protect_key_file(&self) -> Result<(), String> {
        self.key_file().map_or(Ok(()), |path| key_file::protect(&path))
    }
}

fn read_private(path: &Path) -> Result<Vec<SecretsKey>, String> {
    let keys = key_file::read(path)?;
    key_file::protect(path).map(|()| keys)
}

impl Keyring {
    pub fn load(path: Option<PathBuf>) -> MqResult<Keyring> {
        let keys = path.as_deref().map(read_private).transpose().map_err(MqError::invalid)?;
        Ok(Keyring {
            path,
            keys: Mutex::new(keys.unwrap_or_default()),
            reread_at: Mutex::default(),
        })
    }

    pub fn path(&self) -> MqResult<&Path> {
        self.path.as_deref().ok_or_else(|| {
            MqError::unavailable(
                "this server has no key for secrets: start it with --secrets-key-file; \
                 `kv mq key add FILE` makes the first",
            )
        })
    }

    pub fn newest(&self) -> MqResult<String> {
        self.path()?;
        Ok(self.keys.lock().last().expect("a key file has a key").id.clone())
    }

    pub fn is_older(&self, id: &str, than: &str) -> bool {
        self.keys.lock().iter().skip_while(|key| key.id != id).skip(1).any(|key| key.id == than)
    }

    /// The result can be opened only as a part of the record with the key `record`.
    pub fn seal(&self, key_id: &str, record: &[u8], secret: &[u8]) -> MqResult<Sealed> {
        let nonce: [u8; NONCE_BYTES] = rand::random();
        let sealed =
            self.cipher(key_id)?.encrypt(&nonce.into(), Payload { msg: secret, aad: record });
        let ciphertext = sealed.expect("secrets are short");
        Ok(Sealed { key_id: key_id.to_owned(), nonce: nonce.into(), ciphertext })
    }

    pub fn open(&self, record: &[u8], sealed: &Sealed) -> MqResult<Vec<u8>> {
        let cipher = self.cipher(&sealed.key_id)?;
        let nonce = <[u8; NONCE_BYTES]>::try_from(&sealed.nonce[..]).ok();
        let payload = Payload { msg: &sealed.ciphertext, aad: record };
        nonce.and_then(|nonce| cipher.decrypt(&nonce.into(), payload).ok()).ok_or_else(|| {
            MqError::refused(format!(
                "{} does not decrypt {}: restore the key file or the record, whichever was altered, and keep a copy of the present one",
                sealed.key_id,
                escape(record)
            ))
        })
    }

    fn cipher(&self, id: &str) -> MqResult<XChaCha20Poly1305> {
        let path = self.path()?;
        let find = || self.keys.lock().iter().find(|key| key.id == id).map(|key| key.bytes);
        let key = find().or_else(|| {
            self.reread(path);
            find()
        });
        key.map(|key| XChaCha20Poly1305::new(&key.into())).ok_or_else(|| {
            let path = path.display();
            MqError::unavailable(format!(
                "{path} has no {id:?}: append that key's line from the cluster's key file"
            ))
        })
    }

    fn reread(&self, path: &Path) {
        if self.reread_at.lock().is_some_and(|at| at.elapsed() < REREAD_AFTER) {
            return;
        }
        *self.reread_at.lock() = Some(Instant::now());
        match read_private(path) {
            Ok(keys) => *self.keys.lock() = keys,
            Err(error) => tracing::warn!(error, "the key file cannot be read again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn validation_leaves_a_public_key_file_alone_and_a_start_makes_it_private() {
        let path = std::env::temp_dir().join(format!("flotilla-key-{:x}", rand::random::<u64>()));
        key_file::add_key(&path).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).unwrap();
        let settings = Settings { secrets_key_file: Some(path.clone()), ..Settings::default() };
        let mode = |()| path.metadata().unwrap().mode() & 0o777;
        let modes = [settings.validate().map(mode), settings.protect_key_file().map(mode)];
        std::fs::remove_file(&path).unwrap();
        assert_eq!(modes, [Ok(0o644), Ok(0o640)]);
    }
}
