//! Writes whose answers are lost with their leader are applied once, and nobody sees a failure.

use super::{Stage, until};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tokio::task::JoinSet;

const KEYS: [&str; 2] = ["a", "z"];
const WRITERS: usize = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_increment_counts_once_through_kills_pauses_splits_and_merges() {
    let mut stage = Stage::with_one_region().await;
    let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut writers = JoinSet::new();
    for key in KEYS.into_iter().cycle().take(WRITERS) {
        let (client, stop, done) = (stage.client.clone(), stop.clone(), done.clone());
        writers.spawn(async move {
            let mut sums = Vec::new();
            while !stop.load(Relaxed) {
                sums.push((key, client.add(key, 1).await.unwrap()));
                done.fetch_add(1, Relaxed);
            }
            sums
        });
    }
    let progress = async || {
        let wanted = done.load(Relaxed) + 4 * WRITERS;
        until("writes go on", async || done.load(Relaxed) > wanted).await;
    };
    progress().await;
    let leader = stage.locate("a").await.1;
    stage.cluster.store(leader).pause();
    progress().await;
    stage.cluster.store(leader).resume();
    stage.split("m").await;
    stage.restart_leader("z").await;
    stage.merge("z").await;
    stage.restart_leader("a").await;
    progress().await;
    stop.store(true, Relaxed);

    let mut sums = writers.join_all().await.concat();
    sums.sort_unstable();
    for of_key in sums.chunk_by(|a, b| a.0 == b.0) {
        let total = stage.client.add(of_key[0].0, 0).await.unwrap();
        assert_eq!(total, of_key.len() as i64);
        assert!(of_key.iter().map(|(_, sum)| *sum).eq(1..=total), "each caller got its own sum");
    }
}
