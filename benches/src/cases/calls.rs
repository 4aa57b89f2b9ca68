//! Whole calls: the client, HTTP/2 over loopback, the service and a store with one replica a group.
//!
//! Client and store share one thread, so that a run is batched alike every time. The log is in memory.

use super::apply::{GROUPS, open_in_memory, region};
use super::{Case, stamps};
use crate::keys::spread_key;
use flotilla_client::{Client, ClientBuilder, Rpc};
use flotilla_kvserver::config::Limits;
use flotilla_kvserver::directory::Directory;
use flotilla_kvserver::kv::{KvStateMachine, RegionMeta};
use flotilla_kvserver::service::{KvService, kv_service};
use flotilla_raftstore::log::MemoryLog;
use flotilla_raftstore::snapshot::MemorySnapshots;
use flotilla_raftstore::transport::MemoryNetwork;
use flotilla_raftstore::{
    Clock, ClusterId, Config, FEATURE_LEVEL, GroupRecord, Nanos, ReplicaDesc, ReplicaId,
    ReplicaRole, Reply, Store, StoreBuilder, StoreId,
};
use flotilla_server::connections::Connections;
use flotilla_server::health::Health;
use flotilla_server::router::ServerRouter;
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::service::Routes;

const STORE: StoreId = StoreId(1);
/// Operations in one run. Puts without stamps are all in flight together.
const OPERATIONS: u64 = 512;
/// The client sends a get again after one second, which raises the count. Under valgrind on a slow
/// machine, 512 gets take that long.
const GETS_IN_FLIGHT: u64 = 32;
/// The client checks on a store after 250 ms without an answer. So few stamped puts take a fraction
/// of that under valgrind.
const STAMPED_UNARY_IN_FLIGHT: u64 = 16;
const STAMPED_STREAM_IN_FLIGHT: u64 = 32;
/// The client may settle a stamped put after this time on a stream, and after 1 s in a unary call.
const SETTLED_AFTER: Duration = Duration::from_millis(700);
/// A stall of the machine may delay so many puts, about 1 % of those that are counted.
const LATE_PUTS_MAX: u64 = 64;
/// Long enough for a slow machine under valgrind.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(100);

/// What a call does.
#[derive(Clone, Copy, Debug)]
pub enum Verb {
    /// Overwrites a record.
    Put,
    /// Reads it, linearizably.
    Get,
}

/// Operations that are sent as `rpc` says, one in a message, to a store that takes no stamps.
#[must_use]
pub fn one_by_one(verb: Verb, rpc: Rpc) -> Case<()> {
    let served = Served::start(rpc, None);
    served.run(Verb::Put, OPERATIONS);
    let in_flight = match verb {
        Verb::Put => OPERATIONS,
        Verb::Get => GETS_IN_FLIGHT,
    };
    let name = format!("call/{verb:?}, {rpc:?}, client and store").to_lowercase();
    let run = move |()| {
        served.run(verb, in_flight);
    };
    Case::new(name, OPERATIONS, || (), run)
}

/// Puts to a store at the current feature level, which the client stamps.
///
/// # Panics
/// The case panics if the machine is so slow that settling would be counted. It panics at its end if
/// a put had no stamp.
#[must_use]
pub fn stamped_puts(rpc: Rpc) -> Case<()> {
    let in_flight = match rpc {
        Rpc::Unary => STAMPED_UNARY_IN_FLIGHT,
        Rpc::Stream => STAMPED_STREAM_IN_FLIGHT,
    };
    let mut puts = StampedPuts::warm_up(Served::start(rpc, Some(FEATURE_LEVEL)));
    let name = format!("call/stamped put, {rpc:?}, {in_flight} in flight, client and store");
    Case::new(name.to_lowercase(), OPERATIONS, || (), move |()| puts.run(in_flight))
}

/// Puts that must all reach the log with a stamp.
struct StampedPuts {
    served: Served,
    sent: u64,
    late: u64,
}

impl StampedPuts {
    /// Valgrind is slowest when code runs for the first time, so the first puts go one at a time.
    fn warm_up(served: Served) -> Self {
        (0..GROUPS).for_each(|number| served.call_together(Verb::Put, number..number + 1));
        StampedPuts { served, sent: GROUPS, late: 0 }
    }

    fn run(&mut self, in_flight: u64) {
        self.sent += OPERATIONS;
        self.late += self.served.run(Verb::Put, in_flight);
        assert!(
            self.late <= LATE_PUTS_MAX,
            "{} puts took over {SETTLED_AFTER:?}, so their settling would be counted: use an \
             optimised build on a machine with less load",
            self.late
        );
    }
}

impl Drop for StampedPuts {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            stamps::check_log(&*self.served.log, self.sent).expect("every put has a stamp");
        }
    }
}

/// A store with a client.
struct Served {
    // In the order in which they end.
    client: Client,
    _open: watch::Sender<bool>,
    runtime: Runtime,
    store: Store,
    log: Arc<MemoryLog>,
    _dir: tempfile::TempDir,
}

impl Served {
    fn start(rpc: Rpc, level: Option<u32>) -> Served {
        let client = ClientBuilder::default().rpc(rpc).batching(false);
        let log = MemoryLog::new();
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let dir = tempfile::tempdir().expect("a temporary folder");
        let machine = KvStateMachine::new(open_in_memory(dir.path())).expect("it is empty");
        let (store, open, client) = runtime.block_on(async {
            let store = start_store(&machine, log.clone()).await;
            let (address, open) = serve(&store, machine, level).await;
            let client = client.timeout(TIMEOUT).connect(&[address]).await;
            (store, open, client.expect("the store gives routes"))
        });
        Served { client, _open: open, runtime, store, log, _dir: dir }
    }

    /// Returns how many calls may have waited for [`SETTLED_AFTER`].
    fn run(&self, verb: Verb, in_flight: u64) -> u64 {
        let mut late = 0;
        for first in (0..OPERATIONS).step_by(in_flight as usize) {
            let began = Instant::now();
            self.call_together(verb, first..first + in_flight);
            if began.elapsed() >= SETTLED_AFTER {
                late += in_flight;
            }
        }
        late
    }

    fn call_together(&self, verb: Verb, keys: Range<u64>) {
        let call = |number| {
            let (client, key) = (self.client.clone(), spread_key(number));
            self.runtime.spawn(async move {
                match verb {
                    Verb::Put => client.put(key, "sixteen bytes...").await.map(drop),
                    Verb::Get => client.get(key).await.map(drop),
                }
            })
        };
        for outcome in self.runtime.block_on(join_all(keys.map(call))) {
            outcome.expect("no task panics").expect("the store answers");
        }
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // The shard is a task of the runtime, and must run to stop.
        let store = self.store.clone();
        let stopped = self.runtime.spawn_blocking(move || store.shutdown());
        self.runtime.block_on(stopped).expect("a stop does not panic");
    }
}

/// A clock that stands still, so that no run waits longer than another.
struct Stopped;

impl Clock for Stopped {
    fn now(&self) -> Nanos {
        Nanos(1)
    }

    fn hardware(&self) -> Nanos {
        Nanos(1)
    }
}

/// A store that leads all regions.
async fn start_store(machine: &Arc<KvStateMachine>, log: Arc<MemoryLog>) -> Store {
    // No checkpoint: it would fall into some runs and not into others.
    let config = Config { sync_interval_ms: 600_000, ..Config::default() };
    let builder = StoreBuilder {
        config,
        store: STORE,
        clock: Arc::new(Stopped),
        transport: MemoryNetwork::new().link(STORE),
        log,
        snapshots: MemorySnapshots::new(),
        state_machine: machine.clone(),
        on_fatal: Arc::new(|fatal| panic!("{fatal}")),
        seed: 1,
    };
    let store = builder.start_with(&|shard| {
        tokio::spawn(shard);
        Ok(())
    });
    let store = store.expect("an empty store starts");
    for group in 1..=GROUPS {
        let replica = ReplicaId(group);
        let replicas = vec![ReplicaDesc { replica, store: STORE, role: ReplicaRole::Voter }];
        let meta = RegionMeta { replicas, ..region(group) };
        machine.create_region(&meta).expect("regions do not overlap");
        let (reply, created) = Reply::pending();
        store.create_group(GroupRecord::new(meta.desc(), replica), reply);
        created.await.expect("the group is new");
    }
    let elected = async {
        while !store.groups().iter().all(|group| group.leading) {
            sleep(POLL).await;
        }
    };
    timeout(TIMEOUT, elected).await.expect("a sole voter is elected");
    store
}

/// Serves the KV service as a store's port does. Returns the address, and what keeps it open.
async fn serve(
    store: &Store,
    machine: Arc<KvStateMachine>,
    level: Option<u32>,
) -> (String, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port on loopback");
    let address = listener.local_addr().expect("it is bound").to_string();
    let directory = Arc::new(Directory::new(ClusterId(1), STORE, address.clone(), Arc::default()));
    if let Some(level) = level {
        directory.features().raise(level);
    }
    let connections = Connections::new(None, Arc::clone(machine.resources()));
    let kv = KvService::new(store.clone(), machine, directory, Limits::default(), Arc::default())
        .with_stopped_clock();
    let router = ServerRouter::new(&Health::new(&[]), Routes::default());
    router.set_routes(Routes::new(kv_service(kv.clone())));
    kv.set_shortcuts(&router);
    let (open, _task) = router.serve(connections.accept(listener), None);
    (address, open)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "24 puts were logged as 0 stamped and 24 plain writes")]
    fn a_stamped_case_fails_if_its_store_takes_no_stamps() {
        StampedPuts::warm_up(Served::start(Rpc::Stream, None));
    }
}
