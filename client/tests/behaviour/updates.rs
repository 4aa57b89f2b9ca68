//! Updates: what is sent for each, and what the caller makes of the answers.

use flotilla_client::pb::error::Kind;
use flotilla_client::pb::update;
use flotilla_client::{Client, Done, Error, Got, Refusal, Rpc, Written, pb};

use crate::server::{FakeCluster, Fault, refusal};

/// The answer to an update at `revision`: it has found this value of revision 5, or nothing.
fn answer(revision: u64, found: Option<&'static str>) -> Fault {
    let record = match found {
        Some(value) => {
            pb::Record { found: true, value: value.into(), mod_revision: 5, ..Default::default() }
        }
        None => pb::Record { mod_revision: revision, ..Default::default() },
    };
    Fault::Answer(pb::Response { revision, records: vec![record], ..Default::default() })
}

#[tokio::test]
async fn a_put_if_absent_is_applied_or_tells_what_is_there() {
    let fake = FakeCluster::start().await;
    for rpc in [Rpc::Stream, Rpc::Unary] {
        let client =
            Client::builder().rpc(rpc).exactly_once(false).connect(&fake.addresses).await.unwrap();
        fake.script(1, [answer(8, None), answer(9, Some("first"))]);
        let written = client.put_if_absent("a", "1").await.unwrap();
        assert_eq!(written, Done::Written(Written { region: 1, revision: 8 }));
        let value = Some("first".into());
        let found = Done::Got(Got { value, mod_revision: 5, region: 1, revision: 9 });
        assert_eq!(client.put_if_absent("a", "1").await.unwrap(), found);

        let kind = update::Kind::PutIfAbsent.into();
        let update = pb::Update { kind, key: "a".into(), value: "1".into() };
        let sent = fake.read(|state| state.updates_seen.clone());
        assert!(sent.len() >= 2 && sent.iter().all(|sent| *sent == update), "{sent:?}");
        fake.script(1, [answer(9, Some("first"))]);
        let (mut pipeline, mut ended) = (client.pipeline(), Vec::new());
        pipeline.update(7, update);
        pipeline.wait(&mut ended).await;
        assert_eq!((ended[0].tag, &ended[0].result), (7, &Ok(found)));
    }
}

#[tokio::test]
async fn a_store_that_knows_no_updates_has_not_applied_them() {
    let fake = FakeCluster::start().await;
    let client = Client::connect(&fake.addresses).await.unwrap();
    let message = "writes[0].key: empty, at least 1 byte".to_owned();
    let refused = Fault::Refuse(pb::Error { message, ..refusal(Kind::Invalid) });
    // An answer without a record tells nothing.
    fake.script(1, [refused, Fault::Answer(pb::Response::default())]);
    let (mut pipeline, mut ended) = (client.pipeline(), Vec::new());
    for _ in 0..2 {
        pipeline.update(1, pb::Update { key: "a".into(), ..Default::default() });
        pipeline.wait(&mut ended).await;
    }
    let errors: Vec<Error> = ended.into_iter().map(|ended| ended.result.unwrap_err()).collect();
    assert!(matches!(errors[0], Error::NotApplied { kind: Refusal::Refused, .. }), "{errors:?}");
    assert!(errors[0].message().contains("too old"), "{errors:?}");
    assert!(matches!(errors[1], Error::Unknown { .. }), "{errors:?}");
}
