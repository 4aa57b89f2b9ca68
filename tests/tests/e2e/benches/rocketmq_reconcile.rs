//! Real brokers lose files, their disk and their master. Nobody helps, and no topic or offset is lost.

use flotilla_harness::cluster::{Cluster, Options};
use flotilla_harness::not_run;
use flotilla_harness::playground::{Kv, kv};
use flotilla_harness::process::free_ports;
use flotilla_mq::remoting::{self, Command, code};
use flotilla_peers::rocketmq::{Broker, Release, Server, ask, eventually};
use rustix::process::Signal;
use serde_json::{Map, Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(300);
pub const GET_TOPICS: i32 = 21;
pub const GET_OFFSETS: i32 = 43;
pub const GET_GROUPS: i32 = 201;
const GET_MODES: i32 = 402;
pub const BILLING: &str = "/offsetTable/orders@billing/0";
const GET_RUNTIME_INFO: i32 = 28;
const ADMISSION: &str = "/table/flotillaReconcile";
const WITH_JAR: &str = "flotillaReconcile=true\nflotillaReconcileWaitMs=99999";

pub struct Site {
    pub release: Release,
    pub gate: String,
    pub cluster: Cluster,
}

impl Site {
    pub async fn start() -> Option<Site> {
        let release = Release::find(Release::CURRENT).inspect_err(|why| not_run(why)).ok()?;
        let gate = format!("127.0.0.1:{}", free_ports(1));
        let settings = format!("[mq]\nrocketmq_addr = '{gate}'").leak();
        let cluster =
            Cluster::start(Options { stores: 1, regions: 2, settings, ..Options::default() }).await;
        cluster.kv(&["mq", "follow", "on", "--every", "500ms"]);
        Some(Site { release, gate, cluster })
    }

    pub fn broker(&self, controllers: Option<&str>, settings: &str) -> Server {
        let broker = Broker { name: "broker-a", name_servers: &self.gate, controllers };
        let settings = [settings, "brokerFastFailureEnable=false"].map(String::from);
        broker.start_with(&self.release, &settings, self.cluster.dir()).unwrap()
    }

    fn store_of(&self, broker: &Server) -> PathBuf {
        self.cluster.dir().join(broker.address.rsplit(':').next().unwrap()).join("store")
    }

    /// Repeats a command of `kv mq` until it prints `part`.
    pub async fn shows(&self, words: &str, part: &str) {
        let line = format!("--timeout 60s mq {words} --cluster {}", Broker::CLUSTER);
        let mut last = String::new();
        let look = async || {
            tokio::time::sleep(PAUSE).await;
            let Kv { out, err, .. } =
                kv(&self.cluster.placement_address(), &line.split(' ').collect::<Vec<_>>());
            last = out + &err;
            last.contains(part).then_some(())
        };
        assert!(eventually(words, look).await.is_ok(), "{words} lacks {part}: {last}");
    }

    /// Waits until the broker is trusted, commits an offset of `billing`, and waits for its copy.
    async fn copies(&self, broker: &Server, offset: i64) {
        self.shows("offset reset billing --topic orders --to 0 --dry-run", "confirmed").await;
        call(broker, commit("billing", "orders", offset)).await;
        self.shows("offset list billing --json", &format!(r#""offset":{offset},"#)).await;
    }
}

async fn try_call(broker: &Server, request: Command) -> Option<Command> {
    remoting::call(&broker.address, request, Duration::from_secs(60)).await.ok()
}

pub async fn call(broker: &Server, request: Command) {
    try_call(broker, request).await.unwrap().ok().unwrap();
}

/// Waits until a table of the broker has this value at this place.
pub async fn has(broker: &Server, table: i32, pointer: &str, wanted: impl Into<Value>) {
    let (wanted, mut last) = (wanted.into(), Value::Null);
    let look = async || {
        tokio::time::sleep(PAUSE).await;
        let table: Value = try_call(broker, Command::new(table)).await?.json().ok()?;
        last = table.pointer(pointer).cloned().unwrap_or_default();
        (last == wanted).then_some(())
    };
    assert!(eventually(pointer, look).await.is_ok(), "{pointer} is {last}, not {wanted}");
}

pub fn request(code: i32, fields: &str) -> Command {
    let fields = fields.split(' ').filter_map(|field| field.split_once('='));
    fields.fold(Command::new(code), |request, (name, value)| request.with(name, value))
}

fn commit(group: &str, topic: &str, offset: i64) -> Command {
    request(15, &format!("consumerGroup={group} topic={topic} queueId=0 commitOffset={offset}"))
}

pub async fn send(broker: &Server, topic: &str, count: i64, properties: &str) {
    let fields = "producerGroup=p defaultTopic=TBW102 defaultTopicQueueNums=1 queueId=0 sysFlag=0 bornTimestamp=1 flag=0";
    for _ in 0..count {
        let message = request(10, fields).with("topic", topic).with("properties", properties);
        call(broker, message.with_body("m")).await;
    }
    let end = request(30, "queueId=0 lo=false").with("topic", topic);
    let is_indexed =
        async || (try_call(broker, end.clone()).await?.field("offset") == Ok(count)).then_some(());
    eventually("the queue has the messages", is_indexed).await.unwrap();
}

/// Gives the broker two pages of topics and groups, and every kind of offset.
async fn fill(site: &Site, broker: &Server) {
    let list = |field: &str| -> Vec<_> {
        (0..2_100)
            .map(|n| Map::from_iter([(field.to_owned(), format!("app{n:04}").into())]))
            .collect()
    };
    call(broker, Command::new(18).with_json(&json!({"topicConfigList": list("topicName")}))).await;
    call(broker, Command::new(225).with_json(&json!({"groupConfigList": list("groupName")}))).await;
    for words in [
        "topic put orders --queues 1 --attribute message.type=NORMAL",
        "topic put %RETRY%billing",
        "group put billing",
        "group put app2099 --retries 3",
    ] {
        site.shows(words, "confirmed").await;
    }
    let item =
        json!({"gen": 0, "queueId": 0, "bname": "broker-a", "logicOffset": 1_000, "endOffset": -1});
    let mapping = json!({
        "topic": "fixed", "bname": "broker-a", "epoch": 7, "totalQueues": 1, "hostedQueues": {"0": [item]},
    });
    let fixed = "topic=fixed defaultTopic=TBW102 readQueueNums=1 writeQueueNums=1 perm=6 topicFilterType=SINGLE_TAG order=false";
    call(broker, request(513, fixed).with_json(&mapping)).await;
    send(broker, "orders", 20, "INNER_MULTI_DISPATCH\u{1}%LMQ%device\u{2}").await;
    send(broker, "fixed", 5, "").await;
    send(broker, "%RETRY%billing", 3, "").await;
    let mode = json!({"topic": "orders", "consumerGroup": "billing", "mode": "POP"});
    for request in [
        Command::new(401).with_json(&mode),
        commit("%LMQ%reader", "%LMQ%device", 12),
        commit("billing", "fixed", 1_004),
        commit("billing", "%RETRY%billing", 2),
        commit("billing", "orders", 6),
        request(314, "srcGroup=billing destGroup=billing@broadcast topic=orders offline=true"),
    ] {
        call(broker, request).await;
    }
    site.shows("topic get fixed", "readQueueNums").await;
    // The second copy shows that the round of the first one is complete.
    site.copies(broker, 8).await;
    site.copies(broker, 9).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_broker_gets_its_lost_files_back_long() {
    let Some(site) = Site::start().await else { return };
    let broker = &mut site.broker(None, "enableLmq=true\nenableMultiDispatch=true");
    site.shows("follow status", "following").await;
    fill(&site, broker).await;

    broker.kill();
    fs::remove_dir_all(site.store_of(broker).join("config")).unwrap();
    site.shows("topic put late --queues 3", "when it returns").await;
    broker.start().unwrap();
    has(broker, GET_OFFSETS, BILLING, 9).await;
    for (table, pointer, value) in [
        (GET_OFFSETS, "/offsetTable/orders@billing@broadcast/0", json!(6)),
        (GET_OFFSETS, "/offsetTable/fixed@billing/0", json!(4)),
        (GET_OFFSETS, "/offsetTable/%RETRY%billing@billing/0", json!(2)),
        (GET_OFFSETS, "/lmqOffsetTable/%LMQ%device@%LMQ%reader", json!(12)),
        (GET_MODES, "/messageRequestModeMap/orders/billing/mode", json!("POP")),
        (GET_GROUPS, "/subscriptionGroupTable/app2099/retryMaxTimes", json!(3)),
        (GET_TOPICS, "/topicQueueMappingDetailMap/fixed/epoch", json!(7)),
        (GET_TOPICS, "/topicConfigTable/orders/attributes/message.type", json!("NORMAL")),
        (GET_TOPICS, "/topicConfigTable/late/writeQueueNums", json!(3)),
    ] {
        has(broker, table, pointer, value).await;
    }
    site.copies(broker, 15).await;

    // The messages are lost, and the offsets are not. New messages take the old offsets.
    broker.kill();
    for lost in ["commitlog", "consumequeue", "index"] {
        fs::remove_dir_all(site.store_of(broker).join(lost)).ok();
    }
    broker.start().unwrap();
    has(broker, GET_OFFSETS, BILLING, 0).await;
    send(broker, "orders", 30, "").await;
    site.shows("offset lag billing --topic orders --json", r#""lag":30,"#).await;
    site.shows("follow drift", "broker-a: 0 differences").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_changes_survive_the_failover_of_real_brokers_long() {
    fail_over("").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_the_jar_no_client_sees_the_old_offset_of_a_new_master_long() {
    fail_over(WITH_JAR).await;
}

async fn fail_over(settings: &str) {
    let Some(site) = Site::start().await else { return };
    // The paused slave must stay in sync.
    let patient = "haMaxTimeSlaveNotCatchup=600000\nhaHousekeepingInterval=600000\n\
        controllerHeartBeatTimeoutMills=120000\nbrokerNotActiveTimeoutMillis=120000";
    let patient = &format!("{patient}\n{settings}");
    let mut master = site.broker(Some(&site.gate), patient);
    site.shows("follow status", "following").await;
    let slave = site.broker(Some(&site.gate), patient);
    for words in ["topic put orders --queues 1", "topic put obsolete", "group put billing"] {
        site.shows(words, "confirmed").await;
    }
    let in_sync = async || ask::roles(&site.gate, "broker-a").await.filter(|roles| roles.1 == 2);
    eventually("the slave is in sync", in_sync).await.unwrap();
    send(&master, "orders", 20, "").await;
    site.copies(&master, 15).await;
    has(&slave, GET_OFFSETS, BILLING, 15).await;

    // A slave keeps the queues of a deleted topic, unless it gets the deletion too.
    let slave_end_is = async |end: i64| {
        let ask = request(30, "topic=again queueId=0");
        let has = async || {
            (try_call(&slave, ask.clone()).await?.field("offset") == Ok(end)).then_some(())
        };
        eventually("the end of the slave's queue", has).await.unwrap();
    };
    site.shows("topic put again --queues 1", "confirmed").await;
    send(&master, "again", 3, "").await;
    slave_end_is(3).await;
    site.shows("topic delete again --force", "confirmed").await;
    slave_end_is(0).await;

    slave.signal(Signal::STOP);
    for words in [
        "offset reset billing --topic orders --to 5",
        "topic put orders --queues 4",
        "topic delete obsolete",
        "group put newest --retries 3",
    ] {
        site.shows(words, "confirmed").await;
    }
    master.kill();
    slave.signal(Signal::CONT);
    if settings == WITH_JAR {
        let is_master = async || {
            let info: Value =
                try_call(&slave, Command::new(GET_RUNTIME_INFO)).await?.json().ok()?;
            (info.pointer(ADMISSION)? != "slave").then_some(())
        };
        eventually("the slave is master", is_master).await.unwrap();
        assert_eq!(first_offset(&slave).await, 5);
        has(&slave, GET_RUNTIME_INFO, ADMISSION, "admitted").await;
    }
    has(&slave, GET_OFFSETS, BILLING, 5).await;
    has(&slave, GET_TOPICS, "/topicConfigTable/orders/readQueueNums", 4).await;
    has(&slave, GET_TOPICS, "/topicConfigTable/obsolete", Value::Null).await;
    has(&slave, GET_GROUPS, "/subscriptionGroupTable/newest/retryMaxTimes", 3).await;
    site.shows("follow status", "following").await;
}

/// The first answer that a consumer of `billing` gets.
async fn first_offset(broker: &Server) -> i64 {
    let query = request(14, "consumerGroup=billing topic=orders queueId=0");
    let answer =
        async || try_call(broker, query.clone()).await.filter(|it| it.code != code::SYSTEM_BUSY);
    eventually("the broker serves", answer).await.unwrap().ok().unwrap().field("offset").unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn with_the_jar_no_client_sees_that_a_broker_has_lost_its_files_long() {
    let Some(mut site) = Site::start().await else { return };
    let broker = &mut site.broker(None, WITH_JAR);
    site.shows("follow status", "following").await;
    for words in ["topic put orders --queues 1", "group put billing"] {
        // A slow broker gets the change later, and no repetition confirms it.
        site.shows(words, "broker-a").await;
    }
    has(broker, GET_TOPICS, "/topicConfigTable/orders/readQueueNums", 1).await;
    has(broker, GET_GROUPS, "/subscriptionGroupTable/billing/groupName", "billing").await;
    send(broker, "orders", 20, "").await;
    site.copies(broker, 1).await;
    // Rounds alone would need 5 minutes for these offsets.
    site.cluster.kv(&["mq", "follow", "on", "--every", "60s"]);
    let copies = async {
        for offset in 2..=7 {
            site.copies(broker, offset).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(180), copies).await.expect("copies between rounds");

    broker.kill();
    fs::remove_dir_all(site.store_of(broker).join("config")).unwrap();
    broker.start().unwrap();
    assert_eq!(first_offset(broker).await, 7);
    has(broker, GET_RUNTIME_INFO, ADMISSION, "admitted").await;

    // Without Flotilla the broker serves its own files, which then become the newer copy.
    site.cluster.kv(&["mq", "follow", "on", "--every", "500ms"]);
    site.cluster.kill_store(0);
    broker.kill();
    broker.configure("flotillaReconcileWaitMs", "1000").unwrap();
    broker.start().unwrap();
    has(broker, GET_RUNTIME_INFO, ADMISSION, "alone").await;
    call(broker, commit("billing", "orders", 12)).await;
    site.cluster.start_store(0);
    has(broker, GET_RUNTIME_INFO, ADMISSION, "admitted").await;
    site.shows("offset list billing --json", r#""offset":12,"#).await;
}

/// A broker with the jar, whose topic `orders` has 50 messages. `billing` has read them.
async fn broker_in_use(site: &Site) -> Server {
    let broker = site.broker(None, &format!("{WITH_JAR}\nflushConsumerOffsetInterval=200"));
    site.shows("follow status", "following").await;
    for (topic, group) in [("orders", "billing"), ("obsolete", "nightly")] {
        call(&broker, put_topic(topic, 1)).await;
        call(&broker, Command::new(200).with_json(&json!({"groupName": group}))).await;
    }
    site.shows("group get nightly", "nightly").await;
    send(&broker, "orders", 50, "").await;
    site.copies(&broker, 50).await;
    broker
}

/// The request of `mqadmin updateTopic`.
fn put_topic(name: &str, queues: u32) -> Command {
    let fields = "defaultTopic=TBW102 perm=6 topicFilterType=SINGLE_TAG order=false";
    let put = request(17, fields).with("topic", name);
    put.with("readQueueNums", queues).with("writeQueueNums", queues)
}

/// The broker's file of offsets, once it has `part`.
async fn offset_file(site: &Site, broker: &Server, part: &str) -> String {
    let path = site.store_of(broker).join("config/consumerOffset.json");
    let read = async || fs::read_to_string(&path).ok().filter(|text| text.contains(part));
    eventually("the offsets are in their file", read).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn old_files_and_a_wrong_change_destroy_nothing_long() {
    let Some(site) = Site::start().await else { return };
    let broker = &mut broker_in_use(&site).await;
    let config = site.store_of(broker).join("config");
    call(broker, commit("nightly", "orders", 40)).await;
    site.shows("offset list nightly --json", r#""offset":40,"#).await;
    for queues in (1..=20).rev() {
        call(broker, put_topic("obsolete", queues)).await;
    }
    let old_offsets = offset_file(&site, broker, ":40").await;
    let old_topics = fs::read(config.join("topics.json")).unwrap();
    site.shows("topic put obsolete --queues 2", "broker-a").await;

    // The loss resets the counter of the topics. The master rejects the pending change.
    broker.kill();
    fs::remove_dir_all(&config).unwrap();
    site.shows("topic put orders --attribute mesage.type=NORMAL", "when it returns").await;
    broker.start().unwrap();
    assert_eq!(first_offset(broker).await, 50);
    site.shows("audit", "left out").await;
    site.copies(broker, 49).await;
    site.shows("topic delete orders --force", "confirmed").await;
    site.shows("offset list nightly", "no such offsets").await;
    for words in ["topic put orders --queues 4", "topic put newest --queues 1"] {
        site.shows(words, "confirmed").await;
    }
    send(broker, "orders", 80, "").await;
    site.copies(broker, 5).await;

    broker.kill();
    fs::write(config.join("topics.json"), old_topics).unwrap();
    fs::write(config.join("consumerOffset.json"), old_offsets).unwrap();
    broker.start().unwrap();
    assert_eq!(first_offset(broker).await, 5);
    has(broker, GET_OFFSETS, "/offsetTable/orders@nightly/0", 0).await;
    has(broker, GET_TOPICS, "/topicConfigTable/orders/writeQueueNums", 4).await;
    has(broker, GET_TOPICS, "/topicConfigTable/newest/writeQueueNums", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_during_an_outage_of_flotilla_stay_long() {
    let Some(mut site) = Site::start().await else { return };
    let broker = &mut broker_in_use(&site).await;
    let store = site.store_of(broker);
    call(broker, Command::new(200).with_json(&json!({"groupName": "again"}))).await;
    call(broker, commit("again", "orders", 40)).await;
    site.shows("offset list again --json", r#""offset":40,"#).await;
    call(broker, commit("nightly", "orders", 50)).await;
    site.shows("offset list nightly --json", r#""offset":50,"#).await;

    site.cluster.kill_store(0);
    let reset = "topic=orders group=billing queueId=0 offset=10 timestamp=-1 isForce=true";
    for change in [request(215, "topic=obsolete"), put_topic("orders", 8), request(222, reset)] {
        call(broker, change).await;
    }
    // A group that is created again begins anew.
    call(broker, request(207, "groupName=again cleanOffset=true")).await;
    call(broker, Command::new(200).with_json(&json!({"groupName": "again"}))).await;
    call(broker, commit("again", "orders", 5)).await;
    // As in a power cut, an offset is stored and the last messages are not.
    call(broker, commit("nightly", "orders", 80)).await;
    offset_file(&site, broker, ":80").await;
    broker.kill();
    assert!(store.join("config/flotillaChanges.txt").exists());
    site.cluster.start_store(0);
    broker.start().unwrap();
    assert_eq!(first_offset(broker).await, 10);
    has(broker, GET_OFFSETS, "/offsetTable/orders@nightly/0", 50).await;
    has(broker, GET_OFFSETS, "/offsetTable/orders@again/0", 5).await;
    has(broker, GET_TOPICS, "/topicConfigTable/orders/writeQueueNums", 8).await;
    has(broker, GET_TOPICS, "/topicConfigTable/obsolete", Value::Null).await;
    site.shows("offset list billing --json", r#""offset":10,"#).await;

    let new = Broker { name: "broker-b", name_servers: &site.gate, controllers: None };
    let new = new.start_with(&site.release, &[], site.cluster.dir()).unwrap();
    has(&new, GET_TOPICS, "/topicConfigTable/orders/writeQueueNums", 8).await;
    has(&new, GET_GROUPS, "/subscriptionGroupTable/nightly/groupName", "nightly").await;
}
