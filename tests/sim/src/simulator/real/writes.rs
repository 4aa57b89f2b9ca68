//! Puts and increments through the client's retries. A write is applied once if it succeeds, never if its
//! error says so, and otherwise at most once.
//!
//! Each key has one writer. A watcher also sees the puts that a later put hides.

use super::Programs;
use super::workload::{Workload, pause};
use crate::simulator::api::{Checked, bytes_of, ensure};
use crate::simulator::codec::number_in;
use crate::simulator::world::World;
use flotilla_client::Client;
use flotilla_client::watch::Keys;
use futures::future::{try_join, try_join_all};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// The puts of the first writer and its counter, and the same for the second.
pub(in crate::simulator) const KEYS: [&str; 8] =
    ["put/a", "put/c", "put/e", "add/a", "put/b", "put/d", "put/f", "add/b"];

/// By the value of each put: its revision, or `None` if it was not applied.
#[derive(Default)]
struct Outcomes(RefCell<BTreeMap<u64, Option<u64>>>);

impl Outcomes {
    fn note(&self, value: u64, revision: Option<u64>) -> Checked {
        let known = *self.0.borrow_mut().entry(value).or_insert(revision);
        ensure(known == revision, || {
            format!("put {value} has the revisions {known:?} and {revision:?}")
        })
    }
}

pub(in crate::simulator) fn start(programs: &mut Programs, world: &mut World) {
    let outcomes = Rc::<Outcomes>::default();
    for (name, keys) in ["writer 1", "writer 2"].into_iter().zip(KEYS.chunks(4)) {
        let outcomes = Rc::clone(&outcomes);
        programs.spawn(world, name, async move |work| {
            let client = work.connect().await;
            let puts = put_rounds(&work, &client, &keys[..3], &outcomes);
            try_join(puts, increment(&work, &client, keys[3])).await.map(drop)
        });
    }
    programs.spawn(world, "watcher", async move |work| watch(&work, &outcomes).await);
}

/// The puts of a round begin together, so that they share a request.
async fn put_rounds(
    work: &Workload,
    client: &Client,
    keys: &[&'static str],
    outcomes: &Outcomes,
) -> Checked {
    loop {
        let puts = keys.iter().map(|key| put_and_get(work, client, key, outcomes));
        if !try_join_all(puts).await?.contains(&false) && work.is_closed.get() {
            return Ok(());
        }
        pause(100).await;
    }
}

/// Returns whether both have succeeded.
async fn put_and_get(
    work: &Workload,
    client: &Client,
    key: &'static str,
    outcomes: &Outcomes,
) -> Checked<bool> {
    let value = work.number();
    let put = work.note(work.timed(client).put(key, bytes_of(value)).await);
    let written = put.as_ref().ok().map(|written| written.revision);
    match put {
        Err(error) if error.applied().is_none() => work.count("real puts with an unknown outcome"),
        _ => outcomes.note(value, written)?,
    }
    let Ok(got) = work.note(work.timed(client).get(key).await) else { return Ok(false) };
    ensure(Some(got.mod_revision) >= written, || {
        format!("{key} is {got:?} after revision {written:?}")
    })?;
    if let Some(found) = &got.value {
        outcomes.note(number_in(found), Some(got.mod_revision))?;
        work.count("real puts read back");
    }
    Ok(written.is_some())
}

async fn increment(work: &Workload, client: &Client, prefix: &str) -> Checked {
    let (mut key, mut least, mut most) = (prefix.to_owned(), 0, 0);
    loop {
        pause(100).await;
        match work.note(work.timed(client).add(key.clone(), 1).await) {
            Ok(sum) => {
                ensure((least..=most).contains(&(sum - 1)), || {
                    format!("{key} was {least} to {most}, and one increment makes it {sum}")
                })?;
                (least, most) = (sum, most + 1);
                // An increment that may still come would excuse a later duplicate.
                if least < most {
                    (key, least, most) = (format!("{prefix}{}", work.number()), 0, 0);
                }
                work.count("real increments");
                if work.is_closed.get() {
                    return Ok(());
                }
            }
            Err(error) => most += i64::from(error.applied().is_none()),
        }
    }
}

async fn watch(work: &Workload, outcomes: &Outcomes) -> Checked {
    let client = work.connect().await;
    while !work.is_closed.get() {
        pause(100).await;
        let Ok(mut watcher) = client.watch(Keys::prefix("put/")).await else { continue };
        let mut revisions = BTreeMap::new();
        while !work.is_closed.get() {
            let Ok(next) = timeout(Duration::from_secs(1), watcher.next()).await else { continue };
            let Ok(batch) = next else { break };
            for event in batch.events {
                let last = revisions.insert(event.key.clone(), event.mod_revision);
                ensure(last < Some(event.mod_revision), || format!("{event:?} follows {last:?}"))?;
                let value = event.value.as_ref().ok_or("a key was deleted")?;
                outcomes.note(number_in(value), Some(event.mod_revision))?;
                work.count("real puts watched");
            }
        }
    }
    Ok(())
}
