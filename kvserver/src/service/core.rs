//! One request from its message to its response, whichever way it came.
//!
//! [`Core::prepare`] checks a request and says what to submit; the caller keeps the
//! [`InflightRequest`] until the outcome is there; [`Core::outcome`] makes the response of a write,
//! and [`Core::read`] that of a read.

use super::admission::Admission;
use super::cold::{Cold, Pacer};
use super::forward::Hops;
use super::pause::WritePause;
use super::refuse::{error, refused};
use crate::directory::Directory;
use crate::engine::Misses;
use crate::kv::answer::{ApplyResult, Refusal, response};
use crate::kv::command::{
    BATCH_BYTES_MAX, BatchNeeds, Command, KEY_BYTES_MAX, VALUE_BYTES_MAX, check_batch, check_key,
    keys,
};
use crate::kv::load::Access;
use crate::kv::reader::{Gets, ReadError, Reader, RegionView, ScanPage, ScanRange};
use crate::kv::session::Renewing;
use crate::kv::{Epoch, KvStateMachine, stamp};
use bytes::Bytes;
use flotilla_client::pb::error::Kind;
use flotilla_client::pb::request::Consistency;
use flotilla_client::{pb, wrong_cluster_status};
use flotilla_raftstore::{Answer, GroupId, Nanos, Outcome, ReadMode, Reply, Request, Store};
use flotilla_server::access::Caller;
use flotilla_server::budget::Meter;
use flotilla_server::requests::Trace;
use std::sync::Arc;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// A scan of more records runs on a thread that may block.
const SCAN_RECORDS_INLINE: usize = 128;

/// So does a read whose request takes more memory.
const READ_BYTES_INLINE: usize = 1 << 20;
/// A step ends when so many long reads have missed. More would push each other out of the cache.
const COLD_LONG_READS_MAX: usize = 4;
/// The keys that one answer to gets has at most. The client asks again for the rest.
const GETS_MAX: usize = 1 << 16;
/// The memory of a request in flight besides its contents, with its small response.
pub(super) const REQUEST_BYTES: usize = 512;

const UNREADABLE: &str = "the state machine's answer cannot be read";

/// Where a request names its cluster.
pub(super) const CLUSTER_METADATA: &str = "flotilla-cluster";

/// What all requests need.
pub struct Core {
    pub(super) store: Store,
    pub(super) machine: Arc<KvStateMachine>,
    pub(super) directory: Arc<Directory>,
    pub(super) hops: Hops,
    /// The requests of clients reach `store` through it, and then through `pause`.
    pub(super) admission: Arc<Admission>,
    pub(super) pause: Arc<WritePause>,
    pub(super) pacer: Pacer,
    /// As requests name it.
    cluster: String,
    reader: Reader,
}

/// A request that waits for its outcome.
#[derive(Debug)]
pub struct InflightRequest {
    /// The client's id of it.
    pub id: u64,
    /// Bytes that it holds.
    pub bytes: usize,
    /// Its memory: `bytes`, and the items of its lists.
    pub memory: usize,
    /// What is reserved for its answer. [`Core::prepare`] sets it only for a batch with updates.
    pub answer_bytes: usize,
    /// For the metrics. [`Core::prepare`] sets only the number of writes in a batch.
    pub trace: Trace,
    pub(super) cold: Option<Box<Cold>>,
    region: u64,
    epoch: Epoch,
    operation: Operation,
}

#[derive(Debug)]
pub(super) enum Operation {
    Write,
    /// A batch of writes, with its `Response.fences`.
    Batch(Option<u64>),
    Settle(Box<pb::Settle>),
    Gets(Vec<Bytes>),
    Scan(ScanRange),
    /// They only read.
    Txns(Vec<pb::Txn>),
    Renew(Box<pb::Renew>, Box<Renewing>),
}

impl Operation {
    #[inline]
    fn item_bytes(&self) -> usize {
        match self {
            Operation::Write | Operation::Batch(_) | Operation::Settle(_) | Operation::Scan(_) => 0,
            Operation::Gets(keys) => size_of_val(&keys[..]),
            Operation::Txns(txns) => txns.iter().map(txn_item_bytes).sum(),
            Operation::Renew(renew, _) => size_of_val(&renew.tickets[..]),
        }
    }
}

fn txn_item_bytes(txn: &pb::Txn) -> usize {
    size_of::<pb::Txn>() + (txn.conditions.len() + txn.ops().count()) * size_of::<pb::Op>()
}

/// The most that an answer with so many records has.
pub(super) fn records_bytes_max(records: usize) -> usize {
    records.saturating_mul(KEY_BYTES_MAX + VALUE_BYTES_MAX).min(BATCH_BYTES_MAX)
}

/// A checked request: what to submit for it.
#[derive(Debug)]
pub struct PreparedRequest {
    /// To be kept until the outcome is there.
    pub inflight: InflightRequest,
    group: GroupId,
    raft_request: RaftRequest,
}

/// What is submitted to the Raft group.
#[derive(Debug)]
pub(super) enum RaftRequest {
    Propose { command: Bytes, frees_space: bool },
    ReadBarrier(ReadMode),
}

impl PreparedRequest {
    /// The request to submit, and what to keep until its outcome is there.
    pub fn split(self, reply: Reply) -> (Request, InflightRequest) {
        let group = self.group;
        let request = match self.raft_request {
            RaftRequest::Propose { command, frees_space } => {
                Request::Propose { group, command, takes_away: frees_space, reply }
            }
            RaftRequest::ReadBarrier(mode) => Request::ReadBarrier { group, mode, reply },
        };
        (request, self.inflight)
    }
}

/// What to do after an outcome.
pub enum NextStep {
    /// Send this response.
    Respond(pb::Response),
    /// Read now: see [`Core::read`].
    Read(InflightRequest),
}

impl InflightRequest {
    /// Whether the read is so long that it must not run on a network thread.
    pub fn may_block(&self) -> bool {
        match &self.operation {
            _ if self.reads_disk() => true,
            Operation::Scan(range) => range.limit == 0 || range.limit > SCAN_RECORDS_INLINE,
            _ if self.memory > READ_BYTES_INLINE => true,
            Operation::Txns(txns) => txns.iter().any(|txn| {
                txn.conditions.iter().any(|condition| condition.end.is_some())
                    || txn.ops().any(|op| op.end.is_some())
            }),
            Operation::Renew(renew, _) => {
                renew.sessions.len() > SCAN_RECORDS_INLINE || renew.list.is_some()
            }
            Operation::Write | Operation::Batch(_) | Operation::Settle(_) | Operation::Gets(_) => {
                false
            }
        }
    }

    /// Adds to `trace` what the checks have found: the size, and the number of writes in a batch.
    #[inline]
    pub(super) fn describe(&self, trace: &mut Trace) {
        trace.items = trace.items.max(self.trace.items);
        trace.bytes = self.bytes;
    }

    /// The region asked for.
    pub fn region(&self) -> u64 {
        self.region
    }
}

impl Core {
    pub(super) fn new(
        store: Store,
        machine: Arc<KvStateMachine>,
        directory: Arc<Directory>,
    ) -> Arc<Self> {
        let reader = Reader::new(machine.clone());
        let cluster = directory.cluster().to_string();
        let pause = Arc::new(WritePause::new(store.clone()));
        let (admission, hops) =
            (Admission::new(store.clone(), Arc::clone(&pause)), Hops::default());
        let pacer = Pacer::default();
        Arc::new(Core { store, machine, directory, hops, admission, pause, pacer, cluster, reader })
    }

    /// A request for another cluster is not served.
    pub(super) fn check_cluster(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let Some(named) = metadata.get(CLUSTER_METADATA) else {
            return Ok(());
        };
        let own = &self.cluster;
        if named.as_bytes() == own.as_bytes() {
            return Ok(());
        }
        let named = String::from_utf8_lossy(named.as_bytes());
        let store = self.directory.store();
        Err(wrong_cluster_status(format!(
            "the request is for cluster {named}, store {store} belongs to cluster {own}"
        )))
    }

    /// What an older program would misread is not proposed while one may be in the cluster.
    pub(super) fn check_level(&self, needed: u32) -> Result<(), Box<pb::Error>> {
        let level = self.directory.features().level();
        if needed <= level {
            return Ok(());
        }
        let message = format!(
            "the operation needs feature level {needed}, the cluster has {level}: it rises when all \
             stores and placement run a program that knows the operation, and none of them has the \
             setting hold_feature_level"
        );
        Err(Box::new(error(Kind::Refused, message)))
    }

    /// Checks limits, region and epoch.
    pub(super) fn prepare(
        &self,
        request: pb::Request,
        caller: &Caller,
        meter: &Meter,
    ) -> Result<PreparedRequest, Box<pb::Error>> {
        let id = request.id;
        let region = request.region;
        // A missing epoch matches no region.
        let epoch = request.epoch.unwrap_or_default();
        let invalid = |message: String| Box::new(error(Kind::Invalid, message));
        let Some(meta) = self.machine.region(region) else {
            return Err(Box::new(self.region_gone(region, epoch, &first_key(&request))));
        };
        if meta.epoch.version != epoch.version || meta.is_frozen() {
            return Err(Box::new(self.epoch_not_match(region, epoch)));
        }
        self.check_raised(&meta)?;
        self.check_restore(&request, caller)?;
        let mode = read_mode(request.consistency, request.staleness_ms_max).map_err(invalid)?;
        let pb::Request { writes, gets, scan, txns, renew, background, stamp, settle, .. } =
            request;
        let set = [
            !writes.is_empty(),
            gets.is_some(),
            scan.is_some(),
            !txns.is_empty(),
            renew.is_some(),
            settle.is_some(),
        ];
        if set.into_iter().filter(|set| *set).count() > 1 {
            return Err(invalid(
                "more than one of writes, gets, scan, txns, renew, settle is set".to_owned(),
            ));
        }
        let mut answer_bytes = 0;
        let mut trace = Trace::default();
        let (operation, raft_request, bytes) = match (gets, scan, renew, settle) {
            (.., Some(settle)) => self.prepare_settle(settle, &meta)?,
            _ if !txns.is_empty() => {
                self.prepare_txns(txns, &meta, mode, background, caller, meter)?
            }
            (None, None, ..) if mode != ReadMode::Linearizable => {
                return Err(invalid("consistency is set, and neither gets nor scan".to_owned()));
            }
            (_, _, Some(renew), _) => self.prepare_renew(renew, &meta, caller, meter)?,
            (None, None, ..) => {
                let BatchNeeds { count, puts, level } = check_batch(&writes).map_err(invalid)?;
                self.check_level(level)?;
                trace.items = count;
                // Only updates need a feature level.
                if level > 0 {
                    answer_bytes = records_bytes_max(count);
                }
                self.machine.load().note(Access::Write, count, keys(&writes));
                let frees_space = puts == 0;
                let command = Command { region, epoch, batch: writes };
                // A released client sends no stamp, and gets exactly the response that it knows.
                let fences = stamp.and_then(|_| self.fences(&meta));
                let command = match stamp.filter(|stamp| stamp.writer != 0) {
                    None => command.encode(),
                    Some(_) if level > 0 => {
                        return Err(invalid("stamp is set, and writes has an update".to_owned()));
                    }
                    Some(stamp) => {
                        self.check_stamp_level()?;
                        stamp::encode_write(stamp, &command)
                    }
                };
                let bytes = command.len();
                (Operation::Batch(fences), RaftRequest::Propose { command, frees_space }, bytes)
            }
            (Some(gets), ..) => {
                let bytes = check_keys(&gets.keys).map_err(invalid)?;
                self.machine.load().note(Access::Read, gets.keys.len(), gets.keys.iter());
                (Operation::Gets(gets.keys), RaftRequest::ReadBarrier(mode), bytes)
            }
            (None, Some(scan), ..) => {
                let bytes = scan.start.len() + scan.end.len();
                let range = range(scan).map_err(invalid)?;
                if !background {
                    let first = [(&range.start).max(&meta.start)];
                    self.machine.load().note(Access::Read, 1, first.iter());
                }
                (Operation::Scan(range), RaftRequest::ReadBarrier(mode), bytes)
            }
        };
        let memory = REQUEST_BYTES + bytes + operation.item_bytes();
        let inflight = InflightRequest {
            id,
            bytes,
            memory,
            answer_bytes,
            trace,
            cold: None,
            region,
            epoch,
            operation,
        };
        Ok(PreparedRequest { inflight, group: meta.group, raft_request })
    }

    /// Handles the outcome of a submitted request.
    pub(super) fn outcome(&self, inflight: InflightRequest, outcome: Outcome) -> NextStep {
        let id = inflight.id;
        if let Operation::Settle(settle) = &inflight.operation {
            let settled = |fenced_at| {
                NextStep::Respond(self.settled((id, inflight.region), settle, fenced_at))
            };
            match &outcome {
                Ok(Answer::ReadReady) => return settled(None),
                Ok(Answer::Applied(bytes)) => {
                    if let Some(ApplyResult::Written(revision)) = ApplyResult::decode(bytes) {
                        return settled(Some(revision));
                    }
                }
                _ => {}
            }
        }
        let mut fences = None;
        let error = match outcome {
            Ok(Answer::ReadReady) => return NextStep::Read(inflight),
            // A renewal that was logged: its entry is its barrier.
            Ok(Answer::Applied(_)) if matches!(inflight.operation, Operation::Renew(..)) => {
                return NextStep::Read(inflight);
            }
            Ok(Answer::Applied(bytes)) => match ApplyResult::decode(&bytes) {
                Some(ApplyResult::Written(revision)) => match response(bytes) {
                    Some(mut response) => {
                        (response.id, response.revision) = (id, revision);
                        if let Operation::Batch(fences) = inflight.operation {
                            response.fences = fences;
                        }
                        self.explain(inflight.region, &mut response.results);
                        return NextStep::Respond(response);
                    }
                    None => error(Kind::Unknown, UNREADABLE),
                },
                Some(ApplyResult::Refused(refusal)) => {
                    if let Refusal::Fenced(count) = refusal {
                        fences = Some(count);
                    }
                    self.refusal(inflight.region, inflight.epoch, refusal)
                }
                None => error(Kind::Unknown, UNREADABLE),
            },
            Ok(Answer::Accepted | Answer::SnapshotMade { .. }) => {
                error(Kind::Unknown, "the answer is for another request")
            }
            Err(cause) => self.raft_error(inflight.region, &cause),
        };
        NextStep::Respond(pb::Response { fences, ..refused(id, error) })
    }

    /// Serves reads whose barrier was passed, until `done` returns `false`. It moves the served ones
    /// to the front of `reads`, in the order of their responses. A read that misses the caches is not
    /// served: it [needs a load](InflightRequest::needs_load). Blocks on the disk only for a read
    /// that [may block](InflightRequest::may_block).
    pub(super) fn read(
        &self,
        reads: &mut [InflightRequest],
        mut done: impl FnMut(pb::Response) -> bool,
    ) {
        reads.sort_by_key(InflightRequest::region);
        let (misses, mut next, mut served, mut cold_long) = (Misses::default(), 0, 0, 0);
        while let Some(first) = reads.get(next) {
            let (region, reads_disk) = (first.region, first.reads_disk());
            let view = match reads_disk {
                true => self.reader.open_detached(region),
                false => self.reader.open_with(region, Some(&misses)),
            };
            // After a range, writes get the region's lock before the next read does.
            let mut has_read_range = false;
            while !has_read_range
                && let Some(inflight) = reads.get_mut(next)
                && (inflight.region, inflight.reads_disk()) == (region, reads_disk)
            {
                next += 1;
                has_read_range = !reads_disk
                    && (matches!(inflight.operation, Operation::Scan(_)) || inflight.may_block());
                let response = match &view {
                    Ok(view) => read_one(view, inflight),
                    Err(error) => Err(error.clone()),
                };
                if !misses.is_empty() {
                    let cold = inflight.cold.get_or_insert_default();
                    cold.misses = misses.take();
                    cold.is_long = view.as_ref().is_ok_and(RegionView::has_given_up);
                    cold_long += usize::from(inflight.may_block());
                    if cold_long == COLD_LONG_READS_MAX {
                        return;
                    }
                    continue;
                }
                let continues = done(match response {
                    Ok(mut response) => {
                        self.explain(region, &mut response.results);
                        pb::Response { id: inflight.id, ..response }
                    }
                    Err(cause) => {
                        refused(inflight.id, self.read_error(region, inflight.epoch, cause))
                    }
                });
                served += 1;
                if served < next {
                    reads.swap(served - 1, next - 1);
                }
                if !continues {
                    return;
                }
            }
        }
    }
}

/// A key that the request is about; empty if it shows none.
fn first_key(request: &pb::Request) -> Bytes {
    let write =
        keys(&request.writes).next().or_else(|| request.txns.first().map(pb::Txn::first_key));
    let get = request.gets.as_ref().and_then(|gets| gets.keys.first());
    let start = request
        .scan
        .as_ref()
        .map(|scan| &scan.start)
        .or(request.renew.as_ref().map(|renew| &renew.start))
        .or(request.settle.as_ref().map(|settle| &settle.key));
    write.or(get.or(start).cloned()).unwrap_or_default()
}

fn read_one(view: &RegionView<'_>, inflight: &InflightRequest) -> Result<pb::Response, ReadError> {
    match &inflight.operation {
        Operation::Gets(keys) => view
            .gets(inflight.epoch, &keys[..keys.len().min(GETS_MAX)])
            .map(|gets| gets_to_pb(keys, gets)),
        Operation::Scan(range) => {
            view.scan(inflight.epoch, range).map(|page| page_to_pb(page, range.reverse))
        }
        Operation::Txns(txns) => {
            let results = view.txns(inflight.epoch, txns)?;
            Ok(pb::Response { revision: view.revision(), results, ..pb::Response::default() })
        }
        Operation::Renew(renew, renewing) => {
            let renewed = Some(Box::new(view.renewed(inflight.epoch, renew, renewing)?));
            Ok(pb::Response { revision: view.revision(), renewed, ..pb::Response::default() })
        }
        Operation::Write | Operation::Batch(_) | Operation::Settle(_) => {
            unreachable!("its outcome is its answer")
        }
    }
}

fn gets_to_pb(keys: &[Bytes], gets: Gets) -> pb::Response {
    let more = gets.records.len() < keys.len();
    let records = keys
        .iter()
        .zip(gets.records)
        .map(|(key, record)| match record {
            Some(record) => record.into_pb(key.clone()),
            None => pb::Record { key: key.clone(), ..pb::Record::default() },
        })
        .collect();
    pb::Response { revision: gets.revision, records, more, ..pb::Response::default() }
}

fn page_to_pb(page: ScanPage, reverse: bool) -> pb::Response {
    let records = page.records.into_iter().map(|(key, record)| record.into_pb(key)).collect();
    let (revision, more) = (page.revision, page.more);
    pb::Response { revision, records, more, reverse, ..pb::Response::default() }
}

fn read_mode(consistency: i32, staleness_ms_max: u64) -> Result<ReadMode, String> {
    let known = Consistency::try_from(consistency).map_err(|_| {
        format!("consistency: {consistency} is none of 0 (linearizable) to 3 (stale)")
    })?;
    let mode = match known {
        Consistency::Linearizable => ReadMode::Linearizable,
        Consistency::Lease => ReadMode::Lease,
        Consistency::Follower => ReadMode::Follower,
        Consistency::Stale if staleness_ms_max == 0 => {
            return Err("staleness_ms_max: 0; a stale read needs a bound of at least 1".to_owned());
        }
        Consistency::Stale => {
            let bound = Nanos(staleness_ms_max.saturating_mul(1_000_000));
            return Ok(ReadMode::Stale { bound });
        }
    };
    match staleness_ms_max {
        0 => Ok(mode),
        _ => Err(format!("staleness_ms_max: {staleness_ms_max}; it is for stale reads only")),
    }
}

fn check_keys(keys: &[Bytes]) -> Result<usize, String> {
    let mut bytes = 0;
    for (number, key) in keys.iter().enumerate() {
        check_key("keys", key).map_err(|e| format!("gets[{number}].{e}"))?;
        bytes += key.len();
    }
    if bytes > BATCH_BYTES_MAX {
        return Err(format!("gets.keys: {bytes} bytes, at most {BATCH_BYTES_MAX} a request"));
    }
    Ok(bytes)
}

/// A bound may be one byte longer than a key: the key after the longest.
fn range(scan: pb::Scan) -> Result<ScanRange, String> {
    for (field, bound) in [("start", &scan.start), ("end", &scan.end)] {
        if bound.len() > KEY_BYTES_MAX + 1 {
            let (bytes, max) = (bound.len(), KEY_BYTES_MAX + 1);
            return Err(format!("scan.{field}: {bytes} bytes, at most {max}"));
        }
    }
    Ok(ScanRange {
        start: scan.start,
        end: scan.end,
        limit: scan.limit as usize,
        bytes_max: scan.bytes_max as usize,
        reverse: scan.reverse,
        keys_only: scan.keys_only,
    })
}
