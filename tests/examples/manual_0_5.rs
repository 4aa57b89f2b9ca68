//! The Rust programs of version 0.5's manual, built with today's libraries. They share one executable,
//! and the name under which it is started chooses one. `documents::manual_0_5` runs them.

use std::path::PathBuf;
use std::process::{ExitCode, Termination};

macro_rules! programs {
    ($($name:ident: $file:literal,)*) => {
        $(mod $name {
            include!(concat!("../fixtures/0.5/manual/", $file, ".txt"));

            pub fn start() -> std::process::ExitCode {
                std::process::Termination::report(main())
            }
        })*

        const PROGRAMS: &[(&str, fn() -> ExitCode)] = &[$((stringify!($name), $name::start)),*];
    };
}

programs! {
    api: "docs/reference/api.md.2",
    broker: "kvserver/examples/broker.rs",
    client: "client/README.md.2",
    consumer_offsets: "client/examples/consumer_offsets.rs",
    counter: "raftstore/examples/counter.rs",
    embed: "docs/guides/embed.md.2",
    leader_election: "client/examples/leader_election.rs",
    queue_broker: "client/examples/queue_broker.rs",
    service_discovery: "client/examples/service_discovery.rs",
    state_machine: "docs/guides/state-machine.md.2",
}

/// The blocks that are no whole programs.
mod fragments {
    use flotilla_client::watch::Keys;
    use flotilla_client::{Client, Op, Txn};
    use std::time::Duration;

    type Outcome = Result<(), Box<dyn std::error::Error>>;

    async fn greet() -> Outcome {
        include!("../fixtures/0.5/manual/README.md.4.txt");
        Ok(())
    }

    /// Continues until its session expires.
    async fn register(client: &Client) -> Outcome {
        include!("../fixtures/0.5/manual/docs/reference/api.md.3.txt");
        Err("the session has expired".into())
    }

    /// Continues until a topic changes.
    async fn watch(client: &Client) -> Outcome {
        include!("../fixtures/0.5/manual/docs/reference/api.md.4.txt");
        Ok(())
    }

    #[expect(unused_variables, reason = "the page only names the result")]
    async fn lock(client: &Client) -> Outcome {
        let work = async |_token: u64| ();
        include!("../fixtures/0.5/manual/docs/reference/api.md.5.txt");
        Ok(())
    }

    /// Changes a topic again and again, once the broker is registered.
    async fn change_topics(client: &Client) -> Outcome {
        for _ in 0..1_000 {
            if client.contains("brokers/a-1").await? {
                client.put("topics/orders", "changed").await?;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err("the watcher has seen no change".into())
    }

    #[tokio::main]
    pub async fn run() -> Outcome {
        greet().await?;
        let client = Client::connect(&["127.0.0.1:7100"]).await?;
        lock(&client).await?;
        tokio::select! {
            outcome = watch(&client) => outcome,
            outcome = register(&client) => outcome,
            outcome = change_topics(&client) => outcome,
        }
    }
}

fn main() -> ExitCode {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    match PROGRAMS.iter().find(|(name, _)| path.ends_with(name)) {
        Some((_, start)) => start(),
        None if path.ends_with("fragments") => fragments::run().report(),
        None => {
            // The test makes a link for each name.
            PROGRAMS.iter().for_each(|(name, _)| println!("{name}"));
            println!("fragments");
            ExitCode::SUCCESS
        }
    }
}
