//! The callers of a Flotilla cluster. All use a region whose leader becomes sick.

use super::callers::{FLOOD_BYTES, Recorder, Report};
use super::sickness::{Sickness, Victims};
use super::{HTTP_CALLS, JAVA_CALLS, LARGE_CALLS, MAIN_CALLS, PYTHON_CALLS, post};
use crate::faults::cluster::{Cluster, Deployment, store_address, store_on};
use crate::faults::driver::{Driver, Reply, Request};
use crate::faults::languages::{Drivers, Language};
use crate::faults::network::output;
use crate::faults::{PATIENCE, Result};
use flotilla_client::{Client, ClientBuilder, Consistency, LockGuard, Op, Txn};
use flotilla_harness::programs;
use flotilla_harness::wait::require;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// No round splits the keys with this prefix.
const PREFIX: &str = "sick/";
/// A new process needs more CPU time than a call.
const STATUS_PAUSE: Duration = Duration::from_millis(100);
const HTTP_REQUESTS: [(&str, &str, &str); 3] = [
    (HTTP_CALLS, "/v1/put", r#"{"key":"sick/http","value":"v"}"#),
    (HTTP_CALLS, "/v1/get", r#"{"key":"sick/http"}"#),
    ("HTTP transactions", "/v1/txn", r#"{"then":[{"op":"add","key":"sick/http-counter"}]}"#),
];

/// Makes the largest minority of a region's replicas sick, with its leader, and heals them.
pub(super) async fn observe(
    cluster: &mut Cluster<'_>,
    drivers: &Drivers,
    sickness: Sickness,
    reads: Consistency,
) -> Result<Report> {
    let routes = cluster.wait_healthy().await?;
    let region =
        routes.regions.iter().rfind(|it| it.start <= PREFIX.as_bytes()).ok_or("no region")?;
    let mut machines = cluster.machines();
    machines.sort_by_key(|machine| {
        let store = store_on(&routes, *machine).map_or(0, |it| it.store);
        (store != region.leader_store, region.replicas.iter().all(|it| it.store != store))
    });
    let healthy = machines.split_off((region.replicas.len() - 1) / 2);

    let (credentials, addresses) = (cluster.security.user()?, cluster.addresses());
    let builder = || Client::builder().credentials(credentials.clone());
    let recorder = Recorder::default();
    let mut callers =
        start_callers(builder().connect(&addresses).await?, drivers, reads, &recorder).await?;
    let (own, variables) = (recorder.clone(), cluster.security.administrator_variables());
    let list = addresses.join(",");
    callers.spawn(async move {
        while own.call("kv status", run_status(list.clone(), variables.clone())).await {
            tokio::time::sleep(STATUS_PAUSE).await;
        }
    });
    if cluster.deployment != Deployment::Secure {
        for (kind, path, body) in HTTP_REQUESTS {
            let (own, door) = (recorder.clone(), store_address(healthy[0]));
            callers.spawn(async move {
                while own.call(kind, async { post(&door, path, body).await.map(drop) }).await {}
            });
        }
    }
    let heavy: Vec<_> = (0..sickness.heavy_clients()).map(|_| builder()).collect();
    if !heavy.is_empty() {
        start_flood(heavy, addresses, recorder.clone(), &mut callers).await?;
    }
    let pids = machines.iter().map(|machine| cluster.pids(*machine)).collect();
    let victims = Victims { network: cluster.network, machines, pids, healthy };
    let report = recorder.observe(callers, victims.suffer(sickness)).await?;
    if sickness == Sickness::Killed {
        let killed = victims.machines;
        cluster.reap(&killed);
        cluster.start_all()?;
    }
    Ok(report)
}

/// The heavy clients stand for other applications. They get a runtime of their own, so that their
/// tasks do not delay those of the measured client.
async fn start_flood(
    builders: Vec<ClientBuilder>,
    addresses: Vec<String>,
    recorder: Recorder,
    callers: &mut JoinSet<()>,
) -> Result<()> {
    let (report, connected) = tokio::sync::oneshot::channel();
    let flood = async move {
        let mut heavy = Vec::new();
        for builder in builders {
            match builder.connect(&addresses).await {
                Ok(client) => heavy.push(client),
                Err(error) => return drop(report.send(Err(error))),
            }
        }
        let _ = report.send(Ok(()));
        let put = |number: usize| {
            let (heavy, key) =
                (heavy[number % heavy.len()].clone(), format!("{PREFIX}large/{}", number % 16));
            async move { drop(heavy.put(key, vec![0; FLOOD_BYTES]).await) }
        };
        recorder.flood(put).await;
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    callers.spawn_blocking(move || runtime.block_on(flood));
    Ok(connected.await??)
}

async fn start_callers(
    client: Client,
    drivers: &Drivers,
    reads: Consistency,
    recorder: &Recorder,
) -> Result<JoinSet<()>> {
    let mut callers = JoinSet::new();
    for (language, [plain, transactions, watch, snapshot]) in [
        (Language::Rust, [MAIN_CALLS, "transactions", "watch", "snapshot"]),
        (
            Language::Python,
            [PYTHON_CALLS, "Python transactions", "Python watch", "Python snapshot"],
        ),
        (Language::Java, [JAVA_CALLS, "Java transactions", "Java watch", "Java snapshot"]),
    ] {
        for (kind, request) in [
            (plain, Request::Put("sick/put", 1)),
            (plain, Request::Get("sick/put", reads)),
            (transactions, Request::Increment("sick/counter")),
            (snapshot, Request::Snapshot("sick/counter")),
        ] {
            let (mut driver, own) = (drivers.open(language, &client).await?, recorder.clone());
            callers.spawn(async move {
                while own.call(kind, async { send(&mut driver, &request).await.map(drop) }).await {}
            });
        }
        let (mut driver, own) = (drivers.open(language, &client).await?, recorder.clone());
        let key = format!("sick/watched/{language:?}");
        // A new process may need more than one timeout to load its code and to connect.
        let started = Instant::now();
        while let Err(error) = send(&mut driver, &Request::Snapshot(&key)).await {
            require(started.elapsed() < PATIENCE, error.to_string())?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        callers.spawn(
            async move { while own.call(watch, await_own_event(&mut driver, &key)).await {} },
        );
    }
    let (large, own) = (client.clone(), recorder.clone());
    callers.spawn(async move {
        while own.call(LARGE_CALLS, put_large(&large)).await
            && own.call(LARGE_CALLS, get_large(&large)).await
        {}
    });
    let (guard, own) = (client.lock("sick/lock").acquire().await?, recorder.clone());
    callers.spawn(async move {
        while own.call("lock", check_lock(&client, &guard)).await {}
        drop(guard.release().await);
    });
    Ok(callers)
}

async fn send(driver: &mut Driver, request: &Request<'_>) -> Result<Reply> {
    driver.call(request).await.map_err(|it| format!("{request:?}: {it:?}").into())
}

async fn run_status(addresses: String, variables: Vec<(&'static str, PathBuf)>) -> Result<()> {
    let mut command = Command::new(programs::find("kv")?);
    command.args(["--placement", &addresses, "status"]).envs(variables);
    tokio::task::spawn_blocking(move || output(&mut command).map(drop)).await?
}

/// The value takes several packets.
async fn put_large(client: &Client) -> Result<()> {
    client.put("sick/value", vec![0; 4 << 10]).await?;
    Ok(())
}

async fn get_large(client: &Client) -> Result<()> {
    Ok(require(client.get("sick/value").await?.value.is_some(), "the value is lost")?)
}

/// Waits for the event of a new write.
async fn await_own_event(driver: &mut Driver, key: &str) -> Result<()> {
    let revision = send(driver, &Request::Put(key, 0)).await?.revision;
    let written = Instant::now();
    while send(driver, &Request::Poll).await?.records.iter().all(|it| it.revision < revision) {
        require(written.elapsed() < Duration::from_secs(10), "an event has not arrived in 10 s")?;
    }
    Ok(())
}

async fn check_lock(client: &Client, guard: &LockGuard) -> Result<()> {
    let told = tokio::time::timeout(Duration::ZERO, guard.lost()).await;
    require(told.is_err(), "the holder was told that its lock is lost")?;
    let fenced = Txn::new().when(guard.fence()).then(Op::put("sick/lock", ""));
    Ok(require(client.txn(fenced).await?.succeeded, "the lock is lost")?)
}
