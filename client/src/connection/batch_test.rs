use bytes::Bytes;
use prost::Message;
use tokio::sync::oneshot;

use super::*;
use crate::operation::{Outcome, ReplyTo};
use crate::stamp::Basis;

fn job(operation: Operation, region: u64) -> (Job, oneshot::Receiver<Outcome>) {
    let (answer, outcome) = oneshot::channel();
    let expires = Instant::now() + std::time::Duration::from_secs(5);
    let epoch = pb::Epoch { version: 1, members: 1 };
    (
        Job {
            operation,
            region,
            epoch,
            basis: None,
            expires,
            deadline: expires,
            reply_to: ReplyTo::Call(answer),
        },
        outcome,
    )
}

fn put(key: &'static str, value: &'static str) -> Operation {
    Operation::Put { key: Bytes::from(key), value: Bytes::from(value) }
}

fn get(key: &'static str) -> Operation {
    Operation::Get { key: Bytes::from(key), consistency: Consistency::default() }
}

/// Queues the operations and keeps the receivers.
fn queue(
    operations: impl IntoIterator<Item = (Operation, u64)>,
) -> (VecDeque<Job>, Vec<oneshot::Receiver<Outcome>>) {
    operations.into_iter().map(|(operation, region)| job(operation, region)).unzip()
}

#[test]
fn writes_and_gets_of_a_region_share_a_request_each() {
    let (mut jobs, _outcomes) = queue([
        (put("a", "1"), 1),
        (get("b"), 1),
        (put("m", "2"), 2),
        (Operation::Delete { key: Bytes::from("c") }, 1),
        (get("d"), 1),
        (put("e", ""), 1),
    ]);
    let mut inflight = InflightRequests::new(100);
    let frame = inflight.pack_decoded(&mut jobs).unwrap();
    assert!(jobs.is_empty());
    assert_eq!(frame.requests.len(), 3);
    let batch = pb::WriteBatch::decode(frame.requests[0].writes.clone()).unwrap();
    let write = |key: &'static str, value: Option<&'static str>| pb::Write {
        key: Bytes::from(key),
        value: value.map(Bytes::from),
        update: None,
    };
    let expected = vec![write("a", Some("1")), write("c", None), write("e", Some(""))];
    assert_eq!(batch.writes, expected);
    assert_eq!(batch.encode_to_vec(), frame.requests[0].writes, "the same bytes as prost's");
    let gets = frame.requests[1].gets.as_ref().unwrap();
    assert_eq!(gets.keys, vec![Bytes::from("b"), Bytes::from("d")]);
    assert_eq!((frame.requests[2].region, frame.requests[0].region), (2, 1));
}

#[test]
fn keys_and_values_of_any_length_are_encoded_as_the_generated_code_reads_them() {
    let lengths = [1, 100, 121, 122, 123, 124, 127, 128, 4_096];
    for (key, value) in
        lengths.into_iter().flat_map(|key| lengths.map(|value| (key, 4 * value - 4)))
    {
        let (key, value) = (Bytes::from(vec![1; key]), Bytes::from(vec![2; value]));
        let put = Operation::Put { key: key.clone(), value: value.clone() };
        let get = Operation::Get { key: key.clone(), consistency: Consistency::Lease };
        let (mut jobs, _outcomes) = queue([(put, 300), (get, 300)]);
        let flags = RequestFlags { forward: true, restore: true };
        let (mut chunk, mut body) = (Vec::new(), UnaryBody::new(usize::MAX));
        InflightRequests::new(100).pack(&mut jobs, flags, &mut chunk);
        body.push(chunk.into()).unwrap();

        let epoch = Some(pb::Epoch { version: 1, members: 1 });
        let common =
            pb::Request { region: 300, epoch, forward: true, restore: true, ..Default::default() };
        let write = pb::Write { key: key.clone(), value: Some(value), update: None };
        let writes = pb::WriteBatch { writes: vec![write] }.encode_to_vec().into();
        let (gets, consistency) =
            (Some(pb::Gets { keys: vec![key] }), pb::request::Consistency::Lease.into());
        let requests = vec![
            pb::Request { id: 1, writes, ..common.clone() },
            pb::Request { id: 2, gets, consistency, ..common },
        ];
        assert_eq!(body.decode::<pb::RequestFrame>().unwrap(), pb::RequestFrame { requests });
    }
}

/// Otherwise the refusal of one would be that of its neighbours.
#[test]
fn each_update_has_a_request_of_its_own() {
    let update = pb::Update { kind: 1, key: Bytes::from("b"), value: Bytes::from("2") };
    let operation = || Operation::Update(Box::new(update.clone()));
    let (mut jobs, _outcomes) =
        queue([(put("a", "1"), 1), (operation(), 1), (put("c", "3"), 1), (operation(), 1)]);
    let frame = InflightRequests::new(100).pack_decoded(&mut jobs).unwrap();
    let writes = |request: &pb::Request| pb::WriteBatch::decode(request.writes.clone()).unwrap();
    let batches: Vec<_> = frame.requests.iter().map(|request| writes(request).writes).collect();
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1]);
    let sent = pb::Write { update: Some(update.clone()), ..Default::default() };
    assert_eq!(batches[1], [sent]);
}

#[test]
fn small_batches_wait_only_while_requests_are_in_flight() {
    let mut inflight = InflightRequests::new(100);
    assert!(!inflight.should_wait_for_more(1), "nothing is in flight");
    let (mut jobs, mut outcomes) = queue((0..40).map(|i| (put("k", "v"), 1 + i % 2)));
    let frame = inflight.pack_decoded(&mut jobs).unwrap();
    assert!(inflight.should_wait_for_more(19) && !inflight.should_wait_for_more(20));
    let (mut jobs, _more) = queue((0..90).map(|_| (put("k", "v"), 3)));
    inflight.pack_decoded(&mut jobs).unwrap();
    assert!(
        inflight.should_wait_for_more(64) && !inflight.should_wait_for_more(65),
        "130 are in flight"
    );
    assert!(!inflight.should_wait_for_more(100), "a full frame goes at once");

    // Answered, given up and lost ones are in flight no longer.
    let id = frame.requests[0].id;
    inflight.answer(pb::Response { id, revision: 20, ..Default::default() });
    assert!(inflight.should_wait_for_more(54) && !inflight.should_wait_for_more(55));
    outcomes.clear();
    inflight.expire(Instant::now() + std::time::Duration::from_secs(9));
    assert!(inflight.is_empty() && !inflight.should_wait_for_more(1));
    let (mut jobs, _last) = queue([(put("k", "v"), 1), (put("k", "v"), 1), (put("k", "v"), 1)]);
    inflight.pack_decoded(&mut jobs).unwrap();
    assert!(inflight.should_wait_for_more(1));
    inflight.mark_all_lost(&"the stream broke".into());
    assert!(!inflight.should_wait_for_more(1));
}

#[test]
fn a_frame_holds_at_most_the_allowed_operations() {
    let (mut jobs, _outcomes) = queue((0..250).map(|i| (put("k", "v"), 1 + i % 3)));
    let mut inflight = InflightRequests::new(100);
    let count = |frame: pb::RequestFrame| -> usize {
        let writes = |request: &pb::Request| pb::WriteBatch::decode(request.writes.clone());
        frame.requests.iter().map(|request| writes(request).unwrap().writes.len()).sum()
    };
    assert_eq!(count(inflight.pack_decoded(&mut jobs).unwrap()), 100);
    assert_eq!(count(inflight.pack_decoded(&mut jobs).unwrap()), 100);
    assert_eq!(count(inflight.pack_decoded(&mut jobs).unwrap()), 50);
    assert!(inflight.pack_decoded(&mut jobs).is_none());
}

#[test]
fn a_frame_is_closed_at_one_mebibyte_but_takes_one_large_value() {
    let large = Bytes::from(vec![7; 1 << 20]);
    let operation = || Operation::Put { key: Bytes::from("k"), value: large.clone() };
    let (mut jobs, _outcomes) = queue([(put("a", "b"), 1), (operation(), 1), (operation(), 1)]);
    let mut inflight = InflightRequests::new(100);
    inflight.pack_decoded(&mut jobs).unwrap();
    assert_eq!(jobs.len(), 2);
    inflight.pack_decoded(&mut jobs).unwrap();
    assert_eq!(jobs.len(), 1);
}

#[test]
fn large_values_go_in_several_requests_and_keep_their_order() {
    let sized = |bytes| (Operation::Put { key: "k".into(), value: vec![7; bytes].into() }, 1);
    let (mut jobs, _outcomes) = queue([30_000, 30_000, 60_000, 1, 200_000, 2].map(sized));
    let frame = InflightRequests::new(100).pack_decoded(&mut jobs).unwrap();
    let sizes = |request: &pb::Request| -> Vec<usize> {
        let batch = pb::WriteBatch::decode(request.writes.clone()).unwrap();
        batch.writes.iter().map(|write| write.value.as_ref().unwrap().len()).collect()
    };
    let requests: Vec<_> = frame.requests.iter().map(sizes).collect();
    assert_eq!(requests, [vec![30_000, 30_000], vec![60_000, 1], vec![200_000], vec![2]]);
}

#[tokio::test]
async fn each_write_of_a_batch_gets_its_own_revision() {
    let (mut jobs, outcomes) = queue([(put("a", "1"), 7), (put("b", "2"), 7), (put("c", "3"), 7)]);
    let mut inflight = InflightRequests::new(100);
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    inflight.answer(pb::Response { id, revision: 42, ..Default::default() });
    let mut revisions = Vec::new();
    for outcome in outcomes {
        match outcome.await.unwrap() {
            Outcome::Done(OpResponse::Written { region: 7, revision }) => revisions.push(revision),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(revisions, [40, 41, 42]);
    assert!(inflight.is_empty());
}

#[tokio::test]
async fn missing_records_fail_the_gets_instead_of_shifting_them() {
    let (mut jobs, outcomes) = queue([(get("a"), 1), (get("b"), 1)]);
    let mut inflight = InflightRequests::new(100);
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    let records = vec![pb::Record::default()];
    inflight.answer(pb::Response { id, records, ..Default::default() });
    for outcome in outcomes {
        assert!(matches!(outcome.await.unwrap(), Outcome::Lost(..)));
    }
}

#[tokio::test]
async fn gets_beyond_the_size_of_a_response_are_retried() {
    let (mut jobs, mut outcomes) = queue([(get("a"), 1), (get("b"), 1)]);
    let mut inflight = InflightRequests::new(100);
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    let records = vec![pb::Record::default()];
    inflight.answer(pb::Response { id, records, more: true, ..Default::default() });
    let second = outcomes.pop().unwrap().await.unwrap();
    assert!(matches!(second, Outcome::Refused(_, error) if error.kind() == pb::error::Kind::Busy));
    let first = outcomes.pop().unwrap().await.unwrap();
    assert!(matches!(first, Outcome::Done(OpResponse::Got { .. })));
}

#[tokio::test]
async fn expired_jobs_are_dropped_without_shifting_late_answers() {
    let (mut early, early_outcome) = job(get("a"), 1);
    early.expires = Instant::now();
    let (late, late_outcome) = job(get("b"), 1);
    let mut jobs = VecDeque::from([early, late]);
    let mut inflight = InflightRequests::new(100);
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    inflight.expire(Instant::now());
    assert!(matches!(early_outcome.await.unwrap(), Outcome::Lost(..)));
    let record = |value: &'static str| pb::Record {
        found: true,
        value: Bytes::from(value),
        ..Default::default()
    };
    let records = vec![record("of a"), record("of b")];
    inflight.answer(pb::Response { id, records, ..Default::default() });
    match late_outcome.await.unwrap() {
        Outcome::Done(OpResponse::Got { record, .. }) => assert_eq!(record.value, "of b"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn operations_of_dropped_futures_are_not_sent() {
    let (mut jobs, outcomes) = queue([(put("a", "1"), 1)]);
    drop(outcomes);
    let mut inflight = InflightRequests::new(100);
    assert!(inflight.pack_decoded(&mut jobs).is_none());
    assert!(inflight.is_empty());
}

#[test]
fn no_frame_waits_for_the_responses_of_a_slow_region() {
    let (mut jobs, _outcomes) = queue((0..10).map(|_| (put("a", "1"), 1)));
    let mut inflight = InflightRequests::new(100);
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    inflight.expire(Instant::now());
    assert!(inflight.should_wait_for_more(1));
    inflight.expire(Instant::now() + OVERDUE_AFTER);
    assert!(!inflight.should_wait_for_more(1));
    inflight.answer(pb::Response { id, ..Default::default() });
    assert!(!inflight.should_wait_for_more(1));
}

#[test]
fn the_operations_of_a_denied_request_are_sent_again_one_by_one() {
    let (mut jobs, mut outcomes) = queue([(put("mine", "1"), 1), (put("other", "2"), 1)]);
    let mut inflight = InflightRequests::new(100);
    let denial = |id| pb::Response {
        id,
        error: Some(crate::denied_error("no".to_owned())),
        ..Default::default()
    };
    let id = inflight.pack_decoded(&mut jobs).unwrap().requests[0].id;
    let (mut jobs, _later) = queue([(put("a", "3"), 1), (put("b", "4"), 1)]);
    inflight.answer(denial(id));
    inflight.requeue_denied(&mut jobs);
    let single = inflight.pack_decoded(&mut jobs).unwrap().requests;
    assert_eq!((single.len(), jobs.len()), (2, 2));
    assert_eq!(
        inflight.pack_decoded(&mut jobs).unwrap().requests.len(),
        1,
        "later jobs are batched"
    );
    inflight.answer(pb::Response { id: single[0].id, ..Default::default() });
    inflight.answer(denial(single[1].id));
    assert!(matches!(outcomes[0].try_recv(), Ok(Outcome::Done(_))));
    assert!(matches!(outcomes[1].try_recv(), Ok(Outcome::Refused(..))));
}

#[tokio::test]
async fn one_request_settles_a_lost_batch_and_each_write_gets_its_revision() {
    let basis = Arc::new(Basis::default());
    basis.learn(
        &pb::Response { revision: 7, fences: Some(2), ..Default::default() },
        Instant::now(),
    );
    let (mut jobs, outcomes) = queue([(put("a", "1"), 1), (put("b", "2"), 1)]);
    jobs.iter_mut().for_each(|job| job.basis = Some(basis.clone()));
    let mut inflight = InflightRequests::new(100);
    let stamp = inflight.pack_decoded(&mut jobs).unwrap().requests[0].stamp.unwrap();
    inflight.abandon_stamped();
    let settling = outcomes.into_iter().map(|mut outcome| match outcome.try_recv() {
        Ok(Outcome::Lost(operation, _)) => (operation, 9),
        other => panic!("{other:?}"),
    });
    let (mut jobs, outcomes) = queue(settling);
    let [request] = &inflight.pack_decoded(&mut jobs).unwrap().requests[..] else {
        panic!("not one")
    };
    let asked = pb::Settle { key: "a".into(), stamp: Some(stamp), region: 1, version: 1, after: 7 };
    assert_eq!((request.settle.as_deref(), stamp.fences), (Some(&asked), 2));
    inflight.answer(pb::Response { id: request.id, settled: Some(12), ..Default::default() });
    for (outcome, expected) in outcomes.into_iter().zip([11, 12]) {
        let Ok(Outcome::Done(OpResponse::Written { region, revision })) = outcome.await else {
            panic!("not written")
        };
        assert_eq!((region, revision), (1, expected));
    }
}
