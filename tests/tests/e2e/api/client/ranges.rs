//! A delete of a range takes only what its caller meant.

use super::{SECOND, Stage};
use flotilla_client::pb::kv_client::KvClient;
use flotilla_client::{Client, Keep, KeyRange, KvError, KvResult, Op, Txn, pb};

/// More than one page of a delete.
const RECORDS: u64 = 1_100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_delete_is_refused_before_it_deletes_anything() {
    let stage = Stage::with_one_region().await;
    let client = &stage.client;
    for border in ["/b", "/mq/b"] {
        stage.split(border).await;
    }
    let fill = async || client.put_list((0..RECORDS).map(|n| (format!("/a/{n}"), ""))).await;
    fill().await.unwrap();
    client.put_list([("/c#lock", "1"), ("/c#seq", "text")]).await.unwrap();
    assert_eq!(client.delete_prefix("/").await, Ok(RECORDS + 2), "nothing is protected");

    fill().await.unwrap();
    all_keys_need_their_word(&stage).await;
    client.put("/mq/c", "").await.unwrap();
    assert_eq!(refused(client.delete_prefix("/").await), "/mq/c");
    assert_eq!(refused(client.delete_range("/", "/mq0").await), "/mq/c", "its end is inside");
    let unchecked_page = Op::delete("/").prefix().limit(1_000);
    assert_eq!(refused(client.txn(unchecked_page).await), "/flotilla-auth/", "as version 0.5 does");

    let guard = client.lock("/y").lease(3600 * SECOND).acquire().await.unwrap();
    client.next_sequence("/z", 5).await.unwrap();
    let delete = async |keep| client.delete_range_keeping(KeyRange::prefix("/"), keep).await;
    let keep = Keep::default().services(true);
    assert_eq!(refused(delete(keep).await), "/y#lock");
    assert_eq!(refused(delete(keep.locks(true)).await), "/z#seq");
    assert_eq!(count(client).await, RECORDS + 3);

    let fenced = Txn::new().when(guard.fence()).then(Op::put("/y/state", "done"));
    assert_eq!(
        refused(client.txn(fenced.clone().then(Op::delete("/y").prefix())).await),
        "/y#lock"
    );
    assert!(!client.contains("/y/state").await.unwrap());
    let keeping = fenced.then(Op::delete("/y").prefix().keeping(keep.locks(true)));
    assert_eq!(client.txn(keeping).await.unwrap().results[1].deleted, 1);

    assert_eq!(delete(keep.locks(true).sequences(true)).await.unwrap().records, RECORDS);
    assert_eq!(client.delete_prefix("/mq/").await, Ok(1), "it is inside the service");
    let all = client.delete_all(Keep::nothing()).await.unwrap();
    assert_eq!((all.records, all.locks, all.sequences), (2, 1, 1));
}

async fn all_keys_need_their_word(stage: &Stage) {
    let (client, everything) = (&stage.client, Op::delete("").prefix().limit(1));
    assert_eq!(client.delete_range("", "").await.unwrap_err().kind(), "invalid");
    assert_eq!(client.txn(everything.clone()).await.unwrap_err().kind(), "invalid");
    // The store refuses it too.
    let (pb::Region { region, epoch, .. }, leader) = stage.locate("/a").await;
    let address = format!("http://{}", stage.cluster.store_address(leader));
    let txns = vec![Txn::from(everything).into()];
    let request = pb::Request { region, epoch, txns, ..Default::default() };
    let response = KvClient::connect(address).await.unwrap().call(request).await.unwrap();
    let error = response.into_inner().error.unwrap();
    assert!(
        error.kind() == pb::error::Kind::Invalid && error.message.contains("--all"),
        "{error:?}"
    );
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: KvResult<T>) -> bytes::Bytes {
    match result {
        Err(KvError::Protected { key, .. }) => key,
        other => panic!("{other:?}"),
    }
}

async fn count(client: &Client) -> u64 {
    client.scan("/", "0", 2 * RECORDS as usize).await.unwrap().len() as u64
}
