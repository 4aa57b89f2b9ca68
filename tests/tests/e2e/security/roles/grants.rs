//! The grants that are narrower than `admin`, tokens that expire, and mistyped patterns.

use super::super::doors::cluster::{open, read_to_end};
use super::{Person, Site, WAIT_MAX, page};
use flotilla_client::auth::AuthMode;
use flotilla_client::mq::{ErrorKind, MqClient, key_file, pb};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::write_file;
use flotilla_harness::wait;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_job_works_with_its_own_grant_and_can_do_no_more() {
    let site = Site::start().await;
    let (backup, deploy, standby, prod, staging) = tokio::join!(
        Person::add(&site, "backup", "backup"),
        Person::add(&site, "deploy", "mq-admin:prod mq-users:prod key-groups:app/"),
        Person::add(&site, "standby", "standby:prod"),
        site.add_user("prod", "mq-broker:prod read:app/"),
        site.add_user("staging", "wide:mq-broker:staging"),
    );
    site.set_mode(AuthMode::On).await;
    let root = Person::certified(&site, "users/root");
    let (confined, wide) =
        (Person::with_token(&site, "prod", &prod), Person::with_token(&site, "staging", &staging));
    let take = format!("backup {}", site.cluster.dir().join("taken").display());
    let position = format!("watch a --token-file {}", site.cluster.dir().join("prod").display());
    assert!(!root.gets(&position, 2, "a user's secret").err.contains(&prod[..20]));
    for (person, line, code, text) in [
        (&backup, &*take, 0, ""),
        (&backup, "dump", 0, "started"),
        (&backup, "put a 1", 3, "write:a"),
        (&backup, "delete /mq/a", 3, "grant admin"),
        (&deploy, "mq topic put orders --queues 2 --cluster prod", 0, ""),
        (&deploy, "mq topic put orders --queues 2 --cluster test", 3, ":test"),
        (&deploy, "mq user list --tenant prod", 0, ""),
        (&deploy, "mq user list --tenant test", 3, "mq-users:test"),
        (&deploy, "mq user delete a --tenant test", 3, "mq-users:test"),
        (&deploy, "key-groups add other/", 3, "key-groups:other/"),
        (&root, "auth grant deploy monitor mq-read:prod*", 0, "no wildcard"),
        (&deploy, "key-groups add app/jobs/* --no-wait", 0, "no wildcard"),
        (&deploy, "region split --at app/x", 3, "grant admin"),
        (&standby, "scan --prefix /mq/test/", 3, "grant admin"),
        (&standby, "put /mq/prod/a 1", 3, "grant admin"),
        (&standby, "put /mq-standby/role/prod2 1", 3, "grant admin"),
        (&root, "mq log create prod/orders", 0, ""),
        (&confined, "mq log append prod/orders one", 0, ""),
        (&confined, "mq log get staging/orders 0", 3, "mq-read:staging"),
        (&confined, "mq check a Topic:t Sub --tenant staging", 3, "mq-tenant:staging"),
        (&wide, "mq log get prod/orders 0", 0, "one"),
        (&root, "auth grant deploy read:/mq/prod/", 0, "allows nothing"),
        (&root, "mq rule put a Topic:b,Topic:c Sub --deny", 2, "no list"),
    ] {
        person.gets(line, code, text);
    }
    a_wide_grant_is_listed_and_narrowed(&root, &backup, &wide);
    a_restore_needs_the_grant_of_its_queue_cluster(&site, &root, &deploy, &confined);
    a_name_outlasts_its_broker(&site, &prod, &staging).await;
    a_token_expires(&site, &root).await;
    a_standby_takes_over(&site).await;
}

fn a_wide_grant_is_listed_and_narrowed(root: &Person, monitor: &Person, staging: &Person) {
    let [grant, revoke] = [
        "auth grant staging mq-broker:staging mq-tenant:default",
        "auth revoke staging wide:mq-broker:staging",
    ];
    let doctor = || monitor.run_within("60s", "doctor").out;
    let before = doctor();
    assert!(before.contains(&format!("`kv {grant} && kv {revoke}`")), "{before}");
    for (person, line, code, text) in [
        (root, grant, 0, "wide:mq-broker:staging"),
        (root, revoke, 0, "mq-tenant:default"),
        (staging, "mq log get prod/orders 0", 3, "mq-read:prod"),
        (staging, "mq check a Topic:t Sub --tenant prod", 3, "mq-tenant:prod"),
        (staging, "mq check a Topic:t Sub", 3, "denied: unknown user"),
        (staging, "mq meter status", 3, "mq-metering"),
        (root, "auth grant staging read:", 2, "write read:* for all keys"),
        (root, r"auth grant staging read:C:\new", 2, "--escapes"),
        (root, "auth grant staging read:* mq-metering", 0, "read:*"),
        (staging, "mq meter status", 0, ""),
        (staging, "get any", 1, ""),
        (root, "auth revoke staging read:", 0, ""),
        (staging, "get any", 3, "read:any"),
    ] {
        person.gets(line, code, text);
    }
    assert!(!doctor().contains("user staging has the grant"));
}

fn a_restore_needs_the_grant_of_its_queue_cluster(
    site: &Site,
    root: &Person,
    deploy: &Person,
    broker: &Person,
) {
    let dir = site.cluster.dir().join("undo").display().to_string();
    for (person, line, code, text) in [
        (root, "mq offset commit billing orders 0=5 --cluster prod", 0, ""),
        (root, "mq offset commit billing orders 0=5 --cluster test", 0, ""),
        (root, "put /mq/prod/user/ada/default {}", 0, ""),
        (root, "backup DIR", 0, ""),
        (root, "delete --prefix /mq/prod/", 0, ""),
        (broker, "restore DIR --cluster prod", 3, "mq-admin"),
        (deploy, "restore DIR --cluster test", 3, "mq-admin:test"),
        (deploy, "restore DIR --cluster prod --actor other", 0, "restored 2 records"),
        (deploy, "mq audit --cluster prod --by deploy", 0, "restore"),
        (root, "get /mq/prod/user/ada/default", 1, ""),
    ] {
        person.gets(&line.replace("DIR", &dir), code, text);
    }
}

async fn a_name_outlasts_its_broker(site: &Site, prod: &str, staging: &str) {
    let client = |index, token: &str| {
        MqClient::at_with(&[site.store(index)], None, site.with_token(token))
            .unwrap()
            .with_timeout(WAIT_MAX)
    };
    let (prod, staging) = (client(0, prod), client(1, staging));
    let (name, address) = ("broker-a".to_owned(), "127.0.0.1:1".to_owned());
    let of = |cluster: &str| {
        let (cluster, name, address) = (cluster.to_owned(), name.clone(), address.clone());
        let broker = Some(pb::RegisteredBroker { cluster, name, address, ..Default::default() });
        pb::RegisterBrokerRequest { broker, ..Default::default() }
    };
    let is_recorded = async || {
        prod.register_broker(of("prod")).await.unwrap();
        site.root.get("/mq-owner/broker-a").await.unwrap().found()
    };
    wait::until_async(WAIT_MAX, is_recorded).await.unwrap();
    let leave = pb::UnregisterBrokerRequest { name: name.clone(), address: address.clone() };
    prod.unregister_broker(leave).await.unwrap();
    assert_eq!(staging.register_broker(of("staging")).await.unwrap_err().kind, ErrorKind::Denied);
    prod.register_broker(of("prod")).await.unwrap();
}

/// The expiry also ends an open watch.
async fn a_token_expires(site: &Site, root: &Person) {
    let create = |line: &str| site.with_token(root.gets(line, 0, "flotilla_").out.trim());
    let brief = create("auth token create prod --valid-for 4s");
    let watch =
        open(&site.channel(&site.store(0), &brief), "/v1/watch", Some(r#"{"prefix":"app/"}"#))
            .await;
    let lines = read_to_end(watch.into_body()).await;
    assert!(lines.contains("the token has expired"), "{lines}");
    page(&site.store(1), "/api/keys", &brief, 401, "has expired").await;
    let lasting = create("auth token create prod --valid-for 90d");
    page(&site.store(1), "/api/keys", &lasting, 200, "rows").await;
    root.gets("auth user list", 0, "(until ");
}

async fn a_standby_takes_over(site: &Site) {
    let (ca, token) = (site.authority.bundle(), site.cluster.dir().join("standby"));
    let settings = format!("[mq]\nprimary_tls_ca = {ca:?}\nprimary_token_file = {token:?}").leak();
    let standby = Cluster::start(Options { stores: 1, settings, ..Options::default() }).await;
    let person = Person { address: standby.store_address(0), flags: "--json".to_owned() };
    person.gets(&format!("mq standby follow {} --cluster prod", site.store(0)), 0, "");
    let is_copied = || person.run_within("60s", "mq topic get orders --cluster prod").code == 0;
    wait::until(WAIT_MAX, is_copied).unwrap();
    person.gets("mq standby promote --cluster prod", 0, "primary");
    Person::certified(site, "users/root").gets("mq standby status --cluster prod", 0, "demoted");
}

#[tokio::test]
async fn a_wrong_key_file_fails_only_the_calls_that_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let [right, wrong] = ["right", "wrong"].map(|name| dir.path().join(name));
    let id = key_file::add_key(&right).unwrap();
    key_file::add_key(&wrong).unwrap();
    let settings = format!("[mq]\nsecrets_key_file = {right:?}").leak();
    let mut cluster = Cluster::start(Options { stores: 1, settings, ..Options::default() }).await;
    let person = Person { address: cluster.store_address(0), flags: "--json".to_owned() };
    let put = format!(
        "mq user put app --secret-file {}",
        write_file(dir.path(), "secret", "made-up").display()
    );
    person.gets(&put, 0, "");
    cluster.kill_store(0);
    cluster.store(0).set_flag("--secrets-key-file", wrong.display());
    cluster.start_store(0);
    wait::until(WAIT_MAX, || person.run_within("2s", &put).err.contains(&id)).unwrap();
    person.gets("mq topic put orders --queues 1", 0, "");
    cluster.assert_running();
}
