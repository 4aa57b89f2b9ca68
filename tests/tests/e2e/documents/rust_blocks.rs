//! The Rust code of the manual. The blocks that need only a client also run. The others name fixed
//! addresses and files, so they are only compiled.

use flotilla_client::watch::Keys;
use flotilla_client::{Client, Expected, KvError, KvResult, Op, Txn};
use flotilla_harness::playground::Playground;
use std::error::Error;
use std::time::Duration;

const PAGES: [&str; 2] = ["../docs/manual/your-program.md", "../docs/manual/embedding.md"];

#[test]
fn this_file_has_every_rust_block_of_the_manual() {
    let compact = |code: &str| String::from_iter(code.split_whitespace());
    let source = compact(include_str!("rust_blocks.rs"));
    for page in PAGES {
        let text = std::fs::read_to_string(page).unwrap();
        let blocks = Vec::from_iter(text.split("```rust\n").skip(1));
        assert!(blocks.len() >= 4, "{page}");
        for (block, _) in blocks.iter().map(|rest| rest.split_once("```").unwrap()) {
            assert!(source.contains(&compact(block)), "{page}:\n{block}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_blocks_that_need_only_a_client_run() {
    let dir = tempfile::tempdir().unwrap();
    let playground = Playground::start(&dir.path().join("cluster"), &["--regions", "1"]);
    let client = playground.client().await;
    let value = async |key: &'static str| client.get(key).await.unwrap().value.unwrap();

    // The second time it finds the record.
    for _ in 0..2 {
        write_once(&client).await.unwrap();
        assert_eq!(value("orders/18").await, "paid");
    }
    work_under_a_lock(&client).await.unwrap();
    assert_eq!(value("jobs/7/state").await, "done");
    let registrations = async {
        for _ in 0..600 {
            client.put("services/a", "up").await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        watched = watch_a_prefix(&client) => watched.unwrap(),
        () = registrations => panic!("the watch has seen no change"),
    }
}

async fn write_once(client: &Client) -> KvResult<()> {
    loop {
        match client.put_if("orders/18", "paid", Expected::Absent).await {
            Ok(_) => break,
            // Another program has written the key, or an earlier attempt of this one.
            Err(KvError::Conflict { current, .. }) => break println!("exists: {current:?}"),
            Err(error) if error.applied().is_none() => continue,
            // This attempt was not applied, but an earlier one with an unknown outcome still can be.
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn work_under_a_lock(client: &Client) -> KvResult<()> {
    let work = async |token: u64| assert!(token > 0);
    let guard = client.lock("jobs/7/owner").context("worker 3").acquire().await?;
    tokio::select! {
        () = guard.lost() => return Ok(()),
        () = work(guard.token()) => {}
    }
    let done = Txn::new().when(guard.fence()).then(Op::put("jobs/7/state", "done"));
    let still_held = client.txn(done).await?.succeeded;
    guard.release().await?;
    assert!(still_held);
    Ok(())
}

async fn watch_a_prefix(client: &Client) -> Result<(), Box<dyn Error>> {
    let mut snapshot = client.snapshot(Keys::prefix("services/"));
    while let Some(page) = snapshot.page().await? {
        println!("existing: {:?}", page.records);
    }
    let mut watcher = snapshot.watch().await?;
    println!("changed: {:?}", watcher.next().await?.events);
    Ok(())
}

#[expect(dead_code, reason = "it is only compiled")]
mod first_program {
    use flotilla_client::{Client, Expected, KvResult};

    #[tokio::main]
    async fn main() -> KvResult<()> {
        let client = Client::connect(&["127.0.0.1:7100"]).await?;
        let written = client.put("topic/orders", "8 queues").await?;
        client.put_if("topic/orders", "16 queues", Expected::Revision(written.revision)).await?;
        println!("{:?}", client.get("topic/orders").await?.value);
        Ok(())
    }
}

#[expect(dead_code, unused_variables, reason = "it is only compiled")]
mod embedding {
    use flotilla_kvserver::Node;
    use flotilla_raftstore::member::{CommitLog, Machine, Member, Settings};
    use std::time::Duration;

    type Outcome = Result<(), Box<dyn std::error::Error>>;

    async fn store(me: &str, peers: [&str; 3], address: String, lease: Duration) -> Outcome {
        let node = Node::builder("data").addr(me).peers(peers).start().await?;
        node.client().put("greeting", "hello").await?;
        let term = node.client().election("master").campaign(address, lease).await?;
        Ok(())
    }

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Counter(i64);

    impl Machine for Counter {
        type Command = i64;
        type Answer = i64;

        fn apply(&mut self, step: i64) -> i64 {
            self.0 = self.0.wrapping_add(step);
            self.0
        }
    }

    async fn state_machine() -> Outcome {
        let member = Member::<Counter>::start(Settings::read("member.toml")?).await?;
        let sum = member.group(1).write(5).await?;
        let now = member.group(1).read(|counter| counter.0).await?;
        Ok(())
    }

    async fn commit_log() -> Outcome {
        let member = Member::<CommitLog>::start(Settings::read("member.toml")?).await?;
        let log = member.group(1);
        let index = log.append("order 17").await?;
        let body = log.get(index).await?;
        let end = log.range().await?.end;
        Ok(())
    }
}
