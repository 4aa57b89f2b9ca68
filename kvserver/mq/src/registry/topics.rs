//! The topics of one broker name, as sorted pages. A change copies only the pages that it touches.

use crate::keys;
use flotilla_client::mq::pb::TopicQueues;
use flotilla_client::mq::{MqError, MqResult};
use prost::Message;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::sync::Arc;

pub const READ: i32 = 4;
pub const WRITE: i32 = 2;
/// Sizes are of memory, where a topic takes so much beside its texts.
const TOPIC_BYTES: usize = 96;
/// A new topic rewrites one page, and the list of all pages.
const PAGE_BYTES: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 32 << 10;
const MAPPING_BYTES_MAX: usize = 256 << 10;

#[derive(Clone, PartialEq, Message)]
pub struct PageRecord {
    /// Ascending; at least one.
    #[prost(message, repeated, tag = "1")]
    topics: Vec<TopicQueues>,
}

#[derive(Debug)]
pub struct Page {
    /// Of its content: gates that get the same registration write the same pages.
    pub hash: String,
    pub record: PageRecord,
    pub bytes: usize,
}

#[derive(Clone, Debug)]
pub struct Topics {
    pub pages: Vec<Arc<Page>>,
    /// Of the pages that it cuts. Only the simulator has others than the default.
    pub page_bytes: usize,
}

impl Default for Topics {
    fn default() -> Self {
        Topics { pages: Vec::new(), page_bytes: PAGE_BYTES }
    }
}

/// Checks a topic's size, and that its name is valid in all services.
pub fn check(topic: &TopicQueues) -> MqResult<()> {
    keys::name("topic", &topic.topic)?;
    check_size(topic)
}

/// Routes take any name, because older brokers did, and no key contains it.
pub(super) fn check_size(topic: &TopicQueues) -> MqResult<()> {
    let parts = [
        ("name", topic.topic.len(), NAME_BYTES_MAX),
        ("mapping", topic.static_mapping.len(), MAPPING_BYTES_MAX),
    ];
    match parts.into_iter().find(|(_, bytes, limit)| bytes > limit) {
        None => Ok(()),
        Some((part, bytes, limit)) => Err(MqError::invalid(format!(
            "the {part} of topic {:.400} has {bytes} bytes: give at most {limit}",
            topic.topic
        ))),
    }
}

fn size(topic: &TopicQueues) -> usize {
    TOPIC_BYTES + topic.topic.len() + topic.static_mapping.len()
}

impl Page {
    fn new(hash: String, mut record: PageRecord) -> Arc<Page> {
        record.topics.shrink_to_fit();
        Arc::new(Page { hash, bytes: record.topics.iter().map(size).sum(), record })
    }

    /// `None` if it is damaged.
    pub fn decode(hash: &str, value: &[u8]) -> Option<Arc<Page>> {
        let record = PageRecord::decode(value).ok()?;
        let whole =
            !record.topics.is_empty() && record.topics.is_sorted_by(|a, b| a.topic < b.topic);
        whole.then(|| Page::new(hash.to_owned(), record))
    }

    fn first(&self) -> &str {
        &self.record.topics[0].topic
    }
}

/// Into pages of about equal size, so that each has room to grow.
fn cut(topics: Vec<TopicQueues>, page_bytes: usize) -> Vec<Arc<Page>> {
    let total: usize = topics.iter().map(size).sum();
    let share = total.div_ceil(total.div_ceil(page_bytes).max(1));
    let (mut pages, mut topics) = (Vec::new(), topics.into_iter());
    while topics.len() > 0 {
        let (mut record, mut bytes) = (PageRecord::default(), 0);
        while bytes < share
            && let Some(topic) = topics.next()
        {
            bytes += size(&topic);
            record.topics.push(topic);
        }
        let hash = Sha256::digest(record.encode_to_vec());
        let half = u128::from_be_bytes(*hash.first_chunk().expect("it has 32 bytes"));
        pages.push(Page::new(format!("{half:032x}"), record));
    }
    pages
}

impl Topics {
    pub fn get(&self, topic: &str) -> Option<&TopicQueues> {
        let page = self.pages.partition_point(|page| page.first() <= topic).checked_sub(1)?;
        let topics = &self.pages[page].record.topics;
        topics.binary_search_by(|known| known.topic.as_str().cmp(topic)).ok().map(|at| &topics[at])
    }

    pub fn iter(&self) -> impl Iterator<Item = &TopicQueues> {
        self.pages.iter().flat_map(|page| &page.record.topics)
    }

    pub fn count(&self) -> u64 {
        self.pages.iter().map(|page| page.record.topics.len() as u64).sum()
    }

    pub fn bytes(&self) -> usize {
        self.pages.iter().map(|page| page.bytes).sum()
    }

    /// Adds or replaces topics. Of two with one name the later counts.
    pub fn put(&mut self, topics: Vec<TopicQueues>) {
        let mut left: BTreeMap<_, _> =
            topics.into_iter().map(|new| (new.topic.clone(), new)).collect();
        for at in (0..self.pages.len()).rev() {
            let page = &self.pages[at];
            let mut merged = left.split_off(if at == 0 { "" } else { page.first() });
            if !merged.is_empty() {
                for old in &page.record.topics {
                    merged.entry(old.topic.clone()).or_insert_with(|| old.clone());
                }
                self.pages.splice(at..=at, cut(merged.into_values().collect(), self.page_bytes));
            }
        }
        self.pages.extend(cut(left.into_values().collect(), self.page_bytes));
        self.repack();
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        let pages = self.pages.iter().flat_map(|page| {
            let kept = page.record.topics.iter().filter(|topic| keep(&topic.topic));
            match kept.clone().count() == page.record.topics.len() {
                true => vec![Arc::clone(page)],
                false => cut(kept.cloned().collect(), self.page_bytes),
            }
        });
        self.pages = pages.collect();
        self.repack();
    }

    /// Keeps the number of pages in proportion, since the set's record names them all.
    fn repack(&mut self) {
        if self.pages.len() > 4 * self.bytes().div_ceil(self.page_bytes) {
            self.pages = cut(self.iter().cloned().collect(), self.page_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    fn topic(number: u32, read_queues: i32) -> TopicQueues {
        let (topic, static_mapping) = (number.to_string(), " ".repeat(10_000));
        TopicQueues { topic, read_queues, static_mapping, ..TopicQueues::default() }
    }

    #[test]
    fn pages_behave_as_one_map() {
        let mut rng = SmallRng::seed_from_u64(1);
        let (mut topics, mut model) = (Topics::default(), BTreeMap::new());
        for round in 0..12 {
            let new: Vec<_> = (0..30).map(|_| topic(rng.random_range(0..200), round)).collect();
            model.extend(new.iter().map(|new| (new.topic.clone(), new.clone())));
            topics.put(new);
            if round % 5 == 4 {
                topics.retain(|name| name.ends_with('7'));
                model.retain(|name, _| name.ends_with('7'));
                assert!(topics.pages.len() <= 4 * topics.bytes().div_ceil(PAGE_BYTES));
            }
            assert!(topics.iter().eq(model.values()));
            assert!((0..200).map(|n| n.to_string()).all(|n| topics.get(&n) == model.get(&n)));
        }
    }

    #[test]
    fn a_damaged_page_is_refused() {
        let small = |number| TopicQueues { static_mapping: String::new(), ..topic(number, 4) };
        let page = PageRecord { topics: vec![small(1), small(2)] }.encode_to_vec();
        flotilla_base::fuzz::check(&page, |bytes| {
            Page::decode("", &bytes).is_some_and(|page| page.first() == "1")
        });
    }
}
