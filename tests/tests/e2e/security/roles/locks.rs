//! A holder that may no longer watch its lock gives it up.

use super::{Site, WAIT_MAX};
use flotilla_client::Client;
use flotilla_client::auth::AuthMode;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_that_loses_its_grant_is_told_and_frees_the_lock() {
    let site = Site::start().await;
    let token = site.add_user("app", "read:app/ write:app/").await;
    site.set_mode(AuthMode::On).await;
    let builder = Client::builder().credentials(site.with_token(&token)).timeout(WAIT_MAX);
    let client = builder.connect(&[site.member(0)]).await.unwrap();
    let guard = client.lock("app/x").try_acquire().await.unwrap();

    let grants = ["read:app/", "write:app/"].map(|grant| grant.parse().unwrap());
    site.root.auth().revoke("app", &grants).await.unwrap();
    timeout(WAIT_MAX, guard.lost()).await.unwrap();
    let next = site.root.lock("app/x").acquire_within(WAIT_MAX).await.unwrap();
    assert!(next.token() > guard.token());
}
