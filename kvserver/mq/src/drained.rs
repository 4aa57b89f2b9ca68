//! The rooms that are drained: a JSON array of names in lower case, which `rooms` writes.

use flotilla_client::Client;
use flotilla_client::mq::MqResult;
use std::collections::BTreeSet;

/// Among the registry's keys, so that its bound on the age of routes holds for drains too.
pub const KEY: &str = "/mq-registry/drained-rooms";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Drained(pub BTreeSet<String>);

impl Drained {
    /// A damaged record drains nothing: routes and elections must go on.
    pub fn decode(value: &[u8]) -> Drained {
        Drained(serde_json::from_slice(value).unwrap_or_default())
    }

    pub async fn read(kv: &Client) -> MqResult<Drained> {
        let record = kv.get_record(KEY).await?;
        Ok(record.map(|record| Drained::decode(&record.value)).unwrap_or_default())
    }

    pub fn contains(&self, room: &str) -> bool {
        self.0.iter().any(|drained| drained.eq_ignore_ascii_case(room))
    }
}
