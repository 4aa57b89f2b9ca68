//! What clients get from a master that waits with the jar, and the jar in other releases.
//!
//! Following is off. The tests send the requests of a gate, so they decide when a wait ends.

use super::rocketmq_reconcile::{Site, call, has, request};
use flotilla_harness::not_run;
use flotilla_mq::remoting::{self, Command, Connection, code};
use flotilla_peers::rocketmq::{Broker, Release, Server, Traffic, ask, eventually};
use serde_json::{Value, json};
use std::fs;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
const GET_RUNTIME_INFO: i32 = 28;
const ADMISSION: &str = "/table/flotillaReconcile";
const WITH_JAR: &str = "flotillaReconcile=true\nflotillaReconcileWaitMs=99999";
const QUEUE: &str = "consumerGroup=billing topic=orders queueId=0";
/// The producer of [`Traffic`] stays below this number.
const BACKLOG: u64 = 1_000_000;

async fn site_and(version: &str) -> Option<(Site, Release)> {
    let release = Release::find(version).inspect_err(|why| not_run(why)).ok()?;
    let site = Site::start().await?;
    site.cluster.kv(&["mq", "follow", "off"]);
    Some((site, release))
}

fn start(site: &Site, release: &Release, name: &str) -> Server {
    let broker = Broker { name, name_servers: &site.gate, controllers: None };
    let settings = [WITH_JAR, "brokerFastFailureEnable=false"].map(String::from);
    broker.start_with(release, &settings, site.cluster.dir()).unwrap()
}

async fn is_registered(site: &Site, name: &str) {
    let members = async || ask::members(&site.gate, name).await.filter(|it| !it.is_empty());
    eventually("the broker is registered", members).await.unwrap();
}

fn put_orders(queues: u32) -> Command {
    let fields = "topic=orders defaultTopic=TBW102 perm=6 topicFilterType=SINGLE_TAG order=false";
    request(17, fields).with("readQueueNums", queues).with("writeQueueNums", queues)
}

fn message(number: u64) -> Command {
    let fields = "producerGroup=p topic=orders defaultTopic=TBW102 defaultTopicQueueNums=1 \
        queueId=0 sysFlag=0 bornTimestamp=1 flag=0";
    request(10, fields).with_body(number.to_string())
}

/// A connection that does not wait.
struct Gate(Connection);

impl Gate {
    /// Gives the waiting `broker-a` 20 messages, of which `billing` has read 10.
    async fn fill(site: &Site, master: &Server) -> Gate {
        is_registered(site, "broker-a").await;
        let mut gate = Gate(Connection::open(&master.address, PATIENCE).await.unwrap());
        gate.act("attach").await;
        gate.call(put_orders(1)).await;
        gate.call(Command::new(200).with_json(&json!({"groupName": "billing"}))).await;
        for number in BACKLOG..BACKLOG + 20 {
            call(master, message(number)).await;
        }
        gate.call(request(15, QUEUE).with("commitOffset", 10)).await;
        gate
    }

    async fn call(&mut self, request: Command) -> Command {
        self.0.call(request).await.unwrap().ok().unwrap()
    }

    async fn act(&mut self, action: &str) -> Command {
        self.call(request(25, "epoch=0").with("flotilla", action)).await
    }

    async fn evidence(&mut self) -> Value {
        self.act("changes").await.json().unwrap()
    }
}

/// A third member joins and leaves meanwhile, so the consumers do not wait 20 s for a rebalance.
async fn consumes(traffic: &mut Traffic, serving: &Server, numbers: &[u64]) {
    let heartbeat = json!({"clientID": "last", "consumerDataSet": [{
        "groupName": "billing", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
        "subscriptionDataSet": [{"topic": "orders", "subString": "*", "subVersion": 0}],
    }]});
    let has_all = async || {
        call(serving, Command::new(34).with_json(&heartbeat)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        numbers.iter().all(|number| traffic.ledger().consumed.contains(number)).then_some(())
    };
    eventually("the consumers get the messages", has_all).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_of_release_4_gets_exactly_its_backlog_after_a_wait_long() {
    let Some((site, older)) = site_and(Release::OLDER).await else { return };
    // A consumer needs a broker that lists the members of its group.
    let serving = start(&site, &older, "broker-b");
    is_registered(&site, "broker-b").await;
    call(&serving, put_orders(3)).await;
    call(&serving, message(2 * BACKLOG)).await;
    let waiting = start(&site, &site.release, "broker-a");
    let mut gate = Gate::fill(&site, &waiting).await;

    // One consumer has queue 0 of both brokers. It asks for both offsets before it pulls.
    let mut traffic = Traffic::start(&older, &site.gate, "orders", site.cluster.dir()).unwrap();
    consumes(&mut traffic, &serving, &[2 * BACKLOG]).await;
    assert_eq!(gate.evidence().await["waitingLogEnd"], 0);
    gate.act("admit").await;
    consumes(&mut traffic, &serving, &Vec::from_iter(BACKLOG + 10..BACKLOG + 20)).await;
    assert_eq!(traffic.ledger().consumed.range(BACKLOG..BACKLOG + 10).count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_of_5_3_3_waits_refuses_and_records_changes_long() {
    let Some((site, release)) = site_and("5.3.3").await else { return };
    let mut master = start(&site, &release, "broker-a");
    let mut gate = Gate::fill(&site, &master).await;
    let mut client = Connection::open(&master.address, PATIENCE).await.unwrap();
    client.send(request(14, QUEUE)).await.unwrap();
    let commit = client.send(request(15, QUEUE).with("commitOffset", 20)).await.unwrap();
    let refusal = client.receive().await.unwrap();
    assert_eq!((refusal.opaque, refusal.code), (commit, code::SYSTEM_BUSY));
    assert_eq!(gate.evidence().await["waitingLogEnd"], 0);
    gate.act("admit").await;
    assert_eq!(client.receive().await.unwrap().field("offset"), Ok(10));
    call(&master, Command::new(200).with_json(&json!({"groupName": "nightly"}))).await;
    let evidence = gate.evidence().await;
    assert!(evidence["changes"]["+group/nightly"].is_u64(), "{evidence}");
    assert_eq!((evidence.get("waitingLogEnd"), &evidence["waitingSinceMs"]), (None, &json!(0)));

    let info: Value = gate.call(Command::new(GET_RUNTIME_INFO)).await.json().unwrap();
    master.kill();
    master.start().unwrap();
    has(&master, GET_RUNTIME_INFO, ADMISSION, "waiting").await;
    call(&master, message(0)).await;
    let mut gate = Gate(Connection::open(&master.address, PATIENCE).await.unwrap());
    let log_end = gate.evidence().await["waitingLogEnd"].to_string();
    assert_eq!(info["table"]["commitLogMaxOffset"], log_end);
}

#[tokio::test(flavor = "multi_thread")]
async fn in_release_4_the_jar_is_off_and_credentials_fail_closed_long() {
    let Some((site, older)) = site_and(Release::OLDER).await else { return };
    let mut broker = start(&site, &older, "broker-a");
    let dir = site.cluster.dir().join(broker.address.rsplit(':').next().unwrap());
    let logs = async |part: &str| {
        let files = || fs::read_dir(&dir).unwrap().flatten();
        let texts = || files().filter_map(|file| fs::read_to_string(file.path()).ok());
        eventually(part, async || texts().find(|text| text.contains(part))).await.unwrap();
    };
    logs("this broker is 4.9.7: flotillaReconcile and flotillaMetering are off").await;
    has(&broker, GET_RUNTIME_INFO, ADMISSION, Value::Null).await;
    call(&broker, put_orders(1)).await;

    broker.kill();
    broker.configure("authenticationEnabled", "true").unwrap();
    broker.configure("authenticationProvider", "flotilla.rocketmq.Authentication").unwrap();
    broker.start().unwrap();
    logs("it does not start, because it would check no credentials").await;
    assert!(remoting::call(&broker.address, message(0), PATIENCE).await.is_err());
}
