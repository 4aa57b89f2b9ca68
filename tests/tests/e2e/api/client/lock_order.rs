//! The order of a lock's waiters, and deletes that keep locks.

use super::{PATIENCE, SECOND, Stage, soon, until};
use bytes::Bytes;
use flotilla_client::{Client, KEY_BYTES_MAX, Keep, KeyRange, KvError, Op, Txn};
use std::time::Duration;
use tokio::task::JoinHandle;

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiters_are_served_in_order() {
    let stage = Stage::with_one_region().await;
    let client = &stage.client;
    soon(async {
        tokio::join!(
            a_dead_waiter_delays_the_others_only_for_its_lease(client),
            cancelled_waiters_leave_the_queue(client),
            callers_of_one_lock_each_wait_their_turn(client),
            a_name_without_space_for_waiters_still_locks(client),
            a_delete_keeps_or_counts_locks_and_sequences(client),
        )
    })
    .await;
    for (name, split) in [("whole", false), ("split", true)] {
        let holder = client.lock(name).lease(HOUR).acquire().await.unwrap();
        let mut tasks = Vec::new();
        for count in 1..=5 {
            tasks.push(wait_in_line(client, name, count).await);
            if split && count == 3 {
                // The lock, the first waiter and the other waiters get a region each.
                stage.split("split#lock#").await;
                stage.split("split#lock#waiter-00000000000000000002").await;
            }
        }
        holder.release().await.unwrap();
        let mut tokens = vec![soon(take_turn(client.clone(), name)).await];
        for task in tasks.into_iter().rev() {
            tokens.push(soon(task).await.unwrap());
        }
        assert!(tokens.is_sorted_by(|later, earlier| later > earlier), "{name}: {tokens:?}");
        until("no waiter is left", async || waiters(client, name).await.is_empty()).await;
        client.lock(name).try_acquire().await.unwrap().release().await.unwrap();
    }
}

async fn waiters(client: &Client, name: &str) -> Vec<Bytes> {
    let (mut scanner, mut keys) = (client.prefix_scanner(format!("{name}#lock#")), Vec::new());
    while let Some(page) = scanner.page().await.unwrap() {
        keys.extend(page.records.into_iter().map(|record| record.key));
    }
    keys
}

async fn take_turn(client: Client, name: &'static str) -> u64 {
    let guard = client.lock(name).lease(HOUR).acquire().await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

/// Returns when the new waiter is number `count` in the queue.
async fn wait_in_line(client: &Client, name: &'static str, count: usize) -> JoinHandle<u64> {
    let task = tokio::spawn(take_turn(client.clone(), name));
    until("it waits", async || waiters(client, name).await.len() == count).await;
    task
}

async fn a_dead_waiter_delays_the_others_only_for_its_lease(client: &Client) {
    let dead = client.session(3 * SECOND).unwrap();
    dead.put("dead#lock#waiter-00000000000000000001-0000000000000000", "first").await.unwrap();
    let Err(KvError::LockHeld { holder, .. }) = client.lock("dead").try_acquire().await else {
        panic!("a waiter was overtaken");
    };
    assert_eq!((holder.token, holder.session, holder.context), (0, dead.id(), "first".into()));
    let next = wait_in_line(client, "dead", 2).await;

    // A client of version 0.2 does not know the queue.
    let old = client.session(HOUR).unwrap();
    old.txn(Txn::from(Op::put("dead#lock", "").ephemeral())).await.unwrap();
    dead.detach();
    until("its record expires", async || waiters(client, "dead").await.len() == 1).await;
    assert!(!next.is_finished());
    old.end().await.unwrap();
    next.await.unwrap();
}

async fn cancelled_waiters_leave_the_queue(client: &Client) {
    let holder = client.lock("cancel").lease(HOUR).acquire().await.unwrap();
    let aborted = wait_in_line(client, "cancel", 1).await;
    let last = wait_in_line(client, "cancel", 2).await;
    let refused = client.lock("cancel").acquire_within(SECOND / 10).await.unwrap_err();
    assert!(
        matches!(refused, KvError::LockHeld { holder: named, .. } if named.token == holder.token())
    );
    aborted.abort();
    until("only one waits", async || waiters(client, "cancel").await.len() == 1).await;
    holder.release().await.unwrap();
    last.await.unwrap();
}

async fn callers_of_one_lock_each_wait_their_turn(client: &Client) {
    let holder = client.lock("shared").lease(HOUR).acquire().await.unwrap();
    let lock = client.lock("shared").lease(HOUR);
    let queued = async |count| {
        until("it waits", async || waiters(client, "shared").await.len() == count).await
    };
    let second = async {
        queued(1).await;
        let between = wait_in_line(client, "shared", 2).await;
        let release = async {
            queued(3).await;
            holder.release().await.unwrap();
        };
        (tokio::join!(lock.acquire(), release).0.unwrap(), between)
    };
    let first = async {
        let guard = lock.acquire().await.unwrap();
        let token = guard.token();
        guard.release().await.map(|()| token).unwrap()
    };
    let (first, (second, between)) = tokio::join!(first, second);
    assert!([first, between.await.unwrap(), second.token()].is_sorted_by(|a, b| a < b));
}

async fn a_name_without_space_for_waiters_still_locks(client: &Client) {
    let lock = || client.lock("n".repeat(KEY_BYTES_MAX - "#lock".len())).lease(HOUR);
    let (holder, next) = (lock().acquire().await.unwrap(), lock());
    assert_eq!(next.acquire_within(SECOND / 10).await.unwrap_err().kind(), "lock_held");
    tokio::try_join!(next.acquire_within(PATIENCE), holder.release())
        .unwrap()
        .0
        .release()
        .await
        .unwrap();
}

async fn a_delete_keeps_or_counts_locks_and_sequences(client: &Client) {
    let holder = client.lock("jobs/a").lease(HOUR).acquire().await.unwrap();
    let waiter = wait_in_line(client, "jobs/a", 1).await;
    client.next_sequence("jobs/id", 5).await.unwrap();
    client.put_list([("jobs/1", ""), ("jobs/b", ""), ("jobs/z", "")]).await.unwrap();
    let delete = async |keep| {
        let deleted = client.delete_range_keeping(KeyRange::prefix("jobs/"), keep).await.unwrap();
        (deleted.records, deleted.locks, deleted.sequences)
    };
    assert_eq!(delete(Keep::default().locks(true).sequences(true)).await, (3, 0, 0));
    assert_eq!(client.latest_sequence("jobs/id").await, Ok(5));
    assert_eq!(delete(Keep::nothing().locks(true)).await, (1, 0, 1));
    assert_eq!(delete(Keep::nothing()).await, (2, 1, 0));
    assert!(waiter.await.unwrap() > holder.token());
}
