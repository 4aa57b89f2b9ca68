//! A gate writes to a master only with proof, and records what it writes. A mock plays the broker.

use super::follow::Setup;
use super::harness::eventually;
use super::mock_master::{Master, State};
use serde_json::{Value, json};

struct Site {
    setup: Setup,
    master: Master,
}

impl Site {
    async fn start(mode: &str) -> Site {
        let setup = Setup::start().await;
        let master = setup.master("broker-a").await;
        setup.switch(&format!("follow on --every 200ms{mode}"));
        let site = Site { setup, master };
        site.is_copied().await;
        site
    }

    /// Waits until a whole round has run on the present process.
    async fn is_copied(&self) {
        for _ in 0..2 {
            let mark = self.master.state().requests;
            // An offset of RocketMQ's own consumer group is copied, but never repaired.
            self.master.state().offsets.insert("TBW102@TOOLS_CONSUMER".into(), json!({"0": mark}));
            self.setup.shows("offset list TOOLS_CONSUMER", "/0/offset", mark).await;
        }
    }

    fn files(&self) -> State {
        self.master.state().clone()
    }

    /// Returns the master's state after its reconciliation.
    async fn restart(&self, files: State) -> State {
        self.master.restart(files);
        self.is_copied().await;
        self.files()
    }

    /// The name, the old value and the new value of each offset that has this state in the journal.
    fn journal(&self, state: &str) -> Value {
        let all = self.setup.json("follow journal").into_iter();
        let offsets = all.filter(|it| it["state"] == state && it["kind"] == "offset");
        offsets.map(|it| json!([it["name"], it["old_value"], it["new_value"]])).collect()
    }
}

fn billing(state: &State) -> Value {
    state.offsets.get("orders@billing").cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_store_has_a_copy_of_its_own() {
    let site = Site::start("").await;
    let first = site.restart(site.files()).await;
    assert_eq!(first.writes, 0, "a restart with intact files");

    site.master.restart_empty(0);
    site.is_copied().await;
    assert_eq!(billing(&site.files()), json!({"0": 0, "1": 0}));
    site.master.state().end = 60;
    site.master.state().offsets["orders@billing"]["0"] = 55.into();
    site.master.state().put_group("guest", json!({}));
    site.setup.ok("topic delete audit --force");
    site.is_copied().await;
    let namesake = site.files();

    assert_eq!(site.restart(first.clone()).await.writes, 0, "the first store is back");
    site.setup.shows("offset list billing", "/0/offset", 10).await;
    assert_eq!(site.setup.run("group get guest").code, 1);

    for files in [namesake, first.clone()] {
        let State { end, rewritten, .. } = files;
        let now = site.restart(State { end, rewritten, ..State::default() }).await;
        assert_eq!(billing(&now), billing(&files));
        assert_eq!(now.groups.len(), files.groups.len());
        assert_eq!(now.topics.contains_key("audit"), files.topics.contains_key("audit"));
    }

    let rewritten = Some((15, site.files().process + 1));
    let truncated = site.restart(State { rewritten, ..site.files() }).await;
    assert_eq!(billing(&truncated), json!({"0": 10, "1": 15}), "a lost tail, and new messages");
    let last = site.journal("confirmed").as_array().unwrap().last().cloned();
    assert_eq!(last, Some(json!(["billing/orders/1", "20", "15"])));
    site.setup.state_of("broker-a", "following").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observed_master_gets_no_write() {
    let site = Site::start(" --observe --cluster prod").await;
    let setup = &site.setup;
    setup.shows("offset lag billing", "/0/lag", 170).await;
    site.restart(State { end: 100, ..State::default() }).await;
    let repairs = json!([["billing/orders/0", "", "10"], ["billing/orders/1", "", "20"]]);
    assert_eq!([site.journal("observed"), site.journal("doubtful")], [repairs.clone(), repairs]);
    for words in ["topic put new", "offset reset billing --to 1", "follow restore broker-a"] {
        let refused = setup.run(words);
        assert!(refused.code == 3 && refused.err.contains("only observes"), "{}", refused.err);
    }
    assert_eq!(site.files().writes, 0);

    // The broker has served its own files since, so only an administrator can decide.
    setup.ok("follow on --every 200ms");
    assert_eq!(site.restart(site.files()).await.writes, 0);
    setup.ok("follow restore broker-a");
    assert_eq!(billing(&site.files()), json!({"0": 10, "1": 20}));
    setup.state_of("broker-a", "following").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_may_be_outdated_changes_nothing() {
    let site = Site::start("").await;
    a_reset_stays_that_the_gate_could_not_read(&site).await;
    a_loaded_dump_repeats_no_deletion(&site).await;
}

async fn a_reset_stays_that_the_gate_could_not_read(site: &Site) {
    let Site { setup, master } = site;
    let credentials = std::fs::read(&setup.credentials).unwrap();
    std::fs::write(&setup.credentials, "accessKey: other\nsecretKey: wrong\n").unwrap();
    master.restart(State { requests: 0, ..site.files() });
    eventually("several rounds fail", async || (site.files().requests > 10).then_some(())).await;
    master.state().offsets["orders@billing"]["1"] = 5.into();
    std::fs::write(&setup.credentials, credentials).unwrap();
    setup.state_of("broker-a", "1 record is in doubt").await;
    setup.metric("flotilla_mq_follow_held_sets 1").await;
    assert_eq!(site.journal("doubtful"), json!([["billing/orders/1", "5", "20"]]));
    assert_eq!(site.files().writes, 0);

    setup.ok("group put mail");
    master.state().offsets["orders@billing"]["1"] = 25.into();
    setup.state_of("broker-a", "following").await;
}

async fn a_loaded_dump_repeats_no_deletion(site: &Site) {
    let Site { setup, master } = site;
    setup.ok("group delete mail");
    site.is_copied().await;
    let dump = setup.cluster.dir().join("dump").display().to_string();
    std::fs::write(&dump, setup.cluster.kv(&["dump"])).unwrap();
    for words in ["group put mail", "topic delete audit --force", "topic put orders --queues 4"] {
        setup.ok(words);
    }
    site.is_copied().await;
    // These data versions show no later change.
    let files = State { counters: [0, 0], ..site.files() };
    master.restart(State { is_silent: true, ..files.clone() });
    setup.cluster.kv(&["load", &dump, "--force"]);
    assert_eq!(site.restart(files).await.writes, 0);
    setup.state_of("broker-a", "restored or imported").await;
    setup.ok("topic get audit");

    setup.ok("follow accept broker-a");
    assert_eq!(setup.run("topic get audit").code, 1);
    assert_eq!(site.restart(site.files()).await.writes, 0);
    setup.state_of("broker-a", "following").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_failure_or_needless_command_changes_a_master() {
    let site = Site::start("").await;
    a_failed_lookup_proves_nothing(&site).await;
    a_backup_of_the_broker_keeps_a_deleted_topic(&site).await;
    a_restore_undoes_nothing_on_a_healthy_master(&site).await;
}

async fn a_failed_lookup_proves_nothing(site: &Site) {
    let offsets = serde_json::Map::new();
    site.master.restart(State { fails_lookups: true, offsets, ..site.files() });
    site.setup.state_of("broker-a", "cannot read a queue").await;
    assert_eq!(site.files().writes, 0);
    site.master.state().fails_lookups = false;
    site.is_copied().await;
    assert_eq!(billing(&site.files()), json!({"0": 10, "1": 20}));
}

async fn a_backup_of_the_broker_keeps_a_deleted_topic(site: &Site) {
    let backup = site.files();
    site.master.state().end += 10;
    site.setup.ok("topic delete audit --force");
    site.is_copied().await;
    assert_eq!(site.restart(backup).await.writes, 0);
    site.setup.state_of("broker-a", "1 record is in doubt").await;
    site.setup.ok("follow accept broker-a");
}

async fn a_restore_undoes_nothing_on_a_healthy_master(site: &Site) {
    // Without a registration, the gate does not look at the topics for many rounds.
    site.master.state().put_topic("orders", 7);
    site.setup.ok("follow restore broker-a");
    assert_eq!(site.files().writes, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_topic_leaves_no_progress_on_release_4() {
    let site = Site::start("").await;
    site.restart(State { is_release_4: true, ..site.files() }).await;
    site.setup.ok("topic delete orders --force");
    assert_eq!(billing(&site.files()), json!({"0": 0, "1": 0}));
    let rewinds = json!([["billing/orders/0", "10", "0"], ["billing/orders/1", "20", "0"]]);
    assert_eq!(site.journal("confirmed"), rewinds);
}
