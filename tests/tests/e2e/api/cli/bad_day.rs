//! Backups, dumps and restores after an accident.

use super::{User, WAIT_MAX, start, start_with, until};
use flotilla_client::pb;
use flotilla_client::pb::backup_client::BackupClient;
use flotilla_client::pb::backup_control_client::BackupControlClient;
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::process::copy_folder;
use flotilla_harness::wait;

fn one_prefix_comes_back(user: &User) {
    user.ok("kv put --many app/a old app/b old app/x#lock old other old /mq-own old /own old");
    user.ok("kv put app/ttl old --ttl 1h && kv seq next app/ids --step 50 && kv seq next app/low --step 50");
    user.ok("kv backup b && kv delete --prefix app/ --include-sequences && kv txn 'delete /mq-own; delete /own'");
    user.ok("kv put app/b new && kv delete other && kv seq next app/low");
    assert_eq!(
        user.ok("kv restore b --prefix app/ --dry-run"),
        "app/a\napp/ids#seq\napp/ttl\nwould restore 3 records; 2 exist already, and 1 are left out"
    );
    user.fails("kv get app/a", 1, "");
    user.fails("kv restore b --prefix app/", 0, "'app/low#seq' is at 1, but at 50");
    let moved = user.json("kv seq latest app/low");
    assert!(moved.as_u64() >= Some(1_000_050), "{moved}");
    user.ok("kv restore b --prefix /");
    assert_eq!(user.ok("kv get app/a && kv get app/b && kv get /own"), "old\nnew\nold");
    for key in ["other", "app/x#lock", "/mq-own"] {
        user.fails(&format!("kv get {key}"), 1, "");
    }
    assert!(user.json("kv seq next app/ids").as_u64() >= Some(1_000_050));
    assert!(!user.json("kv get app/ttl --details --json")["session"].is_null());
    assert_eq!(user.json("kv restore b --prefix app/ --json")["restored"], 0);
    assert_eq!(user.json("kv seq latest app/low"), moved, "a second run does not move it again");
    user.fails("kv restore b --prefix none/", 1, "has no key");
    for wrong in [
        "b --prefix ''",
        "b --prefix /mq/",
        "b --dry-run",
        "--prefix a",
        "b --prefix a --same-regions",
    ] {
        user.fails(&format!("kv restore {wrong}"), 2, "");
    }
}

fn a_dump_harms_nothing(user: &User) {
    user.ok("kv put prod/db old && kv dump --prefix prod/ > plain && kv put prod/db new");
    user.fails("sed s,prod/,copy/, plain | kv load - --force", 2, "would overwrite 'prod/db'");
    user.fails("sed s,old,edited, plain | kv load - --force", 2, "would overwrite 'prod/db'");
    assert_eq!(user.ok("kv get prod/db"), "new");
    user.write("labelled", r#"{"key":"a label","key_b64":"YQ==","value":"2"}"#);
    user.ok("kv put a 1 && kv load labelled --force && kv get a --if-value 2");

    user.write("queue", r#"{"key":"jobs/00000000000000900000","value":"first"}"#);
    user.ok("kv load queue && kv put jobs/ second --sequential");
    assert_eq!(user.ok("kv scan --prefix jobs/ | cut -f 2"), "first\nsecond");

    let dump = "kv dump --prefix prod/ --file last";
    user.ok(&format!("{dump} && {dump} && kv delete prod/db && {dump} && {dump}"));
    assert_eq!(user.ok("kv load last.before-* && kv get prod/db"), "loaded 1 records\nnew");
    user.fails(&format!("{dump} --no-overwrite"), 2, "exists");
}

#[tokio::test]
async fn deleted_records_come_back_and_live_ones_stay() {
    let (cluster, user) = start(1).await;
    let files = tempfile::tempdir().unwrap();
    let user = User { dir: files.path().to_owned(), ..user };
    one_prefix_comes_back(&user);
    a_dump_harms_nothing(&user);
    user.ok("mkdir config && truncate -s 65M config/heap.hprof");
    user.write("config/topics.json", r#"{"topicConfigTable":{}}"#);
    user.fails("kv import rocketmq config --broker a", 2, "heap.hprof");
    drop(cluster);
    assert_eq!(user.json("kv backup list . --json")["records"], 9);
    assert_eq!(user.ok("kv backup read b --prefix app/b"), "app/b\told");
    assert_eq!(user.json("kv backup read b --keys-only | wc -l"), 9);
    user.write("line", "get a;".repeat(100_000));
    user.fails("kv txn --file line", 2, "words");
}

#[tokio::test]
async fn a_backup_leaves_a_store_its_reserve() {
    let settings = "[server]\ndisk_reserve_mib = 1000000000";
    let mut cluster =
        Cluster::new(Options { stores: 1, regions: 1, settings, ..Options::default() });
    cluster.start_stores();
    let user = User::of(&cluster);
    until(|| user.run("rm -rf b && kv backup b").err.contains("does not fit"));
    assert_eq!(user.ok("ls b"), "");
}

/// Returns the number of regions that the first store captures for its caller.
async fn coordinate(cluster: &Cluster) -> Option<usize> {
    let (moment, mut stores) = (rand::random::<u64>() | 1, Vec::new());
    let (url, mut stubs) = (|index| format!("http://{}", cluster.store_address(index)), Vec::new());
    for index in cluster.store_indexes() {
        let mut stub = BackupClient::connect(url(index)).await.ok()?;
        let led = stub.prepare(pb::MomentRequest { moment }).await.ok()?.into_inner().regions;
        stores.extend(led.first().map(|region| region.store));
        stubs.push(stub);
    }
    let mut first = BackupControlClient::connect(url(0)).await.ok()?;
    let captured = first.coordinate(pb::CoordinateRequest { moment, stores }).await;
    for mut stub in stubs {
        stub.release(pb::MomentRequest { moment }).await.ok()?;
    }
    Some(captured.ok()?.into_inner().regions.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_new_disk_is_not_taken_for_the_old_one() {
    let (mut cluster, user) = start_with(Options::separate()).await;
    user.ok("kv schedulers off merge");
    wait::until_async(WAIT_MAX, async || coordinate(&cluster).await == Some(4)).await.unwrap();
    // The disk must be lost after all replicas have caught up.
    for address in [0, 2].map(|index| cluster.store_address(index)) {
        until(|| user.run(&format!("kv store can-stop {address}")).code == 0);
    }
    cluster.kill_store(2);
    user.ok("kv backup without");
    std::fs::remove_dir_all(cluster.store_dir(2)).unwrap();
    cluster.start_store(2);
    until(|| user.run("kv admin group transfer-leader 1 --store 4").code == 0);
    user.ok("for n in 1 2 3 4 5; do kv backup --keep 1 b || exit; done");
    let described = cluster.client().await.admin().describe(1).await.unwrap();
    let answers = described.iter().filter(|store| store.replicas.is_ok());
    assert!(answers.count() <= 3, "{described:?}");
}

#[tokio::test]
async fn jobs_wait_after_a_restore_and_resume_after_a_restart() {
    let (_primary, primary) = start(1).await;
    let (old_cluster, old) = start(1).await;
    let old = User { dir: primary.dir.clone(), ..old };
    let has = |user: &User, part| user.run("kv scan --prefix /mq --keys-only").out.contains(part);
    primary.ok("kv mq topic put first-topic --queues 1 --cluster prod");
    old.ok(&format!("kv mq standby follow {} --cluster prod", primary.placement));
    until(|| has(&old, "first-topic"));
    old.ok("kv put /flotilla-restore mine && kv seq next ids && kv backup b");
    drop(old_cluster);
    primary.ok("kv mq topic put second-topic --queues 1 --cluster prod");

    let mut cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
    let new = User { dir: primary.dir.clone(), ..User::of(&cluster) };
    until(|| new.run("kv delete --all --include-services").code == 0);
    new.fails("kv restore b", 0, "`kv restore --resume-jobs`: standby of prod");
    assert_eq!(new.ok("kv get /flotilla-restore"), "mine");
    assert!(new.json("kv seq next ids").as_u64() > Some(1_000_000));
    until(|| has(&new, "/mq-standby/job/") && new.run("kv status").out.contains("--resume-jobs"));
    new.ok("kv mq meter configure --window 100ms && kv mq meter add acme send 1");
    assert!(!has(&new, "second-topic"));
    assert_eq!(new.ok("kv restore --resume-jobs"), "the jobs are resumed");
    until(|| has(&new, "second-topic"));

    let closer = || new.run("kv get /mq-metering/head/windows/closer#lock --json");
    let term = || Some(closer()).filter(|said| said.code == 0)?.json()[0]["mod_revision"].as_u64();
    let before = term();
    new.ok("kv mq offset commit idle-group orders 0=5");
    assert!(has(&new, "offset/idle-group/orders"));
    new.ok("kv mq offset policy --retention 3s");
    cluster.kill_store(0);
    primary.ok("kv mq topic put third-topic --queues 1 --cluster prod");
    cluster.start_store(0);
    until(|| has(&new, "third-topic") && term() > before);
    until(|| !has(&new, "offset/idle-group/orders"));

    // A restore of the data directory pauses the standby too.
    let (dir, copy) = (cluster.store_dir(0), cluster.dir().join("copy"));
    assert!(cluster.store(0).terminate().success());
    copy_folder(&dir, &copy);
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(copy, dir).unwrap();
    primary.ok("kv mq topic put fourth-topic --queues 1 --cluster prod");
    cluster.start_store(0);
    until(|| cluster.process(0).log().contains("restored jobs wait"));
    assert!(new.ok("kv status").contains("--resume-jobs") && !has(&new, "fourth-topic"));
    assert_eq!(new.ok("kv restore --resume-jobs"), "the jobs are resumed");
    until(|| has(&new, "fourth-topic"));
}
