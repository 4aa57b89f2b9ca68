//! A captured moment never has a write without one that was acknowledged before it, whatever happens
//! to regions and stores meanwhile.

use crate::upgrade::old_programs;
use bytes::Bytes;
use flotilla_client::backup::{Moment, is_moment_lost};
use flotilla_client::pb::backup_client::BackupClient;
use flotilla_client::{Channel, Client, Credentials, Op, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::Process;
use flotilla_harness::{http, wait};
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Code;

const WAIT_MAX: Duration = Duration::from_secs(120);
const WRITERS: usize = 3;
/// Lets the first capture begin before the kill.
const KILL_DELAY: Duration = Duration::from_millis(25);

/// Repeats `ask` until it succeeds. A busy region, or an overloaded machine, may fail it for a while.
async fn insist<T>(what: &str, ask: impl AsyncFn() -> flotilla_client::Result<T>) -> T {
    wait::until_async(WAIT_MAX, ask).await.unwrap_or_else(|error| panic!("{what}: {error}"))
}

/// Each writer writes its keys 0, 1, 2 … one after another. Consecutive keys are in different regions.
struct Writers {
    acknowledged: Arc<[AtomicU32; WRITERS]>,
    _tasks: JoinSet<()>,
}

impl Writers {
    fn start(client: &Client) -> Writers {
        let (acknowledged, mut tasks) = (Arc::<[AtomicU32; WRITERS]>::default(), JoinSet::new());
        for writer in 0..WRITERS {
            let (client, acknowledged) = (client.clone(), Arc::clone(&acknowledged));
            tasks.spawn(async move {
                for number in 0..u32::MAX {
                    let head = [number.wrapping_mul(101) as u8, b'#', writer as u8];
                    let key = Bytes::from([&head[..], &number.to_be_bytes()].concat());
                    while !write(&client, key.clone(), writer == 0).await {
                        sleep(Duration::from_millis(20)).await;
                    }
                    acknowledged[writer].store(number + 1, Ordering::SeqCst);
                }
            });
        }
        Writers { acknowledged, _tasks: tasks }
    }

    fn counts(&self) -> [u32; WRITERS] {
        self.acknowledged.each_ref().map(|count| count.load(Ordering::SeqCst))
    }

    /// Captures a moment and checks it. Also returns how many keys of each writer it has.
    async fn capture(&self, client: &Client) -> (Moment, [u32; WRITERS]) {
        insist("a readable moment", async || {
            let before = self.counts();
            let moment = client.capture_moment().await?;
            let after = self.counts();
            let found = count_in_order(&moment).await?;
            println!("{found:?} after {} attempts", moment.description().attempts);
            for ((before, found), after) in before.into_iter().zip(found).zip(after) {
                assert!(before <= found && found <= after + 1, "{before} {found} {after}");
            }
            Ok((moment, found))
        })
        .await
    }

    /// Checks moments until `change` is done, and one more.
    async fn capture_during(&self, client: &Client, what: &str, change: impl Future<Output = ()>) {
        println!("{what}");
        let is_done = Cell::new(false);
        let change = async {
            change.await;
            is_done.set(true);
        };
        let capture = async {
            while !is_done.get() {
                self.capture(client).await.0.release().await;
            }
            self.capture(client).await.0.release().await;
        };
        tokio::join!(capture, change);
    }
}

async fn write(client: &Client, key: Bytes, as_transaction: bool) -> bool {
    match as_transaction {
        true => client.txn(Op::put(key, "")).await.is_ok(),
        false => client.put(key, "").await.is_ok(),
    }
}

/// Panics if a writer's keys have a gap.
async fn count_in_order(moment: &Moment) -> flotilla_client::Result<[u32; WRITERS]> {
    let (mut numbers, mut next) = (<[Vec<u32>; WRITERS]>::default(), Some(Bytes::new()));
    while let Some(from) = next {
        let page = moment.page(from).await?;
        for record in &page.records {
            assert!(record.mod_revision <= page.region.revision);
            if let [_, b'#', writer, a, b, c, d] = record.key[..] {
                numbers[usize::from(writer)].push(u32::from_be_bytes([a, b, c, d]));
            }
        }
        next = page.next;
    }
    Ok(numbers.map(|mut numbers| {
        numbers.sort_unstable();
        let gap = numbers.iter().zip(0_u32..).find(|(found, expected)| *found != expected);
        assert_eq!(gap, None, "a later write without an earlier one: {:?}", moment.description());
        numbers.len() as u32
    }))
}

async fn region_of(client: &Client, key: u8) -> pb::Region {
    let led = async || {
        let routes = client.routes_in(vec![key], vec![key, 0]).await.ok()?;
        routes.regions.into_iter().find(|it| it.leader_store != 0 && it.replicas.len() == 3)
    };
    wait::until_async(WAIT_MAX, led).await.expect("a region with a leader and three replicas")
}

fn follower(region: &pb::Region) -> u64 {
    region.replicas.iter().map(|it| it.store).find(|it| *it != region.leader_store).unwrap()
}

async fn address_of(client: &Client, store: u64) -> String {
    let stores = insist("routes", async || client.routes().await).await.stores;
    stores.into_iter().find(|it| it.store == store).unwrap().address
}

/// Leaves the cluster with a split at 0x40 and at 0xc0, and with its writers running.
async fn reshape_under_writers(client: &Client) -> Writers {
    let scheduling = client.scheduling();
    region_of(client, 0).await;
    for scheduler in ["merge", "load-split", "replicas", "leaders", "hot-regions"] {
        insist("a switch", async || scheduling.switch(scheduler, false).await).await;
    }
    insist("splits", async || scheduling.split_at([vec![0x40_u8], vec![0xc0]]).await).await;
    let writers = Writers::start(client);
    let all_write = async || writers.counts().iter().all(|count| *count > 10);
    wait::until_async(WAIT_MAX, all_write).await.unwrap();
    let (early, found) = writers.capture(client).await;

    let transfers = async {
        for key in [0x40, 0xc0] {
            let region = region_of(client, key).await;
            let transfer =
                async || scheduling.transfer_leader(region.region, follower(&region)).await;
            insist("a transfer", transfer).await;
        }
    };
    writers.capture_during(client, "transfers", transfers).await;
    let split_and_merge = async {
        insist("a split", async || scheduling.split_at([vec![0x80_u8]]).await).await;
        let right = region_of(client, 0x80).await.region;
        insist("a merge", async || crate::api::ensure_merged(client, right).await).await;
    };
    writers.capture_during(client, "a split and a merge", split_and_merge).await;

    // Another client continues with the early moment, which has not changed.
    let description = early.description().clone();
    drop(early);
    let resumed = client.resume_moment(description.clone()).await.unwrap();
    assert_eq!(count_in_order(&resumed).await.unwrap(), found);
    resumed.release().await;
    assert!(is_moment_lost(&client.resume_moment(description).await.unwrap_err()));
    writers
}

/// Kills a leader's store while moments are captured. Then it leads nothing, and prevents no moment.
async fn kill_under_writers(client: &Client, writers: &Writers, store: &mut Process) {
    let kill = async {
        sleep(KILL_DELAY).await;
        store.kill();
    };
    writers.capture_during(client, "a kill", kill).await;
    writers.capture_during(client, "a restart", async { store.start() }).await;
}

/// Makes the steps by hand at the leader of one region.
async fn interfere_with_attempts(client: &Client) {
    let region = region_of(client, 0x40).await;
    let (scheduling, leader) = (client.scheduling(), region.leader_store);
    let address = address_of(client, leader).await;
    let stub = BackupClient::new(Channel::lazy(&address, &Credentials::plaintext()).unwrap());
    let next_id = Cell::new(1);
    let new_moment = || pb::MomentRequest { moment: next_id.replace(next_id.get() + 1) };
    let lead = async |store: u64| {
        insist("a transfer", async || scheduling.transfer_leader(region.region, store).await).await;
    };

    // The store leads before and after the moment, but another one may have written in between.
    let changed_leader = async || {
        let (mut stub, moment) = (stub.clone(), new_moment());
        lead(leader).await;
        let led = stub.prepare(moment).await?.into_inner().regions;
        if led.iter().all(|it| it.region != region.region) {
            stub.release(moment).await?;
            return Err(tonic::Status::unknown("the store does not lead yet"));
        }
        lead(follower(&region)).await;
        lead(leader).await;
        stub.arm(moment).await?;
        stub.pause(moment).await?;
        let status = stub.capture(moment).await.expect_err("the attempt must fail");
        let expected = format!("region {} has changed its leader", region.region);
        if status.message() == expected { Ok(()) } else { Err(status) }
    };
    wait::until_async(WAIT_MAX, changed_leader).await.unwrap();

    // The client dies in the pause.
    let expired = || http::metric(&address, "flotilla_backup_pauses_expired_total").unwrap();
    let before = expired();
    let pause = async || {
        let (mut stub, moment) = (stub.clone(), new_moment());
        stub.prepare(moment).await?;
        stub.arm(moment).await?;
        stub.pause(moment).await.map(|_| moment)
    };
    let moment = wait::until_async(WAIT_MAX, pause).await.unwrap();
    client.with_timeout(WAIT_MAX).put(vec![0x40_u8], "").await.unwrap();
    wait::until_async(WAIT_MAX, async || expired() > before).await.unwrap();
    let code = stub.clone().capture(moment).await.unwrap_err().code();
    assert!([Code::Aborted, Code::NotFound].contains(&code), "{code:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moments_keep_the_order_of_writes_with_separate_placement() {
    let mut cluster =
        Cluster::start(Options { stores: 4, regions: 1, ..Options::separate() }).await;
    let client = cluster.client().await;
    let writers = reshape_under_writers(&client).await;

    // A view outlives its replica.
    let (moment, found) = writers.capture(&client).await;
    let region = region_of(&client, 0xc0).await;
    let from = moment.description().regions.last().unwrap().store;
    let to = (1..=4).find(|store| region.replicas.iter().all(|it| it.store != *store)).unwrap();
    let scheduling = client.scheduling();
    insist("a move", async || {
        let now = region_of(&client, 0xc0).await;
        match now.replicas.iter().any(|it| it.store == from) {
            true => scheduling.move_replica(region.region, from, to).await,
            false => Ok(()),
        }
    })
    .await;
    assert_eq!(count_in_order(&moment).await.unwrap(), found);

    let unix_ms = moment.description().unix_ms;
    assert_eq!(client.last_backup().await.unwrap(), None);
    client.report_backup(unix_ms).await.unwrap();
    let victim = address_of(&client, moment.description().regions[0].store).await;
    let index = cluster.store_indexes().find(|it| cluster.store_address(*it) == victim).unwrap();
    kill_under_writers(&client, &writers, cluster.store(index)).await;
    drop(writers);
    cluster.wait_ready(index).await;
    let is_lost = async || moment.page("").await.is_err_and(|error| is_moment_lost(&error));
    wait::until_async(WAIT_MAX, is_lost).await.unwrap();
    let seconds = http::metric(&victim, "flotilla_backup_last_success_timestamp_seconds");
    assert_eq!(seconds, Some(unix_ms as f64 / 1000.0));
    assert_eq!(client.last_backup().await.unwrap(), Some(unix_ms));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moments_keep_the_order_of_writes_with_peers_in_memory() {
    let options = Options { regions: 1, storage: "memory", ..Options::default() };
    let mut cluster = Cluster::start(options).await;
    let addresses = [cluster.peer_addresses()];
    let client = insist("a client", async || Client::connect(&addresses).await).await;
    let writers = reshape_under_writers(&client).await;

    let victim = address_of(&client, region_of(&client, 0x40).await.leader_store).await;
    let index = cluster.store_indexes().find(|it| cluster.store_address(*it) == victim).unwrap();
    interfere_with_attempts(&client).await;
    kill_under_writers(&client, &writers, cluster.store(index)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stores_of_version_0_5_give_a_moment_and_know_their_last_backup() {
    let Some(programs) = old_programs("0.5") else { return };
    let release = Some(&*Box::leak(programs.into_boxed_path()));
    let cluster = Cluster::start(Options { stores: 1, regions: 2, release, ..Options::default() });
    let cluster = cluster.await;
    let client = cluster.client().await;
    let writers = Writers::start(&client);
    wait::until(WAIT_MAX, || writers.counts().iter().all(|count| *count >= 10)).unwrap();
    writers.capture(&client).await.0.release().await;
    drop(writers);

    assert_eq!(client.last_backup().await.unwrap(), None);
    cluster.kv(&["backup", cluster.dir().join("backup").to_str().unwrap()]);
    assert!(client.last_backup().await.unwrap().is_some());
}
