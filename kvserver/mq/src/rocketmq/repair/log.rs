//! Recognises a message store by its messages.
//!
//! The replicas of a set have the same bytes at the same positions of their commit logs. So a master that
//! has one remembered message, a *landmark*, shares all earlier messages with the copy's source.

use flotilla_base::planted;
use flotilla_client::mq::MqResult;
use std::collections::BTreeSet;
use std::ops::Range;

const LANDMARKS_MAX: usize = 32;
/// The queues in which one call looks for the newest message.
const TIPS_MAX: usize = 4;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Queue {
    #[prost(string, tag = "1")]
    pub topic: String,
    #[prost(uint32, tag = "2")]
    pub id: u32,
}

/// What is kept of a message. Its content is not.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct Message {
    /// In the commit log, in bytes.
    #[prost(uint64, tag = "1")]
    pub position: u64,
    /// Of all its bytes.
    #[prost(fixed64, tag = "2")]
    pub hash: u64,
    /// A hash of the address of the master that has stored it.
    #[prost(fixed64, tag = "3")]
    pub writer: u64,
    /// By the clock of that master.
    #[prost(uint64, tag = "4")]
    pub store_ms: u64,
}

/// A master's runtime information. The times are by its own clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Status {
    pub boot_ms: u64,
    /// Up to a second too early.
    pub now_ms: u64,
    pub log_start: u64,
    pub log_end: u64,
}

/// The questions to a master. None of them changes it, or needs a topic's configuration.
pub trait Master: Send {
    fn status(&mut self) -> impl Future<Output = MqResult<Status>> + Send;

    /// The offsets of the messages of each queue.
    fn ranges(
        &mut self,
        queues: &[Queue],
    ) -> impl Future<Output = MqResult<Vec<Range<i64>>>> + Send;

    /// The position in the commit log of the message with each offset, if the master has it.
    fn positions(
        &mut self,
        offsets: &[(Queue, i64)],
    ) -> impl Future<Output = MqResult<Vec<Option<u64>>>> + Send;

    /// A message or a file of the commit log must begin at `position`. At any other position, a broker
    /// takes arbitrary bytes for the length of its answer.
    fn message(&mut self, position: u64) -> impl Future<Output = MqResult<Option<Message>>> + Send;

    /// Whether consumers of the group are connected.
    fn has_consumers(&mut self, group: &str) -> impl Future<Output = MqResult<bool>> + Send;
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Landmark {
    #[prost(message, required, tag = "1")]
    pub message: Message,
    /// It is absent for the first message of a file, which outlasts the deletion of its topic.
    #[prost(message, optional, tag = "2")]
    pub queue: Option<Queue>,
    #[prost(int64, tag = "3")]
    offset: i64,
}

/// The commit log whose messages the offsets of a copy count.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Log {
    /// By position. They are dense near the end, where a tail can be lost.
    #[prost(message, repeated, tag = "1")]
    pub(super) landmarks: Vec<Landmark>,
    /// No copied offset counts a message at or behind this position.
    #[prost(uint64, tag = "2")]
    pub end: u64,
    /// When the log had this end, by the clock of its master.
    #[prost(uint64, tag = "3")]
    pub end_ms: u64,
}

/// How a master's commit log relates to a [`Log`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Identity {
    /// With the newest landmark that the master has.
    Same(Message),
    /// The copy counts no message, and nothing shows that the store is another one.
    Blank,
    /// The first landmark has expired. The others have too, or may have been deleted with their topics.
    Expired,
    Different,
}

impl Log {
    pub fn is_blank(&self) -> bool {
        self.landmarks.is_empty()
    }

    pub fn has_same_messages(&self, other: &Log) -> bool {
        self.end == other.end && self.landmarks == other.landmarks
    }

    /// `is_same_machine` says that the master has the address of the copy's source.
    pub async fn identify(
        &self,
        master: &mut impl Master,
        is_same_machine: bool,
    ) -> MqResult<Identity> {
        let Status { log_start, log_end, .. } = master.status().await?;
        let Some(newest) = self.landmarks.last() else {
            let is_older = is_same_machine
                && self.end == 0
                && log_end > 0
                && master.message(log_start).await?.is_some_and(|it| it.store_ms < self.end_ms);
            let is_emptied = self.end > 0 && log_end == 0;
            return Ok(if is_older || is_emptied { Identity::Different } else { Identity::Blank });
        };
        planted!("repair_name_is_identity", return Ok(Identity::Same(newest.message)));
        for Landmark { message, queue, offset } in self.landmarks.iter().rev() {
            if !(log_start..log_end).contains(&message.position) {
                continue;
            }
            if let Some(queue) = queue
                && master.positions(&[(queue.clone(), *offset)]).await? != [Some(message.position)]
            {
                continue;
            }
            if master.message(message.position).await? == Some(*message) {
                return Ok(Identity::Same(*message));
            }
        }
        let is_expired = self.landmarks[0].message.position < log_start;
        Ok(if is_expired { Identity::Expired } else { Identity::Different })
    }

    /// The part that a new master with this identity continues.
    pub fn shared(&self, identity: Identity) -> Log {
        let mut landmarks = self.landmarks.clone();
        landmarks.retain(
            |it| matches!(identity, Identity::Same(last) if it.message.position <= last.position),
        );
        Log { landmarks, ..Log::default() }
    }

    /// Extends it over `offsets`, which were just read from the master. It must be saved before them.
    pub async fn extend(
        &mut self,
        master: &mut impl Master,
        offsets: &[(Queue, i64)],
    ) -> MqResult<()> {
        // A landmark in a deleted topic would look like a lost tail.
        while let Some(Landmark { message, queue: Some(queue), offset }) = self.landmarks.last()
            && master.positions(&[(queue.clone(), *offset)]).await? != [Some(message.position)]
        {
            self.landmarks.pop();
        }
        let consumed = offsets.iter().filter(|it| it.1 > 0).map(|it| (it.0.clone(), it.1 - 1));
        let consumed = Vec::from_iter(BTreeSet::from_iter(consumed));
        self.add_newest(master, &consumed).await?;
        let Status { now_ms, log_start, log_end, .. } = master.status().await?;
        if log_end != self.end {
            // Consumers can be so far behind that their messages expire, or that a new slave lacks them.
            let known = self.landmarks.iter().rev().find_map(|it| it.queue.clone());
            let queues = known.into_iter().chain(offsets.iter().map(|it| it.0.clone()));
            let queues: Vec<Queue> = queues.take(TIPS_MAX).collect();
            let ranges = master.ranges(&queues).await?;
            let tips = queues.into_iter().zip(ranges).filter(|it| !it.1.is_empty());
            let tips: Vec<_> = tips.map(|(queue, range)| (queue, range.end - 1)).collect();
            self.add_newest(master, &tips).await?;
        }
        self.landmarks.retain(|it| it.message.position >= log_start);
        if log_start < log_end
            && self.landmarks.first().is_none_or(|it| it.queue.is_some())
            && let Some(message) = master.message(log_start).await?
        {
            self.landmarks.insert(0, Landmark { message, queue: None, offset: 0 });
        }
        (self.end, self.end_ms) = (log_end, now_ms);
        self.thin_out();
        Ok(())
    }

    async fn add_newest(
        &mut self,
        master: &mut impl Master,
        candidates: &[(Queue, i64)],
    ) -> MqResult<()> {
        let newest = master.positions(candidates).await?.into_iter().zip(candidates).max();
        if let Some((Some(position), (queue, offset))) = newest
            && let Err(at) =
                self.landmarks.binary_search_by_key(&position, |it| it.message.position)
            && let Some(message) = master.message(position).await?
        {
            let landmark = Landmark { message, queue: Some(queue.clone()), offset: *offset };
            self.landmarks.insert(at, landmark);
        }
        Ok(())
    }

    /// Removes the landmarks whose loss leaves the smallest gaps, relative to their distance from the end.
    fn thin_out(&mut self) {
        while self.landmarks.len() > LANDMARKS_MAX {
            let last = self.landmarks.len() - 1;
            let position = |at: usize| self.landmarks[at].message.position as f64;
            let gap = |at: &usize| {
                (position(at + 1) - position(at - 1)) / (position(last) - position(at + 1) + 1.0)
            };
            let least = (1..last).min_by(|a, b| gap(a).total_cmp(&gap(b)));
            self.landmarks.remove(least.unwrap_or(1));
        }
    }
}
