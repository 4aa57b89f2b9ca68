//! Locks, elections, queues and barriers, and the blocking client. They share one cluster.

use super::{PATIENCE, SECOND, Stage, soon, until};
use flotilla_client::watch::Keys;
use flotilla_client::{Client, KvError, Op, SessionState, Txn};
use futures::FutureExt;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;

const MOMENT: Duration = Duration::from_millis(50);
/// Never runs out in a test.
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recipes_do_what_they_promise() {
    let stage = Stage::with_one_region().await;
    let (client, address) = (&stage.client, stage.cluster.placement_address());
    the_blocking_client_works_even_within_a_runtime(&address);
    let own = address.clone();
    let paused = spawn_blocking(move || a_paused_holder_is_told_and_fenced(&own));
    soon(async {
        tokio::join!(
            a_lock_refuses_nesting_and_strangers(client),
            tasks_and_threads_of_one_lock_exclude_each_other(client, &address),
            contenders_take_turns_with_growing_tokens(client),
            a_holder_is_told_before_the_next_one_gets_the_lock(client),
            observers_follow_an_election(client),
            parties_pass_a_barrier_together(client),
        )
    })
    .await;
    paused.await.unwrap();
    a_queue_keeps_its_order_over_a_split(&stage).await;
}

async fn a_lock_refuses_nesting_and_strangers(client: &Client) {
    let (mine, theirs) = (client.lock("a").lease(HOUR).context("me"), client.lock("a").lease(HOUR));
    let outer = mine.acquire().await.unwrap();
    for nested in [mine.acquire().await, mine.try_acquire().await] {
        assert!(nested.unwrap_err().message().contains("not re-entrant"));
    }
    let Err(KvError::LockHeld { holder, .. }) = theirs.acquire_within(MOMENT).await else {
        panic!("the outer guard holds the lock");
    };
    assert_eq!((holder.session, holder.token), (outer.session().id(), outer.token()));
    assert_eq!(holder.context, "me");
    for (session, token) in [(holder.session ^ 1, holder.token), (holder.session, holder.token + 1)]
    {
        assert_eq!(client.unlock("a", session, token).await.unwrap_err().kind(), "not_holder");
    }
    drop(outer);
    let next = theirs.acquire().await.unwrap();
    assert!(tokio::time::timeout(MOMENT, next.lost()).await.is_err());
    client.unlock("a", next.session().id(), next.token()).await.unwrap();
    until("a holder that only polls is told", async || next.lost().now_or_never().is_some()).await;
}

async fn tasks_and_threads_of_one_lock_exclude_each_other(client: &Client, address: &str) {
    let lock = Arc::new(client.lock("g").lease(HOUR));
    let guard = lock.acquire().await.unwrap();
    let contend = |wait| {
        let lock = Arc::clone(&lock);
        tokio::spawn(async move { lock.acquire_within(wait).await })
    };
    assert_eq!(contend(MOMENT).await.unwrap().unwrap_err().kind(), "lock_held");
    let (token, next) = (guard.token(), contend(PATIENCE));
    guard.release().await.unwrap();
    assert!(next.await.unwrap().unwrap().token() > token);

    let address = address.to_owned();
    let threads = spawn_blocking(move || {
        let client = Client::builder().timeout(PATIENCE);
        let lock = client.connect_blocking(&[address]).unwrap().lock("h").lease(HOUR);
        let _guard = lock.acquire().unwrap();
        let other = std::thread::scope(|scope| scope.spawn(|| lock.try_acquire().err()).join());
        [other.unwrap(), lock.acquire().err()].map(|error| error.unwrap().kind())
    });
    assert_eq!(threads.await.unwrap(), ["lock_held", "invalid"]);
}

async fn contenders_take_turns_with_growing_tokens(client: &Client) {
    let contend = async |_| {
        let guard = client.lock("b").lease(HOUR).acquire().await.unwrap();
        assert_eq!(client.add("b/inside", 1).await, Ok(1));
        let turn = (client.add("b/turn", 1).await.unwrap(), guard.token());
        client.add("b/inside", -1).await.unwrap();
        guard.release().await.unwrap();
        turn
    };
    let mut turns = join_all((0..8).map(contend)).await;
    turns.sort_unstable();
    assert!(turns.is_sorted_by(|a, b| a.1 < b.1), "{turns:?}");
}

async fn a_holder_is_told_before_the_next_one_gets_the_lock(client: &Client) {
    let first = client.lock("c").lease(2 * SECOND).watchdog(false).acquire().await.unwrap();
    let _next = client.lock("c").acquire().await.unwrap();
    // `lost` starts to watch the lock's record, and so can find the session expired at any moment.
    assert_eq!(first.session().state(), SessionState::InDoubt);
    assert!(first.lost().now_or_never().is_some());
}

/// Between two `block_on` nothing of the holder runs.
fn a_paused_holder_is_told_and_fenced(address: &str) {
    let holder = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let builder = Client::builder().timeout(PATIENCE);
    let client = holder.block_on(builder.connect(&[address])).unwrap();
    let guard = holder.block_on(client.lock("d").lease(2 * SECOND).acquire()).unwrap();

    let other = builder.connect_blocking(&[address]).unwrap();
    let next = other.lock("d").lease(HOUR).acquire_within(PATIENCE).unwrap();
    let write = |fence, value| Txn::new().when(fence).then(Op::put("d/state", value));
    assert!(other.txn(write(next.fence(), "next")).unwrap().succeeded);
    assert!(next.token() > guard.token());

    holder.block_on(async {
        assert!(guard.lost().now_or_never().is_some());
        assert!(!client.txn(write(guard.fence(), "late")).await.unwrap().succeeded);
        soon(guard.session().expired()).await;
        assert!(matches!(guard.release().await, Err(KvError::NotHolder { .. })));
    });
    assert_eq!(other.get("d/state").unwrap().value.unwrap(), "next");
    assert!(!next.lost(MOMENT));
    next.release().unwrap();
}

async fn observers_follow_an_election(client: &Client) {
    let election = client.election("e");
    assert_eq!(election.leader().await, Ok(None));
    let (seen, first) =
        tokio::try_join!(election.leader_after(0), election.campaign("1", HOUR)).unwrap();
    assert_eq!((seen.token, seen.context), (first.token(), "1".into()));
    assert_eq!(election.clone().campaign("1", HOUR).await.unwrap_err().kind(), "invalid");
    let (next, campaign) = (election.leader_after(first.token()), election.campaign("2", HOUR));
    let (seen, second, ()) = tokio::try_join!(next, campaign, first.release()).unwrap();
    assert_eq!((seen.token, seen.context), (second.token(), "2".into()));
}

async fn parties_pass_a_barrier_together(client: &Client) {
    let mut parties = [(); 3].map(|()| client.barrier("f", 3));
    for _round in 0..2 {
        assert!(parties[0].wait(PATIENCE).now_or_never().is_none(), "a dropped call");
        for early in [0, 0, 1] {
            assert_eq!(parties[early].wait(MOMENT).await, Ok(false));
        }
        let passed = join_all(parties.iter_mut().map(|party| party.wait(PATIENCE))).await;
        assert_eq!(passed, [Ok(true), Ok(true), Ok(true)]);
    }
}

async fn a_queue_keeps_its_order_over_a_split(stage: &Stage) {
    let queue = stage.client.queue("q");
    assert_eq!(queue.pop(MOMENT).await, Ok(None));
    queue.push("1").await.unwrap();
    let second = format!("q#queue/{:020}", queue.push("2").await.unwrap().revision);
    stage.split(second.leak()).await;
    queue.push("3").await.unwrap();
    for item in ["1", "2", "3"] {
        assert_eq!(queue.try_pop().await, Ok(Some(item.into())));
    }
    let consumers = join_all((0..4).map(|_| async { queue.pop(PATIENCE).await.unwrap().unwrap() }));
    let (mut items, _) =
        tokio::join!(consumers, join_all(["a", "b", "c", "d"].map(|item| queue.push(item))));
    items.sort();
    assert_eq!(items, ["a", "b", "c", "d"]);
}

fn the_blocking_client_works_even_within_a_runtime(address: &str) {
    let client = Client::builder().timeout(PATIENCE).connect_blocking(&[address]).unwrap();
    client.put_list([("g/1", ""), ("g/2", "")]).unwrap();
    assert_eq!(client.run(async |_| client.contains("g/1")), Ok(true));
    let page = client.prefix_scanner("g/").reverse().page().unwrap().unwrap();
    assert_eq!(page.records.iter().map(|record| &record.key).collect::<Vec<_>>(), ["g/2", "g/1"]);
    let mut watcher = client.watch(Keys::prefix("g/")).unwrap();
    assert!(watcher.next(MOMENT).unwrap().is_none());
    client.session(HOUR).unwrap().put("g/3", "here").unwrap();
    let events =
        std::iter::from_fn(|| watcher.next(PATIENCE).unwrap()).flat_map(|changes| changes.events);
    assert!(events.take(2).map(|event| event.value).eq([Some("here".into()), None]));
}
