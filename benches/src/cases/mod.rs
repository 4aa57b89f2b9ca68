//! The cases of the micro-benchmarks. Most are timed with criterion (`benches/benches`); those that
//! depend on neither disk nor clock are measured in instructions (`counts`).
//!
//! - [`shard`]: rounds of three shards in lockstep, writes and read barriers.
//! - [`apply`]: the KV state machine over its engines.
//! - [`frames`]: encoding of the client's frames, the log's commands and the stores' frames.
//! - [`client`]: routing and packing in the client.
//! - [`calls`]: whole puts and gets, through client and store.
//! - [`table`]: the load of the throughput table, through clients and three stores.

pub mod apply;
pub mod calls;
pub mod client;
mod cluster;
pub mod frames;
pub mod shard;
mod stamps;
pub mod table;

use calls::Verb;
use flotilla_client::Rpc;
use flotilla_raftstore::ReadMode;
use frames::Requests;

/// A benchmark: a function that makes the input, and the measured function.
pub struct Case<I> {
    /// `subject/what`.
    pub name: String,
    /// Number of operations in one run.
    pub operations: u64,
    /// Makes the input of the next run, not measured.
    pub input: Box<dyn FnMut() -> I>,
    /// One run, measured.
    pub run: Box<dyn FnMut(I)>,
}

impl<I: 'static> Case<I> {
    fn new(
        name: impl Into<String>,
        operations: u64,
        input: impl FnMut() -> I + 'static,
        run: impl FnMut(I) + 'static,
    ) -> Self {
        Case { name: name.into(), operations, input: Box::new(input), run: Box::new(run) }
    }

    /// Makes `runs_max` inputs in advance. The result takes a number of runs and does nothing but
    /// them.
    fn prepared(mut self, runs_max: usize) -> Prepared {
        let inputs: Vec<I> = (0..runs_max).map(|_| (self.input)()).collect();
        Box::new(move |runs| inputs.into_iter().take(runs).for_each(&mut self.run))
    }
}

/// Does the given number of runs.
pub type Prepared = Box<dyn FnOnce(usize)>;

/// A case whose instructions are counted.
pub struct Counted {
    /// As in [`Case`].
    pub name: String,
    /// As in [`Case`].
    pub operations: u64,
    /// Prepares the given number of runs.
    pub prepare: Box<dyn FnOnce(usize) -> Prepared>,
}

impl<I: 'static> From<Case<I>> for Counted {
    fn from(case: Case<I>) -> Self {
        Counted {
            name: case.name.clone(),
            operations: case.operations,
            prepare: Box::new(move |runs_max| case.prepared(runs_max)),
        }
    }
}

/// Makes a counted case.
pub type MakeCounted = fn() -> Counted;

/// All deterministic cases. They are functions because making some of them takes a while.
pub const COUNTED: [MakeCounted; 26] = [
    // The longest first, so that the cores finish together.
    || table::row("unbatched").into(),
    || table::row("batched-memory").into(),
    || shard::writes(1, 24).into(),
    || shard::writes(24, 24).into(),
    || shard::writes(1_000, 1_000).into(),
    || shard::barriers(20, 24, ReadMode::Linearizable).into(),
    || shard::barriers(20, 24, ReadMode::Lease).into(),
    || apply::memory().into(),
    || apply::single_puts().into(),
    || frames::encode_requests(Requests::Batched).into(),
    || frames::encode_requests(Requests::Single).into(),
    || frames::encode_requests(Requests::Stamped).into(),
    || frames::decode_requests(Requests::Batched).into(),
    || frames::decode_requests(Requests::Single).into(),
    || frames::decode_requests(Requests::Stamped).into(),
    || frames::commands().into(),
    || frames::stamped_commands().into(),
    || frames::envelopes().into(),
    || client::route().into(),
    || client::pack().into(),
    || calls::one_by_one(Verb::Put, Rpc::Unary).into(),
    || calls::one_by_one(Verb::Get, Rpc::Unary).into(),
    || calls::one_by_one(Verb::Put, Rpc::Stream).into(),
    || calls::one_by_one(Verb::Get, Rpc::Stream).into(),
    || calls::stamped_puts(Rpc::Unary).into(),
    || calls::stamped_puts(Rpc::Stream).into(),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_counted_case_runs_and_has_a_name_of_its_own() {
        let mut names = Vec::new();
        for make in COUNTED {
            let case = make();
            assert!(case.operations > 0, "{}", case.name);
            names.push(case.name.clone());
            (case.prepare)(2)(2);
        }
        names.sort();
        names.dedup();
        assert_eq!(names.len(), COUNTED.len());
    }
}
