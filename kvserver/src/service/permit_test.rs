//! Unary and streamed requests hold the same permits, which belong to their node.

use super::*;
use futures::FutureExt;

impl Fixture {
    fn used(&self) -> usize {
        self.machine.resources().budget.used()
    }

    /// Each limit that has refused something, with its count.
    fn refusals(&self) -> String {
        let registry = prometheus::Registry::new();
        self.machine.resources().budget.register(&registry).unwrap();
        let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        let counts = text.lines().filter_map(|it| it.strip_prefix("flotilla_server_busy_total"));
        counts.filter(|count| !count.ends_with(" 0")).collect()
    }
}

#[tokio::test]
async fn a_request_holds_the_same_permit_on_both_ways_until_its_caller_has_left() {
    let (fixture, large) = (Fixture::start(), put(1, 1, &[("a", &"v".repeat(100_000))]));
    let kv = fixture.service();
    kv.core.pause.begin(1);
    let mut unary = kv.call(Request::new(large.clone()));
    assert!((&mut unary).now_or_never().is_none());
    let one = fixture.used();
    assert!(one > 90_000, "{one}");

    let frames = futures::stream::iter([Ok(pb::RequestFrame { requests: vec![large] })]);
    let call = kv.begin(&Default::default(), &Default::default()).unwrap();
    let mut stream = kv.serve_frames(call, frames);
    assert!(stream.next().now_or_never().is_none());
    assert_eq!(fixture.used(), 2 * one);

    drop((unary, stream));
    kv.core.pause.end(1, pause::End::Requested);
    let until = Instant::now() + Duration::from_secs(60);
    while fixture.used() > 0 {
        assert!(Instant::now() < until, "{} bytes remain", fixture.used());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn each_node_names_the_limit_behind_its_own_refusals() {
    let default = Limits::default();
    let cases = [
        ("limits.requests_max", Limits { requests_max: 1, ..default }, 1 << 30),
        ("memory_budget", default, 2 << 20),
        ("limits.bytes_max", Limits { bytes_max: 1, ..default }, 1 << 30),
    ];
    let nodes = cases.map(|(limit, limits, budget)| {
        let fixture = Fixture::start();
        fixture.machine.resources().budget.set_limit(budget);
        (limit, fixture.connect(limits), fixture)
    });
    for (limit, mut link, fixture) in nodes {
        link.send((1..=3).map(|id| put(id, 1, &[("a", &"v".repeat(1 << 20))])).collect());
        let kinds: Vec<_> = link.receive(3).await.values().map(kind).collect();
        assert_eq!(kinds, [Kind::Unspecified, Kind::Busy, Kind::Busy], "{limit}");
        assert_eq!((fixture.refusals(), fixture.used()), (format!("{{limit=\"{limit}\"}} 2"), 0));
    }
}

#[tokio::test]
async fn a_limit_of_the_raft_groups_has_the_name_of_its_setting() {
    let fixture = Fixture::start();
    let (kv, value) = (fixture.service(), "v".repeat(1 << 20));
    let command = Bytes::from(value);
    let (requests, outcomes): (Vec<_>, Vec<_>) = (0..65)
        .map(|_| {
            let ((reply, outcome), command) =
                (flotilla_raftstore::Reply::pending(), command.clone());
            (
                flotilla_raftstore::Request::Propose {
                    group: GroupId(77),
                    command,
                    takes_away: false,
                    reply,
                },
                outcome,
            )
        })
        .unzip();
    fixture.store.submit(requests);
    for outcome in outcomes {
        kv.core.raft_error(77, &outcome.await.unwrap_err());
    }
    assert_eq!(fixture.refusals(), "{limit=\"raft.proposal_bytes_max\"} 1");
}
