//! Finds the files of a broker that have passwords. An import stores them without encryption.
//!
//! Besides `users.json` and its copies, these are RocketMQ 4's `plain_acl.yml` and `tools.yml`, a
//! `broker.conf` with credentials, and the settings and private keys of TLS. Administrators rename
//! and copy such files, so they are recognized by their contents.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::folder::Contents;
use super::tables::{Kind, USERS, known};
use super::{Error, keys};
use crate::Client;

/// The name of a setting with a secret ends with one of these, in any case.
const SECRET_NAMES: [&str; 5] = ["password", "secret", "secretkey", "secret_key", "secret-key"];

/// The names of the files that have passwords.
pub fn in_folder(contents: &Contents) -> Vec<&str> {
    let users = contents.documents.get(USERS).and_then(|users| users.as_array()?.first());
    let kept = contents.kept.iter().filter(|(name, bytes)| has_password(name, bytes));
    users.map(|_| USERS).into_iter().chain(kept.map(|(name, _)| name.as_str())).collect()
}

/// The stored files that have passwords, of all brokers of a queue cluster.
#[derive(Default)]
pub struct StoredFiles {
    pub names: BTreeSet<String>,
    /// The keys of all their parts.
    pub keys: Vec<Bytes>,
}

/// The consecutive records of one file of one broker.
#[derive(Default)]
struct File {
    name: String,
    broker: Option<String>,
    keys: Vec<Bytes>,
    bytes: Vec<u8>,
}

impl StoredFiles {
    /// Holds one file in memory at a time. `prefix` is that of the queue cluster.
    pub async fn find(client: &Client, prefix: &str) -> Result<StoredFiles, Error> {
        let mut scanner = client.prefix_scanner(format!("{prefix}{}/", Kind::File.word()));
        let (mut found, mut file) = (StoredFiles::default(), File::default());
        while let Some(page) = scanner.page().await? {
            for record in page.records {
                let Some(mut key) = keys::decode(prefix, &record.key) else { continue };
                let (name, broker) = (key.parts.remove(0), key.broker);
                if (&name, &broker) != (&file.name, &file.broker) {
                    found.check(std::mem::take(&mut file));
                    (file.name, file.broker) = (name, broker);
                }
                file.bytes.extend_from_slice(&record.value);
                file.keys.push(record.key);
            }
        }
        found.check(file);
        Ok(found)
    }

    fn check(&mut self, file: File) {
        if has_password(&file.name, &file.bytes) {
            self.names.insert(file.name);
            self.keys.extend(file.keys);
        }
    }
}

fn has_password(name: &str, bytes: &[u8]) -> bool {
    // The other known files and their copies have only metadata, with names that users choose.
    if let Some(file) = known().into_iter().find(|file| name.starts_with(file)) {
        return file == USERS;
    }
    // Without its zero bytes, ASCII text in UTF-16 is found too.
    let text: Vec<u8> = bytes.iter().filter(|b| **b != 0).map(u8::to_ascii_lowercase).collect();
    let text = String::from_utf8_lossy(&text);
    let is_set = |name| text.split(name).skip(1).any(begins_with_value);
    text.contains("private key-----") || SECRET_NAMES.into_iter().any(is_set)
}

/// Whether the text behind a name assigns a value to it, in JSON, YAML or a properties file.
fn begins_with_value(text: &str) -> bool {
    let blanks_and_quotes = [' ', '\t', '"', '\'', '\\'];
    let value = text.trim_start_matches(blanks_and_quotes).strip_prefix(['=', ':']);
    let first = value.and_then(|value| value.trim_start_matches(blanks_and_quotes).chars().next());
    first.is_some_and(|first| !matches!(first, '\r' | '\n'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_a_password_is_recognized_under_any_name() {
        for text in [
            "accounts:\n- accessKey: bob\n  secretKey: made-up\n",
            r#"initAuthenticationUser={"username":"root","password":"made-up"}"#,
            r#"{"credentials": "{\"accessKey\":\"a\", \"secretKey\": \"made-up\"}"}"#,
            "tls.client.keyPassword=\ntls.server.keyPassword = made-up",
            "-----BEGIN RSA PRIVATE KEY-----",
        ] {
            assert!(has_password("copy.old", text.as_bytes()), "{text}");
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert!(has_password("copy.old", &utf16), "{text}");
        }
        assert!(has_password("users.json.bak", b"damaged"));
    }

    #[test]
    fn other_files_are_left_alone() {
        for text in ["", "brokerName=a", "# set a password here", "keyPassword=\r\nname=a"] {
            assert!(!has_password("broker.conf", text.as_bytes()), "{text}");
        }
        assert!(!has_password("topics.json.bak", br#"{"reset-password":{"perm":6}}"#));
    }
}
