//! A register workload on top of the client crate: unique values, several clients per key. Every
//! operation is recorded, and the checkers of [`flotilla_history`] verify the history.
//!
//! Every fault starts a new set of keys. This keeps histories short enough for the search, and an
//! open write of one fault does not affect the next.

use flotilla_client::{Client, Error, Got, Written};
use flotilla_harness::wait;
use flotilla_history::{Action, OPEN, Operation, Outcome, linearizability, revision};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const WORKERS: u64 = 12;
/// Keys in use at a time. A worker uses every fourth, so that each key has three clients.
const KEYS: u64 = 24;
const KEY_STEP: u64 = 4;
/// Pause between two operations of a worker: keeps a history of minutes checkable in seconds.
const PAUSE: Duration = Duration::from_millis(4);
const TIMEOUT: Duration = Duration::from_secs(4);

/// The running workload.
pub struct RegisterWorkload {
    recorder: Arc<Recorder>,
    workers: Vec<JoinHandle<()>>,
}

/// The history so far.
#[derive(Default)]
struct Recorder {
    stopped: AtomicBool,
    moment: AtomicU64,
    value: AtomicU64,
    /// The set of keys in use.
    key_set: AtomicU64,
    /// The number of sets in which a request has failed, or that came before such a set.
    reported_sets: AtomicU64,
    written: AtomicU64,
    /// With the region that answered, if one did.
    operations: Mutex<Vec<(Option<u64>, Operation)>>,
}

/// Statistics of a checked history.
#[derive(Clone, Copy, Debug)]
pub struct Summary {
    /// Writes that were acknowledged.
    pub written: usize,
    /// Reads that were answered.
    pub read: usize,
    /// Writes without a certain outcome.
    pub unknown: usize,
    /// Refused, or never sent.
    pub not_applied: usize,
    /// Keys judged.
    pub keys: usize,
}

impl RegisterWorkload {
    /// Starts the workers on the current tokio runtime.
    #[must_use]
    pub fn start(client: &Client) -> RegisterWorkload {
        RegisterWorkload::start_with_timeout(client, TIMEOUT)
    }

    /// Like [`Self::start`], with another time limit for each operation.
    #[must_use]
    pub fn start_with_timeout(client: &Client, timeout: Duration) -> RegisterWorkload {
        let recorder = Arc::new(Recorder::default());
        let client = client.with_timeout(timeout);
        let workers = (0..WORKERS)
            .map(|worker| tokio::spawn(work(worker, client.clone(), Arc::clone(&recorder))))
            .collect();
        RegisterWorkload { recorder, workers }
    }

    /// Switches to a new set of keys.
    pub fn rotate_keys(&self) {
        self.recorder.key_set.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes acknowledged so far.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.recorder.written.load(Ordering::Relaxed)
    }

    /// Number of operations so far with an unknown outcome.
    #[must_use]
    pub fn unknown(&self) -> usize {
        let operations = self.recorder.operations.lock();
        operations.iter().filter(|(_, o)| o.outcome == Outcome::Unknown).count()
    }

    /// Waits until `count` more writes are acknowledged and returns how long that took.
    ///
    /// # Panics
    /// When that takes longer than `limit`.
    pub async fn wait_written(&self, count: u64, limit: Duration) -> Duration {
        let (start, before) = (Instant::now(), self.written());
        let reached = async || {
            let written = self.written() - before;
            wait::require(written >= count, format!("{written} of {count} writes"))
        };
        wait::poll_async(limit, Duration::from_millis(20), reached)
            .await
            .expect("acknowledged writes");
        start.elapsed()
    }

    /// Stops the workers, reads every written key once more, and checks the whole history.
    ///
    /// # Panics
    /// With the checker's message when the history is not linearizable, for example because a write
    /// was lost or a read was stale, and when a key cannot be read.
    pub async fn stop_and_check(self, client: &Client) -> Summary {
        self.recorder.stopped.store(true, Ordering::Relaxed);
        for worker in self.workers {
            worker.await.expect("a worker does not panic");
        }
        let keys = (self.recorder.key_set.load(Ordering::Relaxed) + 1) * KEYS;
        for key in 0..keys {
            let outcome = self.recorder.read(u32::MAX, key, client).await;
            assert!(
                matches!(outcome, Outcome::Read { .. }),
                "final read of key {key}: {outcome:?}"
            );
        }
        let operations = std::mem::take(&mut *self.recorder.operations.lock());
        check_histories(&operations);
        summary(&operations)
    }
}

async fn work(worker: u64, client: Client, recorder: Arc<Recorder>) {
    let process = u32::try_from(worker).expect("few workers");
    let mut turn = worker;
    while !recorder.stopped.load(Ordering::Relaxed) {
        let set = recorder.key_set.load(Ordering::Relaxed) * KEYS;
        let key = set + (worker % KEY_STEP) + KEY_STEP * (turn % (KEYS / KEY_STEP));
        // Each worker alternates writes and reads of its keys in a different pattern.
        if (turn / (KEYS / KEY_STEP) + worker).is_multiple_of(2) {
            recorder.write(process, key, &client).await;
        } else {
            recorder.read(process, key, &client).await;
        }
        turn += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

impl Recorder {
    async fn write(&self, process: u32, key: u64, client: &Client) -> Outcome {
        let value = self.value.fetch_add(1, Ordering::Relaxed) + 1;
        let invoked = self.moment();
        let answer = client.put(key_bytes(key), value.to_string()).await;
        if answer.is_ok() {
            self.written.fetch_add(1, Ordering::Relaxed);
        }
        let (region, outcome) = match answer.inspect_err(|error| self.report(error)) {
            Ok(Written { region, revision, .. }) => (Some(region), Outcome::Written { revision }),
            Err(Error::Unknown { .. }) => (None, Outcome::Unknown),
            Err(Error::NotApplied { .. } | Error::Unavailable { .. }) => {
                (None, Outcome::NotApplied)
            }
            Err(error @ Error::Invalid { .. }) => panic!("a correct write is refused: {error}"),
        };
        self.record(region, process, key, Action::Write(Some(value)), invoked, outcome);
        outcome
    }

    async fn read(&self, process: u32, key: u64, client: &Client) -> Outcome {
        let invoked = self.moment();
        let (region, outcome) =
            match client.get(key_bytes(key)).await.inspect_err(|e| self.report(e)) {
                Ok(got) => (Some(got.region), read_outcome(&got)),
                Err(error @ (Error::Invalid { .. } | Error::Unknown { .. })) => {
                    panic!("a read ends in: {error}")
                }
                Err(_) => (None, Outcome::NotApplied),
            };
        self.record(region, process, key, Action::Read, invoked, outcome);
        outcome
    }

    /// Prints the first failure after each fault.
    fn report(&self, error: &Error) {
        let set = self.key_set.load(Ordering::Relaxed);
        if self.reported_sets.fetch_max(set + 1, Ordering::Relaxed) <= set {
            eprintln!("the first failed request after {set} faults: {error}");
        }
    }

    fn moment(&self) -> u64 {
        self.moment.fetch_add(1, Ordering::SeqCst)
    }

    fn record(
        &self,
        region: Option<u64>,
        process: u32,
        key: u64,
        action: Action,
        invoked: u64,
        outcome: Outcome,
    ) {
        let open = outcome == Outcome::Unknown;
        let completed = if open { OPEN } else { self.moment() };
        let operation = Operation { process, key, action, invoked, completed, outcome };
        self.operations.lock().push((region, operation));
    }
}

fn read_outcome(got: &Got) -> Outcome {
    let value = got.value.as_deref().map(|text| {
        let text = std::str::from_utf8(text).expect("values are numbers");
        text.parse().expect("values are numbers")
    });
    Outcome::Read { value, mod_revision: got.mod_revision, revision: got.revision }
}

/// Spread over the byte space, so that all regions are used.
fn key_bytes(key: u64) -> Vec<u8> {
    let mixed = key.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17) ^ key;
    let mut bytes = mixed.wrapping_mul(0xd6e8_feb8_6659_fd93).to_be_bytes().to_vec();
    bytes.extend_from_slice(&key.to_be_bytes());
    bytes
}

/// Checks every key by search and every region by its revisions.
fn check_histories(operations: &[(Option<u64>, Operation)]) {
    let mut keys: BTreeMap<u64, Vec<Operation>> = BTreeMap::new();
    let mut region_of: FxHashMap<u64, Option<u64>> = FxHashMap::default();
    for (region, operation) in operations {
        keys.entry(operation.key).or_default().push(*operation);
        if region.is_some() {
            region_of
                .entry(operation.key)
                .or_insert(*region)
                .take_if(|known| Some(*known) != *region);
        }
    }
    let mut regions: BTreeMap<u64, Vec<Operation>> = BTreeMap::new();
    for (key, of_key) in &keys {
        if let Some(violation) = linearizability::check(of_key).violation() {
            panic!("key {key}: {violation}\n{}", format_history(of_key));
        }
        if let Some(Some(region)) = region_of.get(key) {
            regions.entry(*region).or_default().extend(of_key);
        } else if let Some(violation) = revision::check(of_key).violation() {
            panic!("key {key}, which has changed its region: {violation}");
        }
    }
    for (region, of_region) in &regions {
        if let Some(violation) = revision::check(of_region).violation() {
            panic!("region {region}: {violation}");
        }
    }
}

/// The operations in the order of their invocation, one a line.
fn format_history(operations: &[Operation]) -> String {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|o| o.invoked);
    let lines: Vec<String> = operations.iter().map(|o| format!("{o:?}")).collect();
    lines.join("\n")
}

fn summary(operations: &[(Option<u64>, Operation)]) -> Summary {
    let count = |test: fn(&Operation) -> bool| operations.iter().filter(|(_, o)| test(o)).count();
    let mut keys: Vec<u64> = operations.iter().map(|(_, o)| o.key).collect();
    keys.sort_unstable();
    keys.dedup();
    Summary {
        written: count(|o| matches!(o.outcome, Outcome::Written { .. })),
        read: count(|o| matches!(o.outcome, Outcome::Read { .. })),
        unknown: count(|o| o.outcome == Outcome::Unknown),
        not_applied: count(|o| o.outcome == Outcome::NotApplied),
        keys: keys.len(),
    }
}
