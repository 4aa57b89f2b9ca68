//! Transactions and sessions: what is sent again, under which number, and what the caller hears.

use std::time::Duration;

use flotilla_client::pb::error::{Kind, Reason};
use flotilla_client::{
    Client, Done, Error, Expected, KeyRange, KvError, Op, Refusal, Rpc, SessionState, Txn, pb,
};
use futures::future::{FutureExt, try_join_all};

use crate::server::{FakeCluster, Fault, PATIENCE, refusal, until};

/// The answer of a scripted store: every join and every transaction succeeds.
pub fn result(txn: &pb::Txn, region: &pb::Region) -> pb::TxnResult {
    let joined = pb::Joined { start: region.start.clone(), end: region.end.clone(), ticket: 1 };
    let joined = txn.session.as_ref().filter(|session| session.ttl_ms != 0).map(|_| joined.into());
    let results = vec![pb::OpResult::default(); txn.then.len()];
    pb::TxnResult { succeeded: true, results, joined, ..Default::default() }
}

fn refused(kind: Kind, reason: Reason) -> Fault {
    let error = Some(Box::new(pb::Error { reason: reason.into(), ..refusal(kind) }));
    let results = vec![pb::TxnResult { error, ..Default::default() }];
    Fault::Answer(pb::Response { results, ..Default::default() })
}

/// A client that has written to region 1.
async fn joined(fake: &FakeCluster, rpc: Rpc) -> Client {
    let client =
        Client::builder().rpc(rpc).timeout(PATIENCE).connect(&fake.addresses).await.unwrap();
    client.txn(Op::put("a", "")).await.unwrap();
    fake.set(|state| state.requests.clear());
    client
}

fn txns(fake: &FakeCluster) -> Vec<pb::Txn> {
    fake.read(|state| state.requests.iter().flat_map(|(_, request)| request.txns.clone()).collect())
}

fn numbers(fake: &FakeCluster) -> Vec<pb::Once> {
    txns(fake).iter().filter_map(|txn| txn.once).collect()
}

#[tokio::test]
async fn callers_share_one_session_a_region_and_their_requests() {
    let fake = FakeCluster::start().await;
    let client = Client::builder()
        .batch_ops_max(1_000)
        .timeout(PATIENCE)
        .connect(&fake.addresses)
        .await
        .unwrap();
    let ops = [Op::put("a", ""), Op::get("a"), Op::put("z", "")].into_iter().cycle().take(900);
    try_join_all(ops.clone().map(|op| client.txn(op))).await.unwrap();
    let (mut pipeline, mut ended) = (client.pipeline(), Vec::new());
    ops.for_each(|op| pipeline.txn(0, op));
    while pipeline.in_flight() > 0 {
        pipeline.wait(&mut ended).await;
    }
    assert!(ended.iter().all(|ended| matches!(ended.result, Ok(Done::Written(_)))));

    let mut used: Vec<_> =
        numbers(&fake).iter().map(|once| (once.session, once.sequence)).collect();
    used.sort_unstable();
    used.dedup();
    assert!(used.chunk_by(|a, b| a.0 == b.0).map(<[_]>::len).eq([600, 600]));
    let requests = fake.read(|state| state.requests.clone());
    assert_eq!(requests.iter().map(|(_, request)| request.txns.len()).max(), Some(256));
    for (_, pb::Request { txns, .. }) in requests {
        assert!(txns.iter().all(|txn| txn.is_read() == txns[0].is_read()));
    }
}

#[tokio::test]
async fn a_lost_write_is_repeated_under_its_number() {
    let fake = FakeCluster::start().await;
    for rpc in [Rpc::Stream, Rpc::Unary] {
        let client = joined(&fake, rpc).await;
        fake.script(
            1,
            [Fault::NoAnswer, Fault::CloseStream, Fault::Refuse(refusal(Kind::Unknown))],
        );
        assert!(matches!(client.put_if_absent("a", "").await, Ok(Done::Written(_))));
        let sent = numbers(&fake);
        assert!(sent.len() >= 4 && sent.iter().all(|once| *once == sent[0]), "{sent:?}");
    }
    let client = Client::builder().exactly_once(false).connect(&fake.addresses).await.unwrap();
    fake.script(1, [Fault::CloseStream]);
    assert_eq!(client.txn(Op::put("a", "")).await.unwrap_err().applied(), None);
}

#[tokio::test]
async fn a_busy_write_releases_its_sequence_unless_an_attempt_was_lost() {
    let fake = FakeCluster::start().await;
    let busy = || refused(Kind::Busy, Reason::None);
    for (faults, expected) in [
        ([busy(), busy()], [(2, 2), (3, 3), (4, 4)]),
        ([Fault::Refuse(refusal(Kind::Unknown)), busy()], [(2, 2); 3]),
    ] {
        let client = joined(&fake, Rpc::Stream).await;
        fake.script(1, faults);
        client.txn(Op::put("a", "")).await.unwrap();
        let sent: Vec<_> = numbers(&fake).iter().map(|once| (once.sequence, once.lowest)).collect();
        assert_eq!(sent, expected);
    }
}

#[tokio::test]
async fn an_expired_session_is_replaced_unless_an_attempt_was_lost() {
    let fake = FakeCluster::start().await;
    let client = joined(&fake, Rpc::Stream).await;
    fake.script(1, [refused(Kind::Unknown, Reason::SessionExpired)]);
    client.txn(Op::put("a", "")).await.unwrap();
    assert_ne!(numbers(&fake)[0].session, numbers(&fake)[1].session);

    for (then, kind) in [
        (refused(Kind::Refused, Reason::Overflow), "overflow"),
        (Fault::Refuse(refusal(Kind::Refused)), "unknown"),
        (Fault::Refuse(refusal(Kind::Invalid)), "unknown"),
        (refused(Kind::Unknown, Reason::SessionExpired), "unknown"),
    ] {
        fake.script(1, [Fault::CloseStream, then]);
        assert_eq!(client.add("a", 1).await.unwrap_err().kind(), kind);
    }
}

#[tokio::test]
async fn a_lost_join_has_applied_nothing() {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses).await.unwrap();
    fake.always(1, Fault::NoAnswer);
    let error = client.with_timeout(Duration::from_millis(100)).add("a", 1).await.unwrap_err();
    assert_eq!((error.applied(), numbers(&fake).len()), (Some(false), 0));
}

#[tokio::test]
async fn a_cancelled_write_releases_its_sequence() {
    let fake = FakeCluster::start().await;
    let client = joined(&fake, Rpc::Stream).await;
    fake.script(1, [Fault::NoAnswer]);
    tokio::select! {
        _ = client.txn(Op::put("a", "")) => {}
        () = until(async || !numbers(&fake).is_empty()) => {}
    }
    until(async || {
        client.txn(Op::put("a", "")).await.unwrap();
        numbers(&fake).last().is_some_and(|once| once.lowest == once.sequence)
    })
    .await;
}

#[tokio::test]
async fn an_older_store_refuses_transactions_and_takes_put_if_absent() {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses).await.unwrap();
    let records = vec![pb::Record::default()];
    fake.always(1, Fault::Answer(pb::Response { records, ..Default::default() }));
    let error = Error::from(client.add("a", 1).await.unwrap_err());
    assert!(matches!(error, Error::NotApplied { kind: Refusal::Refused, .. }), "{error}");
    assert!(error.message().contains("too old"), "{error}");
    assert!(matches!(client.put_if_absent("a", "").await, Ok(Done::Written(_))));
    assert_eq!(fake.read(|state| state.updates_seen.len()), 1);
}

#[tokio::test]
async fn a_list_that_was_applied_in_part_says_so() {
    let fake = FakeCluster::start().await;
    let client = joined(&fake, Rpc::Stream).await;
    fake.always(2, Fault::Refuse(refusal(Kind::Refused)));
    assert_eq!(client.put_list([("z", "")]).await.unwrap_err().applied(), Some(false));
    assert_eq!(client.put_list([("a", ""), ("z", "")]).await.unwrap_err().applied(), None);
}

#[tokio::test]
async fn bad_input_is_refused_before_anything_is_sent() {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses).await.unwrap();
    let gets = |count| (0..count).fold(Txn::new(), |txn, _| txn.then(Op::get("a")));
    let (second, year) = (Duration::from_secs(1), Duration::from_secs(365 * 86_400));
    // In a task, since all of these futures must be `Send`.
    let calls = tokio::spawn(async move {
        let session = client.session(year).and(client.session(second)).unwrap();
        let errors = [
            (client.txn(gets(0)).await.err(), "then: empty"),
            (session.txn(gets(1_025)).await.err(), "at most 1024"),
            (client.txn(Op::put("a", "").ephemeral()).await.err(), "session: none"),
            (client.put_if("", "", Expected::Absent).await.err(), "key: empty"),
            (client.put_list([("a", ""), ("", "")]).await.err(), "key: empty"),
            (session.txn(gets(1).time_to_live(second)).await.err(), "has another"),
            (client.multi_get([""]).await.err(), "empty"),
            (client.delete_range("b", "a").await.err(), "end: 'a'"),
            (session.join(KeyRange::new("a", "a")).await.err(), "end: 'a'"),
            (client.renew_session(1, KeyRange::new("b", "a")).await.err(), "end: 'a'"),
            (client.end_session(0, KeyRange::all()).await.err(), "id: 0"),
            (client.delete_prefix("").await.err(), "prefix: empty"),
            (client.next_sequence("a", 0).await.err(), "step: 0"),
            (client.raise_revision(KeyRange::all(), 1 << 62).await.err(), "revision: "),
            (client.put_with_ttl("a", "", Duration::ZERO).await.err(), "1 s to 365 days"),
            (client.session(second - second / 1_000).err(), "ttl: 999ms"),
            (client.session(year + second / 1_000).err(), "1 s to 365 days"),
            (client.lock("a").lease(Duration::MAX).acquire().await.err(), "1 s to 365 days"),
            (client.queue("").pop(Duration::MAX).await.err(), "name: empty"),
            (client.barrier("a", 0).wait(second).await.err(), "parties: 0"),
        ];
        (client, errors)
    });
    let (client, errors) = calls.await.unwrap();
    for (error, text) in errors {
        let Some(KvError::Call(Error::Invalid { message })) = error else {
            panic!("{text}: {error:?}")
        };
        assert!(message.contains(text), "{message}");
    }
    assert_eq!(fake.read(|state| state.requests_seen), 0);
    client.txn(gets(1_024)).await.unwrap();
}

#[tokio::test]
async fn a_silent_region_puts_sessions_in_doubt_and_delays_no_other() {
    let fake = FakeCluster::start().await;
    let client = joined(&fake, Rpc::Stream).await;
    let sessions = [(); 20].map(|()| client.session(Duration::from_secs(1)).unwrap());
    try_join_all(sessions.iter().map(|session| session.join(KeyRange::all()))).await.unwrap();
    let changed =
        async |from| tokio::time::timeout(PATIENCE, sessions[0].changed(from)).await.unwrap();

    fake.always(1, Fault::NoAnswer);
    assert_eq!(changed(SessionState::Alive).await, SessionState::InDoubt);
    fake.set(|state| state.requests.clear());
    let renews_all = |(_, request): &(u64, pb::Request)| {
        request.region == 2 && request.renew.as_ref().is_some_and(|renew| renew.tickets == [1; 20])
    };
    until(async || fake.read(|state| state.requests.iter().any(renews_all))).await;
    fake.set(|state| state.always.clear());
    assert_eq!(changed(SessionState::InDoubt).await, SessionState::Alive);

    let renewed = pb::Renewed { missing: vec![sessions[0].id()], ..Default::default() };
    fake.always(
        1,
        Fault::Answer(pb::Response { renewed: Some(renewed.into()), ..Default::default() }),
    );
    tokio::time::timeout(PATIENCE, sessions[0].expired()).await.unwrap();
    let ends_in_region_2 = |op: &pb::Op| op.kind() == pb::op::Kind::EndSession && op.key == "m";
    until(async || txns(&fake).iter().flat_map(pb::Txn::ops).any(ends_in_region_2)).await;
    assert_ne!(sessions[1].state(), SessionState::Expired);
}

#[tokio::test]
async fn a_pipeline_that_rests_holds_up_no_other_transaction() {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses).await.unwrap();
    let mut pipeline = client.pipeline();
    pipeline.txn(0, Op::put("a", ""));
    assert!(pipeline.wait(&mut Vec::new()).now_or_never().is_none());
    client.txn(Op::put("a", "")).await.unwrap();
}

#[tokio::test]
async fn the_end_of_a_session_is_repeated_until_it_is_done() {
    let fake = FakeCluster::start().await;
    let session = joined(&fake, Rpc::Stream).await.session(PATIENCE).unwrap();
    session.put("a", "").await.unwrap();
    fake.set(|state| state.requests.clear());
    fake.script(1, vec![Fault::Refuse(refusal(Kind::Refused)); 3]);
    assert!(session.end().await.is_err() && session.end().await.is_err());
    drop(session);
    until(async || txns(&fake).len() >= 4).await;
}

#[tokio::test]
async fn a_lock_joins_only_its_key_and_is_renewed_at_a_suspect_leader() {
    let fake = FakeCluster::start().await;
    let client = joined(&fake, Rpc::Unary).await;
    let guard = client.lock("a").lease(PATIENCE).acquire().await.unwrap();
    let join = txns(&fake)[0].session.clone().unwrap();
    assert_eq!(KeyRange::new(join.start, join.end), KeyRange::key("a#lock"));
    fake.set(|state| state.not_serving = Some((1, 0)));
    fake.script(1, [Fault::CloseStream]);
    client.put("a", "").await.unwrap_err();
    guard.session().renew().await.unwrap();
}

#[tokio::test]
async fn a_lock_waiter_outlasts_an_outage() {
    let fake = FakeCluster::start().await;
    let lock = joined(&fake, Rpc::Stream).await.with_timeout(Duration::from_millis(300)).lock("a");
    fake.set_leader(1, 0);
    lock.acquire_within(Duration::ZERO).await.unwrap_err();
    let (acquired, ()) = tokio::join!(lock.acquire_within(PATIENCE), async {
        let attempts = || txns(&fake).chunk_by(|a, b| a.session == b.session).count();
        until(async || attempts() >= 3).await;
        fake.set_leader(1, 1);
    });
    assert!(acquired.is_ok(), "{acquired:?}");
}
