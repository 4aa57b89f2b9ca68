//! What Flotilla has confirmed reaches brokers that were down, are new, or have old files. Mocks play
//! the brokers, and share one cluster.

use super::follow::Setup;
use super::harness::{Gate, PATIENCE, eventually};
use super::mock_broker::{Broker, ask, has_no_route, ok, route};
use super::mock_master::{Master, State};
use super::mock_replica::{APPLY_ID, Replica, recorded};
use flotilla_harness::cluster::{Cluster, Options};
use flotilla_mq::remoting::{Command, Connection, code};
use serde_json::json;

async fn reaches(master: &Master, what: &str, holds: impl Fn(&State) -> bool) {
    eventually(what, async || holds(&master.state()).then_some(())).await;
}

fn has_queues(state: &State, topic: &str, queues: u32) -> bool {
    state.topics.get(topic).is_some_and(|it| it["writeQueueNums"] == queues)
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_changes_reach_every_master() {
    let setup = Setup::start().await;
    let a = setup.master("broker-a").await;
    let unread = State { offsets: Default::default(), ..State::in_use() };
    let b = Master::start("broker-b", "127.0.0.1", unread, setup.gate()).await;
    setup.switch("follow on --every 200ms");
    setup.state_of("broker-a", "following").await;
    setup.state_of("broker-b", "following").await;

    lag_covers_removed_queues(&setup, &b).await;
    a_repetition_completes_a_change(&setup, &a, &b).await;
    an_ordered_topic_is_listed(&setup).await;
    absent_and_new_sets_get_the_definition(&setup, &b).await;
    old_files_undo_nothing(&setup, &a).await;
    a_table_that_goes_back_in_a_running_master_undoes_nothing(&setup, &a).await;
    later_pages_are_changed_and_audited(&setup, &a).await;
    a_copy_of_unknown_age_needs_an_administrator(&setup, &b).await;
}

async fn lag_covers_removed_queues(setup: &Setup, b: &Master) {
    setup.shows("offset lag billing", "/0/lag", 90 + 80 + 200).await;
    b.state().put_topic("orders", 1);
    b.register(setup.gate()).await;
    setup.shows("topic get orders --broker broker-b", "/0/topic/read_queues", 1).await;
    assert!(setup.json("offset lag billing")[0]["age_ms"].is_u64());
    b.state().offsets.insert("orders@billing".into(), json!({"1": 5}));
    setup.shows("offset list billing --broker broker-b", "/0/offset", 5).await;
    setup.shows("offset lag billing", "/0/lag", 90 + 80 + 100 + 95).await;
    b.state().offsets.clear();
    assert!(setup.ok("offset lag").contains("AGE"));
}

async fn a_repetition_completes_a_change(setup: &Setup, a: &Master, b: &Master) {
    for (command, queues) in [
        ("topic put half --queues 3", 3),
        ("topic put half --queues 5", 5),
        ("rollback topic half --force", 3),
    ] {
        b.state().rejects_changes = true;
        assert_eq!(setup.run(command).code, 4);
        b.state().rejects_changes = false;
        setup.ok(command);
        assert!([a, b].iter().all(|it| has_queues(&it.state(), "half", queues)), "{command}");
        if queues == 5 {
            // A rollback undoes the last transaction, which must cover both sets.
            setup.ok("topic put half --queues 3 --force");
            setup.ok("topic put half --queues 5");
        }
    }
}

async fn an_ordered_topic_is_listed(setup: &Setup) {
    let query = Command::new(code::GET_KV_CONFIG).with("namespace", "ORDER_TOPIC_CONFIG");
    let query = query.with("key", "half");
    setup.ok("topic put half --ordered true");
    let list = ok(setup.gate(), query.clone()).await.fields["value"].clone();
    assert!(["broker-a:3;broker-b:3", "broker-b:3;broker-a:3"].contains(&&*list), "{list}");
    setup.ok("topic put half --ordered false");
    assert_eq!(ask(setup.gate(), query).await.code, code::QUERY_NOT_FOUND);
}

async fn absent_and_new_sets_get_the_definition(setup: &Setup, b: &Master) {
    setup.ok("topic put local --broker broker-a");
    setup.ok(&format!("broker unregister broker-b {}", b.address));
    for command in
        ["topic put late --queues 4", "group put billing --retries 2", "topic delete half --force"]
    {
        let ended = setup.run(command);
        assert!(ended.code == 4 && ended.err.contains("when it returns"), "{}", ended.err);
    }
    b.register(setup.gate()).await;
    let mut empty = State::default();
    ["TBW102", "own"].into_iter().for_each(|topic| empty.put_topic(topic, 1));
    let c = Master::start("broker-c", "127.0.0.1", empty, setup.gate()).await;
    for master in [b, &c] {
        reaches(master, "it has the definitions", |state| {
            has_queues(state, "late", 4)
                && state.groups.get("billing").is_some_and(|it| it["retryMaxTimes"] == 2)
                && ["half", "local"].iter().all(|topic| !state.topics.contains_key(*topic))
        })
        .await;
    }
}

async fn old_files_undo_nothing(setup: &Setup, a: &Master) {
    let old = a.state().clone();
    a.state().offsets["orders@billing"]["1"] = 60.into();
    setup.shows("offset list billing", "/1/offset", 60).await;
    for command in [
        "offset reset billing --topic orders --queue 0 --to 3",
        "topic put orders --queues 4",
        "topic put newest --queues 1",
        "topic delete local --force",
    ] {
        setup.ok(&format!("{command} --broker broker-a"));
    }
    *a.state() = State { process: old.process + 1, ..old };
    reaches(a, "the changes are back", |state| {
        has_queues(state, "orders", 4)
            && has_queues(state, "newest", 1)
            && !state.topics.contains_key("local")
            && state.offsets["orders@billing"] == json!({"0": 3, "1": 60})
    })
    .await;
    // The gate trusts the restarted master after its first copy, and defers changes until then.
    let probe = "offset reset billing --topic orders --to 0 --dry-run --broker broker-a";
    eventually("the master is trusted", async || (setup.run(probe).code == 0).then_some(())).await;
}

async fn a_table_that_goes_back_in_a_running_master_undoes_nothing(setup: &Setup, a: &Master) {
    let old = a.state().clone();
    for command in ["topic put fresh --queues 2", "topic put newest --queues 3"] {
        setup.ok(&format!("{command} --broker broker-a"));
    }
    a.state().put_topic("copied", 1);
    a.register(setup.gate()).await;
    eventually("the table is copied", async || {
        (setup.run("topic get copied").code == 0).then_some(())
    })
    .await;
    *a.state() = old;
    a.register(setup.gate()).await;
    reaches(a, "the changes are back", |it| {
        has_queues(it, "fresh", 2) && has_queues(it, "newest", 3)
    })
    .await;
}

async fn later_pages_are_changed_and_audited(setup: &Setup, a: &Master) {
    {
        let mut state = a.state();
        (0..300).for_each(|n| state.put_group(&format!("app{n:03}"), json!({"retryMaxTimes": 1})));
    }
    eventually("all changes are in the audit log", async || {
        (setup.ok("audit").matches(" app").count() == 300).then_some(())
    })
    .await;
    eventually("a group on the last page is changed", async || {
        setup.run("group put app299 --retries 3").out.contains("confirmed").then_some(())
    })
    .await;
    assert_eq!(a.state().groups["app299"]["retryMaxTimes"], 3);
}

async fn a_copy_of_unknown_age_needs_an_administrator(setup: &Setup, b: &Master) {
    setup.switch("follow off");
    setup.metric("flotilla_mq_follow_sets 0").await;
    b.restart_empty(0);
    setup.switch("follow on --every 200ms");
    setup.state_of("broker-b", "unknown age").await;
    assert_eq!(b.state().topics.len(), 1);
    setup.ok("follow restore broker-b");
    assert!(has_queues(&b.state(), "late", 4));
    setup.state_of("broker-b", "following").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_of_a_starting_broker_do_not_outdate_the_copy() {
    let setup = Setup::start().await;
    let master = setup.master("broker-a").await;
    setup.switch("follow on --every 200ms");
    setup.state_of("broker-a", "following").await;
    let old = master.state().clone();
    master.state().offsets["orders@billing"]["1"] = 60.into();
    setup.shows("offset list billing", "/1/offset", 60).await;

    master.restart(State { start_failures: 4, ..old });
    reaches(&master, "the offset is back", |it| it.offsets["orders@billing"]["1"] == 60).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gate_takes_split_registrations_and_finds_dead_brokers_after_its_start() {
    let cluster = Cluster::start(Options { stores: 1, regions: 1, ..Options::default() }).await;
    let mut gate = Gate::start(&cluster, &[]).await;
    let broker = Broker::new("split", 0);
    let mut connection = Connection::open(&gate.rocketmq, PATIENCE).await.unwrap();
    // Each wipe lasts until the data version changes.
    for (counter, permission) in [(1, 6), (1, 4), (2, 6), (2, 4)] {
        for part in [["a", "b"], ["c", "d"]] {
            let request = broker.at("counter", counter).registration(part);
            connection
                .call(request.with("heartbeatTimeoutMillis", 600_000))
                .await
                .unwrap()
                .ok()
                .unwrap();
        }
        for topic in ["a", "d"] {
            assert_eq!(route(&gate, topic).await["queueDatas"][0]["perm"], permission, "{topic}");
        }
        ok(&gate, broker.request(code::WIPE_WRITE_PERMISSION)).await;
    }

    let [hung, slave] = [1, 2].map(|id| Replica::new("pair", id, (0, 0)));
    for replica in [&hung, &slave] {
        let apply = replica.request(APPLY_ID).with("appliedBrokerId", replica.id);
        ok(&gate, apply.with("registerCheckCode", &replica.broker.address)).await;
        eventually("a master", async || replica.start(&gate).await).await;
    }
    hung.add_to_in_sync(&gate, &slave).await;
    gate.process.kill();
    drop(broker);
    gate.process.start();
    gate.mq.describe_server(Default::default()).await.unwrap();
    // The master's port is open, and its heartbeat timeout is 10 minutes.
    eventually("the slave is elected", async || {
        slave.start(&gate).await;
        (recorded(&gate, "pair").await.master == 2).then_some(())
    })
    .await;
    let is_gone = async || has_no_route(&gate, "a").await.then_some(());
    flotilla_harness::wait::until_async(3 * PATIENCE, is_gone).await.expect("the route is gone");
}
