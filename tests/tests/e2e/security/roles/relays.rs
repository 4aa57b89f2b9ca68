//! A call that a placement member relays has the rights and the quotas of its caller.

use super::{Site, WAIT_MAX};
use flotilla_client::auth::AuthMode;
use flotilla_client::mq::{ErrorKind, MqClient, pb::PutTopicRequest};
use flotilla_client::watch::Keys;
use flotilla_client::{Client, pb};
use flotilla_harness::wait;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relayed_call_has_only_the_rights_of_its_caller() {
    let site = Site::start().await;
    let token = site.add_user("app", "read:app/ write:app/").await;
    site.set_mode(AuthMode::On).await;
    // Both claims count only on the connection of a node, such as that of the relay.
    let builder = Client::builder().forward(true).on_behalf_of("root").internal();
    let builder = builder.credentials(site.with_token(&token)).timeout(WAIT_MAX);
    let client = builder.connect(&[site.member(0)]).await.unwrap();
    client.put("app/a", "1").await.unwrap();
    assert!(client.put("other", "1").await.unwrap_err().is_denied());
    assert!(client.watch(Keys::all()).await.err().unwrap().is_denied());
    let topic = PutTopicRequest { cluster: "c".into(), name: "t".into(), ..Default::default() };
    let refused = MqClient::of(client.clone()).await.unwrap().put_topic(topic).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Denied);
    let cache = client.cache(Keys::prefix("app/")).await.unwrap();

    let auth = site.root.auth();
    let quotas = pb::Quotas { requests_per_second: 1, ..Default::default() };
    auth.set_quotas("app", quotas).await.unwrap();
    let quick = client.with_timeout(Duration::from_millis(300));
    let is_limited = async || quick.get("app/a").await.is_err_and(|error| error.kind() == "busy");
    wait::until_async(WAIT_MAX, is_limited).await.unwrap();
    auth.set_quotas("app", pb::Quotas::default()).await.unwrap();

    // The store knows only the user, so the relay must end the open streams.
    let user = auth.user("app").await.unwrap().unwrap();
    auth.remove_token("app", &user.tokens[0].id).await.unwrap();
    assert!(client.get("app/a").await.unwrap_err().is_denied());
    wait::until(WAIT_MAX, || cache.get("app/a").is_err_and(|error| error.is_denied())).unwrap();
}
