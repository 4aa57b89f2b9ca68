//! One broker: its protocol, its signals, and its exit after a failure of its node.

use super::brokers::{Brokers, PATIENCE};
use flotilla_harness::faulty_disk::FaultyDisk;
use rustix::process::Signal;

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_rejects_bad_requests_and_keeps_its_offsets_through_clean_stops() {
    let mut brokers = Brokers::new(1);
    brokers.cluster.start_stores();
    brokers.value(0, "create orders");
    assert_eq!(brokers.value(0, "offset orders billing"), "0");
    assert_eq!(brokers.value(0, "commit orders billing 7"), "7");
    for (request, answer) in [
        ("", "error send one of: master;"),
        ("commit orders billing", "error send one of: master;"),
        ("commit orders billing -1", "error an offset is a number"),
        ("commit parcels billing 1", "error no topic parcels"),
        ("create a/b", "error a name must not contain"),
    ] {
        let given = brokers.ask(0, request);
        assert!(given.starts_with(answer), "{request}: {given}");
    }
    let long = brokers.ask(0, &"x".repeat(1_024));
    assert_eq!(long, "error end each line within 1024 bytes");
    assert_eq!(brokers.cluster.kv(&["get", "broker/offsets/orders/billing"]).trim(), "7");

    for signal in [Signal::TERM, Signal::INT] {
        brokers.cluster.process(0).signal(signal);
        assert_eq!(brokers.cluster.store(0).wait_end(PATIENCE).code(), Some(0), "{signal:?}");
        brokers.cluster.start_stores();
        assert_eq!(brokers.value(0, "offset orders billing"), "7");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_exits_when_the_disk_of_its_node_fails() {
    let mut brokers = Brokers::new(1);
    let disk = FaultyDisk::new(brokers.cluster.dir());
    brokers.cluster.store(0).start_on(&disk);
    brokers.value(0, "create orders");
    disk.fail_next_sync("/store-1/log/");
    let answer = brokers.ask(0, "commit orders billing 1");
    assert!(!answer.starts_with("ok"), "it has confirmed an offset that is on no disk");
    assert_eq!(brokers.cluster.store(0).wait_end(PATIENCE).code(), Some(1));
    let log = brokers.cluster.process(0).log();
    let is_reason = |line: &str| line.starts_with("error: ") && line.contains("check the device");
    assert!(log.lines().any(is_reason), "{log}");
}
