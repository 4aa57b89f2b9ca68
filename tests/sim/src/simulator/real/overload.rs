//! Real clients send more than the real admission lets pass.
//!
//! No put fails, a light client is served beside the heavy ones, and every permit is released.

use super::Programs;
use super::process::address_of;
use super::workload::{PATIENT_TIMEOUT, Workload, pause};
use crate::simulator::api::{Checked, ensure};
use crate::simulator::clock::{MILLIS, SECONDS};
use crate::simulator::world::World;
use flotilla_client::{Client, Rpc};
use futures::future::try_join_all;
use prometheus::{Registry, TextEncoder};
use std::cell::Cell;
use std::future::poll_fn;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const HEAVY: [(&str, Rpc); 2] = [("heavy stream", Rpc::Stream), ("heavy unary", Rpc::Unary)];
const BURST: u64 = 2_048;
/// The operations after which tokio makes a task yield.
const TOKIO_BUDGET: usize = 128;
const IN_FLIGHT: usize = 48;
const VALUE_BYTES: usize = 8 << 10;
/// Longer than a write may wait for its turn.
const HANG: u64 = 3 * SECONDS;
/// After so long without an answer, the window is too small for a whole flood.
const SHRINK: u64 = 400 * MILLIS;

pub(in crate::simulator) fn run(world: &mut World) -> Checked {
    let mut programs = Programs::new(world, &[]);
    programs.run_for(world, 10 * MILLIS)?;
    programs.spawn(world, "burst", async |work| burst(&work).await);
    programs.await_clients(world)?;
    world.plan.apply_max = 100 * MILLIS;
    for (name, rpc) in HEAVY {
        programs.spawn(world, name, async move |work| flood(&work, name, rpc).await);
    }
    programs.spawn(world, "leaver", async |work| {
        let flood = flood(&work, "leaver", Rpc::Stream);
        timeout(Duration::from_millis(500), flood).await.unwrap_or(Ok(()))
    });
    programs
        .spawn(world, "light", async |work| put(&work, &work.connect().await, "light", 16).await);
    programs.spawn(world, "late", async |work| late_flood(&work).await);
    programs.run_for(world, SECONDS)?;
    ensure(world.counts.get("light") > 0, || "no light put has ended".to_owned())?;
    world.nodes.iter_mut().for_each(|node| node.apply_hangs_until = world.now + SHRINK + HANG);
    programs.run_for(world, SHRINK + HANG)?;
    programs.workload.is_closed.set(true);
    programs.await_clients(world)?;
    programs.run_for(world, 3 * SECONDS)?;

    let mut metrics = String::new();
    for process in world.nodes.iter().filter_map(|node| node.process.as_ref()) {
        let (budget, registry) = (&process.state_machine().resources().budget, Registry::new());
        ensure(budget.used() == 0, || format!("{} bytes of permits remain", budget.used()))?;
        let encode = |()| TextEncoder::new().encode_utf8(&registry.gather(), &mut metrics);
        budget.register(&registry).and_then(encode).map_err(|error| error.to_string())?;
    }
    ensure(metrics.contains("write_wait"), || format!("no write was refused: {metrics}"))
}

async fn connect(work: &Workload, rpc: Rpc) -> Checked<Client> {
    let addresses: Vec<_> = (0..work.stores.get()).map(address_of).collect();
    Client::builder().rpc(rpc).connect(&addresses).await.map_err(|error| error.to_string())
}

/// The first puts of a client fetch a basis, so each is a future. Their cost must be linear: a call is
/// polled only when it can advance, and a pipeline returns all results that have arrived.
async fn burst(work: &Workload) -> Checked {
    let (client, polls) = (&connect(work, Rpc::Stream).await?, &Cell::new(0));
    let get = |_| {
        let mut get = Box::pin(client.get("burst"));
        poll_fn(move |context| {
            polls.set(polls.get() + 1);
            get.as_mut().poll(context)
        })
    };
    client.get("burst").await.map_err(|error| error.to_string())?;
    try_join_all((0..BURST).map(get)).await.map_err(|error| error.to_string())?;
    ensure(polls.get() <= 3 * BURST, || format!("{BURST} gets take {} polls", polls.get()))?;

    let (mut pipeline, mut ended, mut most) = (client.pipeline(), Vec::new(), 0);
    (0..BURST).for_each(|tag| pipeline.put(tag, "burst", "0"));
    while pipeline.in_flight() > 0 {
        pipeline.wait(&mut ended).await;
        most = most.max(ended.drain(..).filter(|it| it.result.is_ok()).count());
        pause(20).await;
    }
    ensure(most > TOKIO_BUDGET, || format!("a pipeline returns only {most} results at a time"))
}

async fn flood(work: &Workload, name: &'static str, rpc: Rpc) -> Checked {
    let client = connect(work, rpc).await?;
    try_join_all((0..IN_FLIGHT).map(|_| put(work, &client, name, VALUE_BYTES))).await.map(drop)
}

/// It begins during the hang. A client's first put needs a read, so that put comes before.
async fn late_flood(work: &Workload) -> Checked {
    let start = sleep(Duration::from_nanos(SECONDS + SHRINK));
    let client = connect(work, Rpc::Stream).await?;
    client.put("late", "").await.map_err(|error| error.to_string())?;
    start.await;
    try_join_all((0..IN_FLIGHT).map(|_| put(work, &client, "late", VALUE_BYTES))).await.map(drop)
}

async fn put(work: &Workload, client: &Client, name: &'static str, bytes: usize) -> Checked {
    let client = client.with_timeout(PATIENT_TIMEOUT);
    while !work.is_closed.get() {
        client.put(name, vec![b'0'; bytes]).await.map_err(|error| error.to_string())?;
        work.count(name);
        pause(20).await;
    }
    Ok(())
}
