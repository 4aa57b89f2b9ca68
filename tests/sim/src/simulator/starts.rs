//! The product's decision on the start of a store, by placement's record and by the witnesses.
//!
//! The record is kept beside the node, and is always within reach. Each decision is compared with what
//! really happened to the data directory.

use super::node::Node;
use flotilla_placement::starts::{
    Confirmation, HeartbeatVerdict, Start, StartRequest, Starts, confirm, judge_heartbeat,
};
use flotilla_raftstore::quarantine_all;

/// What the product knows about the starts of one store.
#[derive(Clone, Copy, Default)]
pub struct StartRecord {
    /// The last start that the data directory knows.
    pub(super) stored: Option<Start>,
    /// Placement's record.
    known: Option<Starts>,
    /// The end of the log in the last heartbeat.
    reported_log_end: u64,
    /// The witnesses have found the data directory outdated.
    pub(super) is_witnessed: bool,
}

impl Node {
    /// Whether the data directory lacks a start or log writes that placement has heard of.
    pub(super) fn is_behind_placement(&self) -> bool {
        let StartRecord { known, reported_log_end, .. } = self.start_record;
        let is_newest = known.is_some_and(|known| known.stand_in.is_none());
        self.starts != self.starts_confirmed || is_newest && self.log.writes() < reported_log_end
    }

    /// Placement loses what it knew about this store, as when it is rolled back too.
    pub(super) fn forget_starts(&mut self) {
        (self.starts, self.start_record) = (self.starts_confirmed, StartRecord::default());
    }

    /// Has a start confirmed. The replicas of an outdated directory are marked before they take part.
    pub(super) fn confirm_start(&mut self) -> Result<(), String> {
        let StartRecord { stored, known, reported_log_end, is_witnessed } = self.start_record;
        let (token, log_end) = (2 * self.incarnation, self.log.writes());
        let start = Start { number: stored.map_or(1, |start| start.number + 1), token };
        let request = StartRequest { start, before: stored, log_end, vouched: false };
        let witnessed = is_witnessed.then(|| "a witness knows a later state".to_owned());
        let Confirmation { starts, outdated } =
            confirm(known.as_ref(), reported_log_end, &request, witnessed, token + 1);
        match (outdated, is_witnessed || self.is_behind_placement()) {
            (None, false) => {}
            (None, true) => return Err(format!("an old directory passes: {request:?}, {known:?}")),
            (Some(reason), false) => return Err(format!("a false alarm: {reason}")),
            (Some(_), true) => {
                quarantine_all(self.log.as_ref()).map_err(|error| error.to_string())?;
                self.log.complete();
            }
        }
        let (stored, known) = (Some(starts.running()), Some(starts));
        self.start_record =
            StartRecord { stored, known, reported_log_end: log_end, is_witnessed: false };
        self.starts_confirmed += 1;
        self.starts = self.starts_confirmed;
        Ok(())
    }

    /// Placement gets a heartbeat. Returns a violation.
    pub(super) fn report_start(&mut self) -> Option<String> {
        let (record, log_end) = (&mut self.start_record, self.log.writes());
        let is_outdated = self.older_copy && !self.damaged.is_empty();
        match judge_heartbeat(record.known.as_ref(), record.stored?, is_outdated, log_end) {
            HeartbeatVerdict::Current => {}
            HeartbeatVerdict::Updated(starts) => record.known = Some(starts),
            HeartbeatVerdict::Replaced => {
                return Some(format!("the only process of store {} must exit", self.store));
            }
        }
        record.reported_log_end = log_end;
        None
    }
}
