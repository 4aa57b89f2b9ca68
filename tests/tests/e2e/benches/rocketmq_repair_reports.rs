//! Public bug reports about offset sync and reconciliation, tried on real brokers without the jar.
//!
//! The cases share their brokers. Each has a topic and a consumer group of one name. A failed check
//! prints the journal, and the test continues, so that one run shows all failures.

use super::rocketmq_reconcile::{GET_GROUPS, GET_OFFSETS, GET_TOPICS, Site, call, request, send};
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::wait;
use flotilla_mq::remoting::{self, Command};
use flotilla_peers::rocketmq::{Admin, Broker, Server, ask, eventually};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(45);
const PAUSE: Duration = Duration::from_millis(300);
const ABSENT: Value = Value::Null;

/// A table of the broker, and a JSON pointer into it.
type Place = (i32, String);

fn queues(topic: &str) -> Place {
    (GET_TOPICS, format!("/topicConfigTable/{topic}/writeQueueNums"))
}

fn retries(group: &str) -> Place {
    (GET_GROUPS, format!("/subscriptionGroupTable/{group}/retryMaxTimes"))
}

fn offset(name: &str) -> Place {
    (GET_OFFSETS, format!("/offsetTable/{name}@{name}/0"))
}

async fn read(broker: &Server, (table, pointer): &Place) -> Option<Value> {
    let answer = remoting::call(&broker.address, Command::new(*table), PATIENCE).await.ok()?;
    Some(answer.json::<Value>().ok()?.pointer(pointer).cloned().unwrap_or_default())
}

struct Trial {
    master: Server,
    admin: Admin,
    site: Site,
    /// What earlier cases have left on the master. It must survive the later ones.
    kept: Vec<(Place, Value)>,
    failures: Vec<String>,
    markers: u32,
}

impl Trial {
    async fn start(has_controller: bool) -> Option<Trial> {
        let site = Site::start().await?;
        // This sets the default interval.
        site.cluster.kv(&["mq", "follow", "on"]);
        let master = site.broker(has_controller.then_some(&site.gate), "");
        let admin = Admin::start(&site.release, &site.gate, site.cluster.dir()).unwrap();
        site.shows("follow status", "following").await;
        Some(Trial { master, admin, site, kept: Vec::new(), failures: Vec::new(), markers: 0 })
    }

    fn run(&self, words: &str) -> Kv {
        let line = format!("--timeout 60s mq {words} --cluster {}", Broker::CLUSTER);
        kv(&self.site.cluster.placement_address(), &line.split(' ').collect::<Vec<_>>())
    }

    fn check(&mut self, holds: bool, failure: String) {
        if !holds {
            let [journal, status] = ["follow journal", "follow status"].map(|it| self.run(it).out);
            eprintln!("FAILED: {failure}\n{journal}{status}");
            self.failures.push(failure);
        }
    }

    fn finish(self) {
        assert!(self.failures.is_empty(), "{:#?}", self.failures);
    }

    fn succeeds(&mut self, words: &str) {
        let result = self.run(words);
        eprintln!("kv mq {words}\n{}", result.out);
        self.check(result.code == 0, format!("{words}: {result:?}"));
    }

    fn fails(&mut self, words: &str) {
        let result = self.run(words);
        eprintln!("kv mq {words}\n{}", result.err);
        self.check(result.code != 0, format!("{words}: {result:?}"));
    }

    async fn shows(&mut self, words: &str, part: &str) {
        let look = async || self.run(words).out.contains(part).then_some(());
        if wait::poll_async(PATIENCE, PAUSE, look).await.is_err() {
            self.check(false, format!("{words} lacks {part}: {:?}", self.run(words)));
        }
    }

    async fn mqadmin(&mut self, words: &str) {
        eprintln!("mqadmin {words}");
        self.admin.run(&format!("{words} -c {}", Broker::CLUSTER)).await.unwrap();
    }

    async fn has(&mut self, place: Place, wanted: impl Into<Value>) {
        let (found, wanted) = (read(&self.master, &place).await.unwrap(), wanted.into());
        self.check(found == wanted, format!("{} is {found}, not {wanted}", place.1));
    }

    fn keep(&mut self, place: Place, wanted: impl Into<Value>) {
        self.kept.push((place, wanted.into()));
    }

    /// Waits for a complete round: the second of two new groups is copied after it.
    async fn round(&mut self) {
        for _ in 0..2 {
            self.markers += 1;
            let name = format!("marker{}", self.markers);
            call(&self.master, Command::new(200).with_json(&json!({"groupName": name}))).await;
            self.shows(&format!("group get {name}"), &name).await;
        }
    }

    async fn is_healthy(&mut self) {
        self.round().await;
        for (place, wanted) in self.kept.clone() {
            self.has(place, wanted).await;
        }
        self.shows("follow status --json", r#""held":"""#).await;
        self.succeeds("follow drift");
    }

    /// The entries of the journal that may have reached a broker.
    fn writes(&self) -> usize {
        let journal = self.site.cluster.kv(&["mq", "follow", "journal", "--json"]);
        let entries = journal.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        entries.filter(|it| it["state"] != "observed" && it["state"] != "doubtful").count()
    }

    fn wrote_nothing_since(&mut self, before: usize, event: &str) {
        let count = self.writes() - before;
        self.check(count == 0, format!("{count} writes after {event}"));
    }

    async fn commit(&self, name: &str, offset: i64) {
        let fields = format!("consumerGroup={name} topic={name} queueId=0 commitOffset={offset}");
        call(&self.master, request(15, &fields)).await;
    }

    /// Creates topics with 20 messages, and groups that have read 15 of them.
    async fn create(&mut self, names: &[&str]) {
        for name in names {
            self.mqadmin(&format!("updateTopic -t {name} -r 1 -w 1")).await;
            self.mqadmin(&format!("updateSubGroup -g {name}")).await;
            send(&self.master, name, 20, "").await;
            self.commit(name, 15).await;
        }
        self.round().await;
    }

    async fn start_master(&mut self, event: &str) {
        eprintln!("the broker starts after {event}");
        self.master.start().unwrap();
        let answers = async || read(&self.master, &queues("TBW102")).await;
        eventually("the broker answers", answers).await.unwrap();
        self.round().await;
    }
}

/// An operator reverses the deletion of a topic.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/1157>
async fn a_deleted_topic_stays_deleted(trial: &mut Trial, name: &str) {
    trial.succeeds(&format!("topic put {name} --queues 2"));
    trial.mqadmin(&format!("deleteTopic -t {name}")).await;
    trial.keep(queues(name), ABSENT);
}

/// A topic that is created again has the offsets of its predecessor.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/9269>
async fn a_new_topic_inherits_no_offset(trial: &mut Trial, name: &str) {
    trial.mqadmin(&format!("deleteTopic -t {name}")).await;
    trial.mqadmin(&format!("updateTopic -t {name} -r 1 -w 1")).await;
    send(&trial.master, name, 30, "").await;
    trial.commit(name, 2).await;
    trial.keep(queues(name), 1);
    trial.keep(offset(name), 2);
}

/// An operator removes the settings that another tool has made.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/9972>
async fn settings_of_another_tool_stay(trial: &mut Trial, name: &str) {
    trial.mqadmin(&format!("updateTopic -t {name} -r 1 -w 1 -a +message.type=FIFO")).await;
    trial.shows(&format!("topic get {name}"), "FIFO").await;
    trial.succeeds(&format!("topic put {name} --queues 3"));
    trial.keep((GET_TOPICS, format!("/topicConfigTable/{name}/attributes/message.type")), "FIFO");
    trial.keep(queues(name), 3);
}

/// An operator does not recover from a change that it cannot apply.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/1054>
fn a_rejected_change_blocks_nothing(trial: &mut Trial, name: &str) {
    trial.fails(&format!("topic put {name} --queues 7 --attribute no.such=1"));
    trial.succeeds(&format!("topic put {name} --queues 2"));
    trial.keep(queues(name), 2);
    trial.keep(offset(name), 15);
}

/// A reset reports success, and a late acknowledgement discards it.
/// <https://github.com/apache/pulsar/issues/26304>
async fn a_reset_survives_a_late_commit(trial: &mut Trial, name: &str) {
    trial.succeeds(&format!("offset reset {name} --topic {name} --to 4"));
    let pull = "queueId=0 queueOffset=16 maxMsgNums=1 sysFlag=5 commitOffset=16 \
        suspendTimeoutMillis=0 subscription=* subVersion=0 expressionType=TAG";
    let pull = request(11, pull).with("topic", name).with("consumerGroup", name);
    trial.commit(name, 16).await;
    let answer = remoting::call(&trial.master.address, pull, PATIENCE).await.unwrap();
    let next = answer.field::<i64>("nextBeginOffset");
    trial.check(next == Ok(4), format!("the consumer {name} continues at {next:?}"));
    trial.commit(name, 5).await;
    trial.keep(offset(name), 5);
}

async fn everyday_changes(trial: &mut Trial, phase: &str) {
    let names =
        ["deleted", "again", "tuned", "rejected", "reset"].map(|it| format!("{it}-{phase}"));
    let names = names.each_ref().map(String::as_str);
    trial.create(&names).await;
    let [deleted, again, tuned, rejected, reset] = names;
    a_deleted_topic_stays_deleted(trial, deleted).await;
    a_new_topic_inherits_no_offset(trial, again).await;
    settings_of_another_tool_stay(trial, tuned).await;
    a_rejected_change_blocks_nothing(trial, rejected);
    a_reset_survives_a_late_commit(trial, reset).await;
    trial.is_healthy().await;
}

/// A dry run deletes. The other commands are for a broken set, and this one is healthy.
/// <https://github.com/grafana/grafanactl/issues/183>
async fn dry_runs_and_needless_commands_write_nothing(trial: &mut Trial, name: &str) {
    trial.create(&[name]).await;
    let before = trial.writes();
    trial.succeeds(&format!("offset reset {name} --topic {name} --to 0 --dry-run"));
    // A followed broker deletes offsets only with their topic or group.
    trial.fails(&format!("offset delete {name} --dry-run"));
    trial.has(offset(name), 15).await;
    for (action, value) in [("restore", 16), ("accept", 17), ("restore", 18)] {
        // The copy is one round behind these changes.
        trial.mqadmin(&format!("updateTopic -t {name} -r {value} -w {value}")).await;
        trial.commit(name, value).await;
        trial.succeeds(&format!("follow {action} broker-a"));
        trial.has(offset(name), value).await;
        trial.has(queues(name), value).await;
        trial.fails(&format!("follow {action} broker-typo"));
    }
    trial.is_healthy().await;
    trial.wrote_nothing_since(before, "needless commands");
}

/// An operator that is installed again acts on the state of its earlier installation.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/3080>
async fn an_old_copy_undoes_nothing(trial: &mut Trial) {
    trial.create(&["revived", "dropped", "rewound"]).await;
    trial.succeeds("topic delete revived --force");
    let before = trial.writes();
    trial.succeeds("follow off");
    trial.site.cluster.kill_store(0);
    trial.site.cluster.start_store(0);
    let is_registered =
        async || ask::members(&trial.site.gate, "broker-a").await.filter(|it| !it.is_empty());
    eventually("the broker is registered", is_registered).await.unwrap();
    trial.mqadmin("updateTopic -t revived -r 1 -w 1").await;
    trial.mqadmin("deleteTopic -t dropped").await;
    trial.commit("rewound", 3).await;
    trial.keep(queues("revived"), 1);
    trial.keep(queues("dropped"), ABSENT);
    trial.keep(offset("rewound"), 3);
    trial.succeeds("follow on");
    trial.is_healthy().await;
    trial.wrote_nothing_since(before, "a time without following");
}

/// The sync of offsets does not continue after a broker was unreachable.
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/5533>
async fn following_continues_after_a_pause(trial: &mut Trial) {
    trial.create(&["paused"]).await;
    trial.master.signal(Signal::STOP);
    trial.fails("group put paused --retries 3");
    trial.master.signal(Signal::CONT);
    trial.commit("paused", 19).await;
    trial.shows("offset list paused --json", r#""offset":19,"#).await;
    trial.keep(offset("paused"), 19);
    trial.keep(retries("paused"), 3);
    trial.is_healthy().await;
}

/// A crash corrupts the offsets. The administrator empties the file, and all is consumed again.
/// <https://github.com/apache/rocketmq/issues/3401>
async fn an_emptied_offset_file_is_filled(trial: &mut Trial) {
    trial.master.kill();
    fs::write(trial.master.store_dir().join("config/consumerOffset.json"), "{}").unwrap();
    trial.start_master("the loss of its offsets").await;
    trial.is_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn everyday_changes_survive_restarts_and_lost_files_long() {
    let Some(mut trial) = Trial::start(false).await else { return };
    everyday_changes(&mut trial, "first").await;
    dry_runs_and_needless_commands_write_nothing(&mut trial, "healthy").await;

    let before = trial.writes();
    trial.master.terminate().unwrap();
    trial.start_master("a shutdown").await;
    trial.is_healthy().await;
    trial.wrote_nothing_since(before, "a clean restart");

    an_emptied_offset_file_is_filled(&mut trial).await;
    everyday_changes(&mut trial, "second").await;
    following_continues_after_a_pause(&mut trial).await;
    an_old_copy_undoes_nothing(&mut trial).await;

    trial.master.kill();
    trial.master.delete_config().unwrap();
    trial.start_master("the loss of its configuration").await;
    trial.is_healthy().await;
    trial.finish();
}

/// A mode that must only look changes objects.
/// <https://github.com/ksonnet/ksonnet/issues/615>
async fn an_observer_writes_nothing(trial: &mut Trial) {
    trial.succeeds("follow on --observe");
    let before = trial.writes();
    for words in [
        "topic delete orders",
        "group delete orders",
        "topic put orders --queues 2",
        "offset reset orders --topic orders --to 0",
        "offset clone orders archive",
        "follow restore broker-a",
    ] {
        trial.fails(words);
    }
    trial.has(offset("orders"), 15).await;
    trial.master.kill();
    trial.master.delete_config().unwrap();
    trial.start_master("the loss of its configuration").await;
    trial.shows("follow journal", "observed").await;
    trial.fails("follow restore broker-a");
    for place in [queues("orders"), retries("orders"), offset("orders")] {
        trial.has(place, ABSENT).await;
    }
    trial.wrote_nothing_since(before, "an observed loss");
    trial.succeeds("follow on");
    trial.succeeds("follow restore broker-a");
    trial.has(offset("orders"), 15).await;
    trial.is_healthy().await;
}

/// An empty queue gets the offset of another one, so its lag is negative (KAFKA-12635).
/// <https://github.com/apache/kafka/pull/10644>
async fn an_empty_store_gets_no_foreign_offset(trial: &mut Trial) {
    let store = trial.master.store_dir();
    trial.master.terminate().unwrap();
    fs::rename(&store, store.with_extension("first")).unwrap();
    trial.start_master("the loss of its volume").await;
    trial.has(offset("orders"), 0).await;
    send(&trial.master, "orders", 30, "").await;
    trial.succeeds("follow restore broker-a");
    trial.has(offset("orders"), 0).await;
    trial.shows("offset lag orders --json", r#""lag":30,"#).await;
    trial.commit("orders", 18).await;
    trial.mqadmin("deleteTopic -t archive").await;
    trial.is_healthy().await;

    trial.master.kill();
    fs::remove_dir_all(&store).unwrap();
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-a").arg(store.with_extension("first")).arg(store).status().unwrap().success()
    );
    trial.start_master("the return of its volume").await;
    trial.has(offset("orders"), 15).await;
    trial.has(queues("archive"), 1).await;
    trial.is_healthy().await;
}

/// An operator deletes the topics that a backup of the broker has brought back. The mode "repair"
/// also repeats a deletion, so the administrator restores the backup in the mode "observe".
/// <https://github.com/strimzi/strimzi-kafka-operator/issues/2775>
async fn a_backup_brings_a_deleted_topic_back(trial: &mut Trial) {
    let store = trial.master.store_dir();
    trial.succeeds("topic delete archive --force");
    trial.create(&["newer"]).await;
    trial.succeeds("follow on --observe");
    trial.master.kill();
    fs::remove_dir_all(&store).unwrap();
    fs::rename(store.with_extension("first"), &store).unwrap();
    trial.start_master("the restore of a backup").await;
    trial.shows("follow status", "held").await;
    trial.succeeds("follow journal");
    trial.succeeds("follow on");
    trial.round().await;
    trial.has(queues("archive"), 1).await;
    // Even the wrong decision deletes no messages. It may report the topic as a failure.
    eprintln!("{:?}", trial.run("follow restore broker-a"));
    trial.succeeds("follow accept broker-a");
    trial.keep(queues("archive"), 1);
    trial.keep(offset("archive"), 15);
    trial.keep(offset("newer"), 0);
    trial.is_healthy().await;
    trial.shows("offset lag archive --json", r#""lag":5,"#).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn observation_other_volumes_and_backups_destroy_nothing_long() {
    let Some(mut trial) = Trial::start(false).await else { return };
    trial.create(&["orders", "archive"]).await;
    trial.keep(queues("orders"), 1);
    an_observer_writes_nothing(&mut trial).await;
    an_empty_store_gets_no_foreign_offset(&mut trial).await;
    a_backup_brings_a_deleted_topic_back(&mut trial).await;
    trial.finish();
}

/// Kills the master. The two brokers then change their places.
async fn fail_over(trial: &mut Trial, slave: &mut Server) {
    let gate = &trial.site.gate;
    let in_sync = async || ask::roles(gate, "broker-a").await.filter(|roles| roles.1 == 2);
    eventually("the slave is in sync", in_sync).await.unwrap();
    eprintln!("the master fails");
    trial.master.kill();
    std::mem::swap(&mut trial.master, slave);
    trial.site.shows("follow status", &trial.master.address).await;
    trial.is_healthy().await;
}

/// Topics and groups vanish in controller mode: <https://github.com/apache/rocketmq/issues/9984>.
/// A new group gets the offsets of a deleted one: <https://github.com/apache/rocketmq/issues/1416>.
#[tokio::test(flavor = "multi_thread")]
async fn failovers_lose_no_record_and_revive_no_offset_long() {
    let Some(mut trial) = Trial::start(true).await else { return };
    let slave = &mut trial.site.broker(Some(&trial.site.gate), "");
    trial.create(&["reused"]).await;
    let is_copied = async || read(slave, &offset("reused")).await.filter(|it| it == 15);
    eventually("the slave has the offset", is_copied).await.unwrap();
    trial.succeeds("group delete reused --force");
    trial.succeeds("group put reused --retries 3");
    trial.keep(retries("reused"), 3);
    everyday_changes(&mut trial, "first").await;

    fail_over(&mut trial, slave).await;
    let found = read(&trial.master, &offset("reused")).await.unwrap();
    trial.check(found == ABSENT || found == 0, format!("the new group starts at {found}"));
    slave.start().unwrap();
    dry_runs_and_needless_commands_write_nothing(&mut trial, "promoted").await;
    fail_over(&mut trial, slave).await;
    trial.has(offset("promoted"), 18).await;
    trial.finish();
}
