//! Finds out which messages of a master a copy counts, and which have come since.
//!
//! Times only narrow the gap behind the newest shared landmark. A time is compared only with times of the
//! same machine, and not at all if its clock has gone back.

use super::log::{Identity, Log, Master, Message, Queue, Status};
use flotilla_client::mq::MqResult;
use std::ops::Range;

/// A broker reports its uptime in whole seconds.
const CLOCK_STEP_MS: u64 = 1_000;
/// How long the source can have stored messages after its last copy, with the default interval.
const LAST_ROUND_MS: u64 = 5_000;

/// The messages that the offsets of a copy count.
#[derive(Clone, Debug)]
pub enum Reference {
    /// Those of the master, which is the copy's source.
    All,
    /// Those of another store.
    Nothing,
    Log {
        log: Log,
        identity: Identity,
        /// The master has the address of the copy's source.
        is_same_machine: bool,
    },
    /// The copy has no identity. It is taken to count the messages before this time of the master.
    Before(u64),
}

pub(crate) struct Survivors<'a, M> {
    pub master: &'a mut M,
    reference: &'a Reference,
    status: Status,
    /// The copy counts all messages before these positions, and none behind them.
    undecided: Range<u64>,
}

impl<'a, M: Master> Survivors<'a, M> {
    pub fn new(master: &'a mut M, reference: &'a Reference, status: Status) -> Self {
        let undecided = match reference {
            Reference::All => u64::MAX..u64::MAX,
            Reference::Log { log, identity: Identity::Same(shared), .. } => {
                shared.position + 1..log.end
            }
            Reference::Before(_) => 0..u64::MAX,
            _ => 0..0,
        };
        Survivors { master, reference, status, undecided }
    }

    /// Whether the master lacks messages that the source had.
    pub fn is_tail_lost(&self) -> bool {
        let Reference::Log { log, identity, .. } = self.reference else { return false };
        let newest = log.landmarks.last().map(|it| Identity::Same(it.message));
        self.status.log_end < log.end || newest.is_some_and(|newest| newest != *identity)
    }

    /// Whether the source has stored the message, at most `slack_ms` after its last copy.
    fn is_from_source(&self, message: Message, slack_ms: u64) -> bool {
        let Message { writer, store_ms, position, .. } = message;
        match self.reference {
            Reference::Before(time_ms) => store_ms < *time_ms,
            Reference::Log { log, identity: Identity::Same(shared), is_same_machine } => {
                let boot_ms = self.status.boot_ms;
                let next = log.landmarks.iter().find(|it| it.message.position >= position);
                log.landmarks.last().is_some_and(|newest| newest.message.writer == writer)
                    && next.is_none_or(|next| next.message.writer == writer)
                    && (shared.writer != writer || shared.store_ms <= store_ms)
                    && store_ms <= log.end_ms.saturating_add(slack_ms)
                    && (!is_same_machine || (log.end_ms <= boot_ms && store_ms < boot_ms))
            }
            _ => false,
        }
    }

    /// A message that the master cannot read has expired, and no offset skips it.
    pub async fn is_counted(&mut self, position: Option<u64>) -> MqResult<bool> {
        let Some(position) = position else { return Ok(true) };
        if self.undecided.contains(&position) {
            match self.master.message(position).await? {
                None => return Ok(position < self.status.log_start),
                Some(it) if self.is_from_source(it, CLOCK_STEP_MS) => {
                    self.undecided.start = position + 1;
                }
                Some(_) => self.undecided.end = position,
            }
        }
        Ok(position < self.undecided.start)
    }

    async fn position(&mut self, queue: &Queue, offset: i64) -> MqResult<Option<u64>> {
        Ok(self.master.positions(&[(queue.clone(), offset)]).await?.pop().flatten())
    }

    /// The first of `offsets` whose message is at or behind `limit`, or else their end. Without a limit, the
    /// first whose message the copy does not count.
    pub async fn first_behind(
        &mut self,
        queue: &Queue,
        offsets: Range<i64>,
        limit: Option<u64>,
    ) -> MqResult<i64> {
        let Range { start: mut low, end: mut high } = offsets;
        // Usually the last message decides.
        let mut middle = high - 1;
        while low < high {
            let position = self.position(queue, middle).await?;
            let is_before = match limit {
                Some(limit) => position < Some(limit),
                None => self.is_counted(position).await?,
            };
            (low, high) = if is_before { (middle + 1, high) } else { (low, middle) };
            middle = low + (high - low) / 2;
        }
        Ok(high)
    }

    /// One more than the greatest of the queues `ids` that has a newer message than the copy, or one at or
    /// behind `limit`. It is 0 if there is none.
    pub async fn queues_in_use(
        &mut self,
        topic: &str,
        ids: Range<u32>,
        limit: Option<u64>,
    ) -> MqResult<u32> {
        let queues: Vec<_> = ids.rev().map(|id| Queue { topic: topic.to_owned(), id }).collect();
        let ranges = self.master.ranges(&queues).await?;
        for (queue, range) in queues.iter().zip(ranges) {
            if range.is_empty() {
                continue;
            }
            let Some(position) = self.position(queue, range.end - 1).await? else { continue };
            let is_old = self.is_counted(Some(position)).await? || {
                let message = self.master.message(position).await?;
                message.is_some_and(|it| self.is_from_source(it, LAST_ROUND_MS))
            };
            if !is_old || limit.is_some_and(|limit| position >= limit) {
                return Ok(queue.id + 1);
            }
        }
        Ok(0)
    }

    /// Samples `queues` for a message that was stored more than `moment_ms` after the copy and before now.
    pub async fn has_served(&mut self, mut queues: Vec<Queue>, moment_ms: u64) -> MqResult<bool> {
        let Reference::Log { log, is_same_machine, .. } = self.reference else { return Ok(false) };
        if self.status.log_end <= log.end {
            return Ok(false);
        }
        queues.extend(log.landmarks.iter().rev().find_map(|it| it.queue.clone()));
        let source = log.landmarks.last().map(|it| it.message.writer);
        let (ranges, mut samples) = (self.master.ranges(&queues).await?, Vec::new());
        for (queue, range) in queues.iter().zip(ranges) {
            let offsets = (0..8).map(|power| range.end - 8_i64.pow(power));
            samples.extend(offsets.filter(|it| range.contains(it)).map(|it| (queue.clone(), it)));
        }
        for position in self.master.positions(&samples).await? {
            let Some(position) = position.filter(|it| *it >= log.end) else { continue };
            let Some(it) = self.master.message(position).await? else { continue };
            let is_by_source = source.is_none_or(|writer| writer == it.writer);
            let is_by_master = source != Some(it.writer) || *is_same_machine;
            let is_early = is_by_source && it.store_ms <= log.end_ms.saturating_add(moment_ms);
            let is_late =
                is_by_master && self.status.now_ms <= it.store_ms.saturating_add(moment_ms);
            // After a failover without messages, the newest landmark does not show the source's address.
            let is_near = |time_ms: u64| it.store_ms.abs_diff(time_ms) <= moment_ms;
            if !is_early && !is_late && !is_near(log.end_ms) && !is_near(self.status.now_ms) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
