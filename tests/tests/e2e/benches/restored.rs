//! Real RocketMQ and Pulsar clusters continue after their Flotilla cluster is lost and restored.

use flotilla_harness::playground::Playground;
use flotilla_harness::process::{Process, command, free_address, run_within};
use flotilla_harness::{not_run, oxia};
use flotilla_peers::Error;
use flotilla_peers::pulsar::{Part, Program, Pulsar};
use flotilla_peers::rocketmq::credentials::{TOPIC, create_topic};
use flotilla_peers::rocketmq::{Broker, Release, Traffic, ask, eventually};
use std::path::Path;
use std::time::Duration;

/// A cluster, and an `mqgate` whose address stays the same after a restore.
struct Flotilla {
    _gate: Process,
    cluster: Playground,
}

impl Flotilla {
    /// `gate` is the gate's flag with its address.
    fn start(dir: &Path, gate: &str) -> Flotilla {
        let cluster = Playground::start(&dir.join("old"), &["--stores=1", "--regions=2"]);
        Flotilla::with_gate(cluster, dir, gate)
    }

    fn with_gate(cluster: Playground, dir: &Path, gate: &str) -> Flotilla {
        let args = vec![format!("--placement={}", cluster.placement()), gate.to_owned()];
        let mut gate = Process::new("gate", "mqgate", args, dir.join("gate.log"));
        gate.start();
        Flotilla { _gate: gate, cluster }
    }

    fn back_up(&self, dir: &Path) {
        let taken = self.cluster.kv(&["backup", &dir.join("backup").display().to_string()]);
        assert_eq!(taken.code, 0, "{taken:?}");
    }

    /// Kills the cluster and its gate, and restores the backup into a new cluster without a gate.
    fn restore_into(self, dir: &Path) -> Playground {
        let new = Playground::start(&dir.join("new"), &["--stores=1", "--regions=1"]);
        drop(self);
        let restored = new.kv(&["restore", &dir.join("backup").display().to_string()]);
        assert_eq!(restored.code, 0, "{restored:?}");
        new
    }
}

/// The brokers and clients keep running. The master changes between the backup and the restore.
#[tokio::test(flavor = "multi_thread")]
async fn rocketmq_continues_after_a_restore_long() -> Result<(), Error> {
    let Ok(release) = Release::find(Release::CURRENT).inspect_err(|why| not_run(why)) else {
        return Ok(());
    };
    let (temporary, address) = (tempfile::tempdir().unwrap(), free_address());
    let (dir, gate) = (temporary.path(), format!("--rocketmq-addr={address}"));
    let flotilla = Flotilla::start(dir, &gate);
    eventually("the gate answers", async || ask::members(&address, "").await).await?;
    let broker = Broker { name: "broker-a", name_servers: &address, controllers: Some(&address) };
    let mut brokers = [broker.start(&release, dir)?, broker.start(&release, dir)?];
    let in_sync = async || ask::roles(&address, "broker-a").await.filter(|roles| roles.1 == 2);
    let (master, _) = eventually("both brokers are in sync", &in_sync).await?;
    let master = usize::from(brokers[0].address != master);
    create_topic(&brokers[master]).await?;
    let slave = brokers[1 - master].address.clone();
    eventually("the slave has the topic", async || ask::topic_config(&slave, TOPIC).await).await?;
    let mut traffic = Traffic::start(&release, &address, TOPIC, dir)?;
    traffic.flows_through("broker-a", 50).await?;

    flotilla.back_up(dir);
    let (first, second) = (brokers[master].address.clone(), slave);
    let leads = async |broker: &str| {
        ask::roles(&address, "broker-a").await.filter(|roles| roles.0 == broker)
    };
    brokers[master].kill();
    eventually("the second broker becomes the master", async || leads(&second).await).await?;
    traffic.flows_through("broker-a", 50).await?;

    // The first broker lacks those messages, and the backup names it as the master.
    let _flotilla = Flotilla::with_gate(flotilla.restore_into(dir), dir, &gate);
    brokers[master].start()?;
    let confirmed = async || ask::roles(&address, "broker-a").await;
    assert_eq!(eventually("the restored set has a master", confirmed).await?.0, second);
    let roles = eventually("the first broker is in sync again", &in_sync).await?;
    assert_eq!(roles.0, second);
    traffic.flows_through("broker-a", 50).await?;
    brokers[1 - master].kill();
    eventually("the first broker becomes the master", async || leads(&first).await).await?;
    traffic.flows_through("broker-a", 50).await?;
    traffic.finish().await.map(drop)
}

/// Pulsar's servers are stopped during the restore, as the manual requires.
#[tokio::test(flavor = "multi_thread")]
async fn pulsar_continues_after_a_restore_long() -> Result<(), Error> {
    let Ok(part) = Part::find(Part::SERVER).inspect_err(|why| not_run(why)) else { return Ok(()) };
    let (temporary, address) = (tempfile::tempdir().unwrap(), free_address());
    let (dir, gate) = (temporary.path(), format!("--oxia-addr={address}"));
    let flotilla = Flotilla::start(dir, &gate);
    oxia::wait_ready(&address);
    let mut pulsar = Pulsar::start(&part, &format!("oxia://{address}/default"), dir).await?;
    let mut java = part.java(dir);
    let mut traffic =
        Program::start("traffic", java.args(["Traffic", &pulsar.service_url()]), dir)?;
    traffic.ask(&format!("start http://{}", pulsar.brokers[0].web)).await?;
    pulsar.brokers.iter_mut().for_each(|broker| broker.server.kill());
    pulsar.bookie.kill();

    flotilla.back_up(dir);
    let _flotilla = Flotilla::with_gate(flotilla.restore_into(dir), dir, &gate);
    oxia::wait_ready(&address);
    pulsar.bookie.start()?;
    let listens = async || tokio::net::TcpStream::connect(&pulsar.bookie.address).await.ok();
    eventually("the bookie listens", listens).await?;
    pulsar.brokers[0].server.start()?;
    // New messages need new ledgers. The paused subscription reads the old ledgers, from its old position.
    for step in ["flow", "finish", "resume"] {
        println!("{}", traffic.ask(step).await?);
    }
    Ok(())
}

/// The bookie keeps running while its metadata is gone.
#[tokio::test(flavor = "multi_thread")]
async fn a_bookie_keeps_its_ledgers_until_its_namespace_is_restored_long() -> Result<(), Error> {
    let Ok(part) = Part::find(Part::SERVER).inspect_err(|why| not_run(why)) else { return Ok(()) };
    let (temporary, address) = (tempfile::tempdir().unwrap(), free_address());
    let (dir, url) = (temporary.path(), format!("oxia://{address}/default"));
    let flotilla = Flotilla::start(dir, &format!("--oxia-addr={address}"));
    oxia::wait_ready(&address);
    let kv = |words: &[&str]| {
        let said = flotilla.cluster.kv(&[&["--timeout=30s"], words].concat());
        assert_eq!(said.code, 0, "{said:?}");
        said.out
    };
    let mut bookie = Pulsar::start_bookie(&part, &url, dir).await?;
    let registers =
        async || kv(&["oxia", "ls", "/ledgers/available"]).contains("127.").then_some(());
    eventually("the bookie registers", &registers).await?;
    let mut ledgers = Program::start("ledgers", part.java(dir).args(["Ledgers", &url]), dir)?;
    let mut ask = async |line: &str| ledgers.ask(line).await.map(|it| it.parse::<i64>().unwrap());
    let kept = ask("write 42").await?;
    ask("producer").await?;
    flotilla.back_up(dir);
    let (newer, producer) = (ask("write 43").await?, ask("producer").await?);

    kv(&["delete", "--prefix", "/oxia/"]);
    // The bookie collects its garbage several times.
    tokio::time::sleep(Duration::from_secs(8)).await;
    bookie.kill();
    kv(&["restore", &dir.join("backup").display().to_string(), "--namespace", "default"]);
    bookie.start()?;
    eventually("the bookie registers again", &registers).await?;
    let listens = async || tokio::net::TcpStream::connect(&bookie.address).await.ok();
    eventually("the bookie listens", listens).await?;
    assert_eq!(ask(&format!("read {kept}")).await?, 42);
    let raised = ask("write 44").await?;
    assert!(raised > newer && ask("producer").await? > producer);

    kv(&["oxia", "delete", "/ledgers/idgen"]);
    assert!(ask("write 45").await? > raised);
    Ok(())
}

#[test]
fn the_backup_benchmark_prints_both_rows_long() {
    let mut bench = command("bench");
    bench.args(["backup", "--keys", "3000"]);
    let run = run_within(bench, Duration::from_secs(300));
    let [out, err] = [&run.stdout, &run.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(out.contains("| 3000 | backup |") && out.contains("| 3000 | restore |"), "{out}{err}");
    assert!(run.status.success(), "{out}{err}");
}
