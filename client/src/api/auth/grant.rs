//! What a user may do, and its two text forms.
//!
//! People read and write the form of `Display` and `FromStr`. A user's record has the *stored* form,
//! which means the same to every release. The two differ only here:
//!
//! | text | stored |
//! |---|---|
//! | `mq-broker:prod`, and likewise `mq-read` and `mq-client` | `only:mq-broker:prod` |
//! | `wide:mq-broker:prod` | `mq-broker:prod` |
//! | `read:*`, and likewise `write` and `key-groups` | `read:` |

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use crate::escape::{escape, unescape};
use crate::{Error, KEY_BYTES_MAX, Result};

/// In a grant, the name that stands for every queue cluster.
pub const ANY_CLUSTER: &str = "*";
const NAME_BYTES_MAX: usize = 64;
const CLUSTER_BYTES_MAX: usize = 400;
const FORMS: &str = "read:PREFIX, write:PREFIX, monitor, mq-read:CLUSTER, mq-client:CLUSTER, \
                     mq-broker:CLUSTER, mq-tenant:TENANT, mq-metering, mq-admin:CLUSTER, \
                     mq-users:TENANT, standby:CLUSTER, mq-secrets:TENANT, oxia:NAMESPACE, \
                     key-groups:PREFIX, backup or admin";

/// One right of a user. Its text form is that of `kv auth grant`, as in `write:billing/`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grant {
    /// Reads and watches of the keys with this prefix. Servers refuse to grant an empty prefix.
    Read(Bytes),
    /// Writes of the keys with this prefix. It does not include reads.
    Write(Bytes),
    /// Metrics, status pages, and the lists of stores and regions.
    Monitor,
    /// Reads of a queue cluster's metadata.
    MqRead(String),
    /// The calls of a queue cluster's producers and consumers.
    MqClient(String),
    /// The calls of a queue cluster's brokers.
    MqBroker(String),
    /// All calls of Oxia's clients in a namespace. [`ANY_CLUSTER`] stands for every namespace.
    Oxia(String),
    /// Everything except the calls between servers.
    Admin,
    /// Backups and dumps. It includes [`Grant::Monitor`], and reads of all keys.
    Backup,
    /// What a standby needs at its primary: it reads this queue cluster, and can demote it.
    Standby(String),
    /// Reads and changes of a queue cluster's topics, consumer groups and offsets.
    MqAdmin(String),
    /// Reads and changes of a tenant's queue users and their rules.
    MqUsers(String),
    /// Reads of a tenant's queue users with their secrets, for brokers that check requests themselves.
    MqSecrets(String),
    /// Declaration and removal of the key groups within this prefix.
    KeyGroups(Bytes),
    /// Reads and watches of all keys that are not reserved: `read:*`.
    ReadAll,
    /// Writes of all keys that are not reserved: `write:*`.
    WriteAll,
    /// Declaration and removal of all key groups that are not reserved: `key-groups:*`.
    KeyGroupsAll,
    /// Lets a broker check the credentials and rules of this tenant's queue users.
    MqTenant(String),
    /// Lets a broker record usage, and a reader of any queue cluster read the usage of all.
    MqMetering,
    /// An `MqRead`, `MqClient` or `MqBroker` that also opens the logs and tenants of all other queue
    /// clusters, and the metering. Its text form begins with `wide:`.
    Wide(Box<Grant>),
    /// Grants the `MqRead`, `MqClient` or `MqBroker` inside it, and revokes it without its
    /// [`Grant::Wide`] form. Its text form begins with `only:`.
    Only(Box<Grant>),
}

impl Grant {
    /// The text that a user's record has for this grant.
    #[doc(hidden)]
    #[must_use]
    pub fn stored(&self) -> String {
        match self {
            Grant::ReadAll => "read:".to_owned(),
            Grant::WriteAll => "write:".to_owned(),
            Grant::KeyGroupsAll => "key-groups:".to_owned(),
            Grant::Wide(grant) => grant.to_string(),
            grant if grant.has_wide_form() => format!("only:{grant}"),
            grant => grant.to_string(),
        }
    }

    /// The grant that a text in a user's record stands for. `None` if this version does not know it.
    #[doc(hidden)]
    #[must_use]
    pub fn from_stored(text: &str) -> Option<Grant> {
        Some(match text.parse().ok()? {
            Grant::Read(prefix) if prefix.is_empty() => Grant::ReadAll,
            Grant::Write(prefix) if prefix.is_empty() => Grant::WriteAll,
            Grant::KeyGroups(prefix) if prefix.is_empty() => Grant::KeyGroupsAll,
            Grant::Only(grant) => *grant,
            grant if grant.has_wide_form() => Grant::Wide(Box::new(grant)),
            grant => grant,
        })
    }

    /// A grant for every queue cluster cannot be wider.
    fn has_wide_form(&self) -> bool {
        matches!(self, Grant::MqRead(name) | Grant::MqClient(name) | Grant::MqBroker(name)
            if name != ANY_CLUSTER)
    }
}

/// A grant of a user's record as `kv auth grant` takes it. The calls of [`Auth`](super::Auth) return
/// this form already.
#[must_use]
pub fn shown_grant(stored: &str) -> String {
    Grant::from_stored(stored).map_or_else(|| stored.to_owned(), |grant| grant.to_string())
}

impl FromStr for Grant {
    type Err = Error;

    fn from_str(text: &str) -> Result<Grant> {
        let invalid = |why: &str| {
            let shown = &text[..text.floor_char_boundary(80)];
            Error::invalid(format!("the grant {shown:?} is not valid: {why}"))
        };
        let prefix = |text: &str| match unescape(text).map_err(|why| invalid(&why))? {
            prefix if prefix.len() > KEY_BYTES_MAX => {
                Err(invalid(&format!("a prefix has at most {KEY_BYTES_MAX} bytes")))
            }
            prefix if prefix.ends_with(b"*") && text.ends_with('*') => Err(invalid(
                "a prefix has no wildcard; leave the * out, or write \\x2a if the keys contain it",
            )),
            prefix => Ok(Bytes::from(prefix)),
        };
        let cluster = |name: &str| {
            if (1..=CLUSTER_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) {
                return Ok(name.to_owned());
            }
            Err(invalid("name a queue cluster, or write * for all of them"))
        };
        let tenant = |name: &str| {
            cluster(name).map_err(|_| invalid("name a tenant, or write * for all of them"))
        };
        let of_queues = |text: &str| match text.split_once(':') {
            Some(("mq-read" | "mq-client" | "mq-broker", _)) => text.parse().map(Box::new),
            _ => Err(invalid("write wide: or only: before mq-read, mq-client or mq-broker")),
        };
        match text.split_once(':') {
            Some(("read", "*")) => Ok(Grant::ReadAll),
            Some(("write", "*")) => Ok(Grant::WriteAll),
            Some(("key-groups", "*")) => Ok(Grant::KeyGroupsAll),
            Some(("read", rest)) => prefix(rest).map(Grant::Read),
            Some(("write", rest)) => prefix(rest).map(Grant::Write),
            Some(("mq-read", rest)) => cluster(rest).map(Grant::MqRead),
            Some(("mq-client", rest)) => cluster(rest).map(Grant::MqClient),
            Some(("mq-broker", rest)) => cluster(rest).map(Grant::MqBroker),
            Some(("oxia", rest)) => cluster(rest)
                .map(Grant::Oxia)
                .map_err(|_| invalid("name a namespace, or write * for all of them")),
            Some(("standby", rest)) => cluster(rest).map(Grant::Standby),
            Some(("mq-admin", rest)) => cluster(rest).map(Grant::MqAdmin),
            Some(("mq-users", rest)) => tenant(rest).map(Grant::MqUsers),
            Some(("mq-secrets", rest)) => tenant(rest).map(Grant::MqSecrets),
            Some(("mq-tenant", rest)) => tenant(rest).map(Grant::MqTenant),
            Some(("key-groups", rest)) => prefix(rest).map(Grant::KeyGroups),
            Some(("wide", rest)) => of_queues(rest).map(Grant::Wide),
            Some(("only", rest)) => of_queues(rest).map(Grant::Only),
            None if text == "mq-metering" => Ok(Grant::MqMetering),
            None if text == "backup" => Ok(Grant::Backup),
            None if text == "monitor" => Ok(Grant::Monitor),
            None if text == "admin" => Ok(Grant::Admin),
            _ => Err(invalid(&format!("write {FORMS}"))),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |prefix: &[u8]| match prefix.strip_suffix(b"*") {
            Some(start) => escape(start) + "\\x2a",
            None => escape(prefix),
        };
        match self {
            Grant::Read(prefix) => write!(formatter, "read:{}", show(prefix)),
            Grant::Write(prefix) => write!(formatter, "write:{}", show(prefix)),
            Grant::Monitor => formatter.write_str("monitor"),
            Grant::MqRead(cluster) => write!(formatter, "mq-read:{cluster}"),
            Grant::MqClient(cluster) => write!(formatter, "mq-client:{cluster}"),
            Grant::MqBroker(cluster) => write!(formatter, "mq-broker:{cluster}"),
            Grant::Oxia(namespace) => write!(formatter, "oxia:{namespace}"),
            Grant::Admin => formatter.write_str("admin"),
            Grant::Backup => formatter.write_str("backup"),
            Grant::Standby(cluster) => write!(formatter, "standby:{cluster}"),
            Grant::MqAdmin(cluster) => write!(formatter, "mq-admin:{cluster}"),
            Grant::MqUsers(tenant) => write!(formatter, "mq-users:{tenant}"),
            Grant::MqSecrets(tenant) => write!(formatter, "mq-secrets:{tenant}"),
            Grant::KeyGroups(prefix) => write!(formatter, "key-groups:{}", show(prefix)),
            Grant::ReadAll => formatter.write_str("read:*"),
            Grant::WriteAll => formatter.write_str("write:*"),
            Grant::KeyGroupsAll => formatter.write_str("key-groups:*"),
            Grant::MqTenant(tenant) => write!(formatter, "mq-tenant:{tenant}"),
            Grant::MqMetering => formatter.write_str("mq-metering"),
            Grant::Wide(grant) => write!(formatter, "wide:{grant}"),
            Grant::Only(grant) => write!(formatter, "only:{grant}"),
        }
    }
}

/// Checks that `name` can be the name of a user.
///
/// # Errors
/// [`Error::Invalid`], which states the rule.
pub fn check_user_name(name: &str) -> Result<()> {
    if name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._@-".contains(&byte))
    {
        return Ok(());
    }
    let shown = &name[..name.floor_char_boundary(80)];
    Err(Error::invalid(format!(
        "{shown:?} is not a user name: start with a letter or a digit, and use at most \
         {NAME_BYTES_MAX} letters, digits and the characters . _ @ -"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_survives_its_text_form() {
        let prefixes = [&b""[..], b"billing/", b"a:b", b"\x00\xff\n\\", b"star*", b"*"];
        let keys = prefixes.map(Bytes::from_static).into_iter();
        let keys = keys.flat_map(|prefix| [Grant::Read(prefix.clone()), Grant::Write(prefix)]);
        let queues =
            [Grant::MqRead, Grant::MqClient, Grant::MqBroker, Grant::Oxia].map(|of| of("*".into()));
        for grant in keys.chain(queues).chain([Grant::Monitor, Grant::Admin]) {
            assert_eq!(grant.to_string().parse(), Ok(grant));
        }
    }

    #[test]
    fn a_stored_grant_means_what_it_meant_to_every_release() {
        for (stored, text) in [
            ("mq-broker:prod", "wide:mq-broker:prod"),
            ("only:mq-broker:prod", "mq-broker:prod"),
            ("mq-read:*", "mq-read:*"),
            ("read:", "read:*"),
            ("write:", "write:*"),
            ("key-groups:", "key-groups:*"),
            ("read:\\x2a", "read:\\x2a"),
            ("mq-tenant:default", "mq-tenant:default"),
            ("mq-metering", "mq-metering"),
        ] {
            assert_eq!(shown_grant(stored), text);
            assert_eq!(text.parse::<Grant>().unwrap().stored(), stored);
        }
        assert_eq!(shown_grant("of-a-later-version"), "of-a-later-version");
    }

    #[test]
    fn a_wrong_grant_is_refused_with_the_remedy() {
        let long = format!("read:{}", "k".repeat(KEY_BYTES_MAX + 1));
        for (text, remedy) in [
            ("read", "write read:PREFIX"),
            ("admin:a", "write read:PREFIX"),
            ("readwrite:a", "write read:PREFIX"),
            ("write:billing/*", "leave the * out"),
            ("mq-read:", "name a queue cluster"),
            ("mq-tenant:", "name a tenant"),
            ("oxia:", "name a namespace"),
            ("wide:mq-admin:a", "before mq-read"),
            ("read:\\q", "known escapes"),
            (&long, "at most"),
        ] {
            let error = text.parse::<Grant>().unwrap_err();
            assert!(error.message().contains(remedy), "{error}");
        }
    }

    #[test]
    fn a_user_name_is_safe_in_keys_paths_and_logs() {
        for name in ["billing", "7", "a.b_c-d@example.org"] {
            assert_eq!(check_user_name(name), Ok(()));
        }
        for name in ["", "-a", "..", "a/b", "a b", "a\n", "é", &"a".repeat(65)] {
            assert!(check_user_name(name).is_err(), "{name}");
        }
    }
}
