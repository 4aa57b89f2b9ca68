//! Backups beside writes to several regions. Each backup must be the state of one moment.
//!
//! That moment lies after the backup's start, and after the start of every put in it. It lies before the
//! first time at which a client saw a put that is not in it.

use super::Programs;
use super::workload::{Workload, pause};
use crate::simulator::api::{Checked, bytes_of, ensure};
use crate::simulator::codec::number_in;
use crate::simulator::world::World;
use bytes::Bytes;
use flotilla_client::backup::Moment;
use flotilla_client::{Consistency, KeyValue};
use std::cell::RefCell;
use std::rc::Rc;

pub(in crate::simulator) const KEYS: [&str; 3] = ["a", "m", "z"];
pub(super) const CLIENT: &str = "backup";

/// A client has seen `key` at `revision`. All times are [numbers](Workload::number).
#[derive(Debug)]
struct Seen {
    key: &'static str,
    revision: u64,
    at: u64,
}

/// Ascending by time.
type History = RefCell<Vec<Seen>>;

pub(in crate::simulator) fn start(programs: &mut Programs, world: &mut World) {
    let history = Rc::<History>::default();
    for key in KEYS {
        let history = Rc::clone(&history);
        programs.spawn(world, key, async move |work| write(&work, key, &history).await);
    }
    let seen = Rc::clone(&history);
    programs.spawn(world, "reader", async move |work| read_followers(&work, &seen).await);
    programs.spawn(world, CLIENT, async move |work| back_up(&work, &history).await);
}

/// The value of a put is the time of its start.
async fn write(work: &Workload, key: &'static str, history: &History) -> Checked {
    let client = work.connect().await;
    while !work.is_closed.get() {
        if let Ok(written) = client.put(key, bytes_of(work.number())).await {
            history.borrow_mut().push(Seen { key, revision: written.revision, at: work.number() });
        }
        pause(20).await;
    }
    Ok(())
}

/// A follower can show a put before its leader has applied it.
async fn read_followers(work: &Workload, history: &History) -> Checked {
    let client = work.connect().await.with_consistency(Consistency::Follower);
    for key in KEYS.into_iter().cycle().take_while(|_| !work.is_closed.get()) {
        if let Ok(got) = client.get(key).await {
            history.borrow_mut().push(Seen { key, revision: got.mod_revision, at: work.number() });
        }
        pause(20).await;
    }
    Ok(())
}

async fn back_up(work: &Workload, history: &History) -> Checked {
    let client = work.connect().await;
    loop {
        pause(300).await;
        let began = work.number();
        let Ok(moment) = work.note(client.capture_moment().await) else { continue };
        let records = work.note(read_all(&moment).await);
        moment.release().await;
        let Ok(records) = records else { continue };
        check(began, &records, &history.borrow())?;
        work.count("backups checked");
        if work.is_closed.get() {
            return Ok(());
        }
    }
}

async fn read_all(moment: &Moment) -> flotilla_client::Result<Vec<KeyValue>> {
    let (mut records, mut next) = (Vec::new(), Some(Bytes::from(KEYS[0])));
    while let Some(from) = next {
        let page = moment.page(from).await?;
        records.extend(page.records);
        next = page.next;
    }
    Ok(records)
}

fn check(began: u64, records: &[KeyValue], history: &[Seen]) -> Checked {
    let earliest = records.iter().map(|record| number_in(&record.value)).fold(began, u64::max);
    let revision_of = |key| records.iter().find(|it| it.key == key).map_or(0, |it| it.mod_revision);
    let missing = history.iter().find(|seen| seen.revision > revision_of(seen.key));
    ensure(missing.is_none_or(|seen| seen.at > earliest), || {
        format!("a backup of time {earliest} or later lacks {missing:?}")
    })
}
