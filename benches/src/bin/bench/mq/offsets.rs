//! Commits of consumer offsets at a fixed rate, and the CPU that they take.

use clap::{Args, value_parser};
use flotilla_benches::Error;
use flotilla_benches::playground::{Options, Playground};
use flotilla_benches::processes::{LOAD, Sample, Server};
use flotilla_client::mq::{MqClient, MqError, MqResult, pb};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Between two commits of a group, as in RocketMQ's clients.
const ROUND: Duration = Duration::from_secs(5);

/// Every group commits the offsets of its queues every 5 s
#[derive(Args, Debug)]
pub struct Cli {
    /// How many groups commit
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=100_000))]
    groups: u32,
    /// Of each group
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=1_000))]
    queues: u32,
    /// Rounds of 5 s that are measured for each row
    #[arg(long, default_value_t = 6, value_parser = value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Groups in a call, a row for each
    #[arg(long, default_value = "1,100", value_delimiter = ',',
          value_parser = value_parser!(u32).range(1..=1_000))]
    per_call: Vec<u32>,
    /// Between the stores' checkpoints [default: theirs]
    #[arg(long)]
    sync_interval_ms: Option<u32>,
}

pub async fn run(cli: &Cli) -> Result<(), Error> {
    let config = cli.sync_interval_ms.map(|ms| format!("[raft]\nsync_interval_ms = {ms}"));
    let playground = Playground::start(&Options { config, ..Options::default() }).await?;
    let mut servers = playground.servers()?;
    servers.retain(|server| server.name != LOAD);
    servers.push(Server::load());
    let stores = playground.stores().iter().map(|(_, address)| MqClient::at(&[address]));
    let mut load = Load { cli, stores: stores.collect::<MqResult<_>>()?, offset: 0 };
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    // The first round creates the records.
    load.run(100, 1).await?;
    println!("| rule | groups a call | offsets/s | p50 | p99 | servers, of all cores | callers |");
    println!("|---|--:|--:|--:|--:|--:|--:|");
    for rule in ["newest", "forward"] {
        let policy = Some(pb::OffsetPolicy { rule: Some(rule.into()), ..Default::default() });
        let request = pb::SetOffsetPolicyRequest { policy, ..Default::default() };
        load.stores[0].set_offset_policy(request).await?;
        for &per_call in &cli.per_call {
            let (before, begun) = (Sample::take(&servers), Instant::now());
            let times = load.run(per_call, cli.rounds).await?;
            let used = Sample::take(&servers).since(&before, &servers);
            let seconds = begun.elapsed().as_secs_f64();
            let [served, called] = [false, true].map(|callers| {
                let used = used.iter().filter(|usage| (usage.name == LOAD) == callers);
                100.0 * used.map(|usage| usage.cpu_s).sum::<f64>() / seconds / cores
            });
            let rate = f64::from(cli.groups * cli.queues) * f64::from(cli.rounds) / seconds;
            let [p50, p99] = [50, 99].map(|rank| times[times.len() * rank / 100]);
            println!(
                "| {rule} | {per_call} | {rate:.0} | {p50:.1?} | {p99:.1?} | {served:.1} % | {called:.1} % |"
            );
        }
    }
    playground.stop().await
}

struct Load<'a> {
    cli: &'a Cli,
    /// Calls go to all of them in turn.
    stores: Vec<MqClient>,
    offset: i64,
}

impl Load<'_> {
    /// Returns how long the calls took from when they were due, in ascending order.
    async fn run(&mut self, per_call: u32, rounds: u32) -> MqResult<Vec<Duration>> {
        let (groups, begun, mut calls) = (self.cli.groups, Instant::now(), JoinSet::new());
        for round in 0..rounds {
            self.offset += 100;
            let firsts = (0..groups).step_by(per_call as usize);
            for (first, mq) in firsts.zip(self.stores.iter().cloned().cycle()) {
                let due = begun + ROUND * round + ROUND * first / groups;
                sleep_until(due).await;
                let commits = (first..groups.min(first + per_call)).map(|group| self.commit(group));
                let commits = commits.collect();
                calls.spawn(async move { call(&mq, commits).await.map(|()| due.elapsed()) });
            }
        }
        sleep_until(begun + ROUND * rounds).await;
        let mut times = calls.join_all().await.into_iter().collect::<MqResult<Vec<_>>>()?;
        times.sort_unstable();
        Ok(times)
    }

    fn commit(&self, group: u32) -> pb::CommitOffsetsRequest {
        let offset = |queue| pb::QueueOffset {
            topic: format!("topic-{}", group % 1_000),
            broker: "broker-a".into(),
            queue,
            offset: self.offset,
        };
        pb::CommitOffsetsRequest {
            // Groups do not commit in the order of their names.
            group: format!("group-{:08x}", group.reverse_bits()),
            offsets: (0..self.cli.queues).map(offset).collect(),
            ..Default::default()
        }
    }
}

async fn call(mq: &MqClient, mut commits: Vec<pb::CommitOffsetsRequest>) -> MqResult<()> {
    if commits.len() == 1 {
        return mq.commit_offsets(commits.remove(0)).await.map(drop);
    }
    let outcomes = mq.commit_groups(pb::CommitGroupsRequest { commits }).await?.outcomes;
    let failed = outcomes.into_iter().find(|outcome| outcome.committed.is_none());
    failed.map_or(Ok(()), |outcome| Err(MqError::refused(outcome.error)))
}
