//! `kv mq follow`, and how other commands report the brokers that they have changed.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use clap::Subcommand;
use flotilla_client::mq::{ErrorKind, MqClient, MqError, MqStream, pb};
use futures::TryStreamExt;
use serde_json::json;

use super::context::{Context, NameParser};
use super::journal;
use crate::common::parse_timeout;
use crate::failure::{Failure, print_note};

/// The client repeats a call after a quarter of its timeout. That must outlast a silent broker.
pub const BROKERS_TIMEOUT: Duration = Duration::from_secs(120);
const INTERVAL_MS: u64 = 2_000;
const OFF: &str = "off";
const OBSERVE: &str = "observe";
const REPAIR: &str = "repair";
const LEFT_OUT: &str = "a restore leaves out users, filters, and the progress of delayed, timed, \
    transactional and unacknowledged POP messages; `kv mq audit` names anything else";

#[derive(Subcommand, Debug)]
pub enum FollowCommand {
    /// Turn following on. Without --observe, Flotilla repairs the brokers, and sends them your changes
    /// of topics, consumer groups and offsets
    #[command(
        after_help = "Examples:\n  kv mq follow on --observe\n  kv mq follow on --cluster prod\n\n\
        Without the flag --cluster, it applies to all queue clusters, whatever FLOTILLA_CLUSTER says.\n\
        For brokers with ACL, start the servers with --rocketmq-broker-credentials-file."
    )]
    On {
        /// Only copy, and never write to a broker. `kv mq follow journal` shows what a repair would write
        #[arg(long)]
        observe: bool,
        /// The pause between two reads of a master's consumer groups and offsets, for all queue
        /// clusters [default: 2s; with --observe or --cluster, the current pause]
        #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
        every: Option<Duration>,
    },
    /// Turn following off, for all queue clusters or for that of the flag --cluster. The catalog keeps
    /// its records
    #[command(after_help = "Example:\n  kv mq follow off")]
    Off,
    /// Print what Flotilla has written to the masters, and what it would write
    #[command(after_help = "\
States:
  confirmed    the master has applied it
  failed       the master has rejected it
  unconfirmed  it may have been sent
  observed     it would have been sent without --observe
  pending      the broker set receives it when it returns
  doubtful     only `kv mq follow restore` sends it

Example:
  kv mq follow journal broker-a")]
    Journal {
        /// Only this broker set
        #[arg(value_parser = NameParser)]
        broker: Option<String>,
    },
    /// Print the setting, and the state of each broker set
    #[command(after_help = "Example:\n  kv mq follow status")]
    Status,
    /// Compare the masters with the catalog. Exits with 1 if one differs
    #[command(after_help = "Example:\n  kv mq follow drift broker-a")]
    Drift {
        /// Only this broker set
        #[arg(value_parser = NameParser)]
        broker: Option<String>,
    },
    /// Send the stored topics, consumer groups and offsets to a master that has lost them
    #[command(after_help = "Example:\n  kv mq follow restore broker-a")]
    Restore {
        /// The broker set
        #[arg(value_parser = NameParser)]
        broker: String,
    },
    /// Replace the stored records with what a master has. For a broker set that is no longer
    /// registered, only stop following it
    #[command(after_help = "Example:\n  kv mq follow accept broker-a")]
    Accept {
        /// The broker set
        #[arg(value_parser = NameParser)]
        broker: String,
    },
}

impl FollowCommand {
    pub async fn run(&self, cx: &mut Context<'_>) -> Result<(), Failure> {
        let cluster = cx.named_cluster.unwrap_or_default().to_owned();
        let (broker, action) = match self {
            Self::On { observe, every } => {
                let interval_ms =
                    every.map(|it| it.as_millis().max(1).try_into().unwrap_or(u64::MAX));
                return set(cx, if *observe { OBSERVE } else { REPAIR }, interval_ms).await;
            }
            Self::Off => return set(cx, OFF, None).await,
            Self::Journal { broker } => {
                let broker = broker.clone().unwrap_or_default();
                let request = pb::ReadBrokerJournalRequest { cluster, broker };
                let writes = cx.mq().await?.read_broker_journal(request).await;
                return journal::print(cx, writes.map_err(|it| too_old(it, "journal"))?).await;
            }
            Self::Status => return status(cx).await,
            Self::Drift { broker } => {
                let request =
                    pb::GetDriftRequest { cluster, broker: broker.clone().unwrap_or_default() };
                let reports = cx.mq().await?.get_drift(request).await?;
                return print_drift(cx, reports, None).await;
            }
            Self::Restore { broker } => (broker.clone(), ["restore", "restored"]),
            Self::Accept { broker } => (broker.clone(), ["accept", "accepted"]),
        };
        let request = pb::ResolveDriftRequest { cluster, broker, action: action[0].to_owned() };
        let reports = cx.mq().await?.resolve_drift(request).await?;
        if matches!(self, Self::Restore { .. }) && !cx.out.json {
            print_note(false, LEFT_OUT);
        }
        print_drift(cx, reports, Some(action[1])).await
    }
}

async fn set(cx: &mut Context<'_>, mode: &str, interval_ms: Option<u64>) -> Result<(), Failure> {
    let cluster = match cx.cluster_flag {
        Some("") => return Err(Failure::Usage("--cluster must not be empty".to_owned())),
        None if mode == OFF => return set_all(cx, 0).await,
        None if mode == REPAIR => return set_all(cx, interval_ms.unwrap_or(INTERVAL_MS)).await,
        flag => flag.unwrap_or_default().to_owned(),
    };
    let (mode, interval_ms) = (mode.to_owned(), interval_ms.unwrap_or(0));
    let request = pb::SetFollowModeRequest { cluster, mode, interval_ms };
    let modes = cx.mq().await?.set_follow_mode(request).await;
    let modes = modes.map_err(|error| too_old(error, "--observe and no --cluster"))?;
    print_setting(cx, &modes, &[])
}

/// Uses the method that servers of every version have.
async fn set_all(cx: &mut Context<'_>, interval_ms: u64) -> Result<(), Failure> {
    let mq = cx.mq().await?;
    let before = modes(&mq).await?.unwrap_or_default();
    let following = mq.set_following(pb::SetFollowingRequest { interval_ms }).await?;
    if before.clusters.values().chain([&before.mode]).any(|mode| mode == OBSERVE) {
        let now = match interval_ms {
            0 => "no queue cluster is followed",
            _ => "Flotilla now writes to the brokers of all queue clusters",
        };
        print_note(cx.out.json, &format!("this ends the observation: {now}"));
    }
    cx.result(&following, &setting(&plain_modes(&following)))
}

/// `None` from a server of version 0.4 or earlier.
async fn modes(mq: &MqClient) -> Result<Option<pb::FollowModes>, Failure> {
    match mq.get_follow_modes(pb::GetFollowModesRequest {}).await {
        Err(error) if error.is_unimplemented() => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

/// What `SetFollowing` means.
fn plain_modes(&pb::Following { interval_ms, .. }: &pb::Following) -> pb::FollowModes {
    let mode = if interval_ms == 0 { OFF } else { REPAIR };
    pb::FollowModes { interval_ms, mode: mode.to_owned(), ..Default::default() }
}

fn too_old(error: MqError, feature: &str) -> Failure {
    match error.is_unimplemented() {
        true => Failure::refused(format!(
            "before version 0.5, following has no {feature}: upgrade all stores and gates first. \
             Nothing was changed ({})",
            error.message
        )),
        false => error.into(),
    }
}

/// The age of the copy of each followed broker set of the queue cluster.
pub async fn copy_ages(cx: &Context<'_>, mq: &MqClient) -> BTreeMap<String, Duration> {
    // An older server lacks the method, and a user can lack the right.
    let following = mq.get_following(pb::GetFollowingRequest {}).await.unwrap_or_default();
    let sets = following.sets.into_iter().filter(|it| it.cluster == cx.cluster() && it.read_ms > 0);
    sets.map(|set| (set.broker, age_of(set.read_ms))).collect()
}

fn age_of(time_ms: u64) -> Duration {
    (UNIX_EPOCH + Duration::from_millis(time_ms)).elapsed().unwrap_or_default()
}

fn setting(modes: &pb::FollowModes) -> String {
    let word = |mode: &str| match mode {
        REPAIR => "on".to_owned(),
        OBSERVE => "observing".to_owned(),
        other => other.to_owned(),
    };
    let own = modes.clusters.iter().map(|(cluster, mode)| format!("{cluster}: {}; ", word(mode)));
    let own: String = own.collect();
    let others = if own.is_empty() { "" } else { "other queue clusters: " };
    let line = format!("{own}{others}{}", word(&modes.mode));
    let separator = if own.is_empty() { ',' } else { ';' };
    match modes.interval_ms {
        0 => line,
        pause => format!("{line}{separator} every {:?}", Duration::from_millis(pause)),
    }
}

fn print_setting(
    cx: &mut Context<'_>,
    modes: &pb::FollowModes,
    sets: &[pb::FollowedSet],
) -> Result<(), Failure> {
    let pb::FollowModes { interval_ms, mode, clusters } = modes;
    let object =
        json!({"interval_ms": interval_ms, "sets": sets, "mode": mode, "clusters": clusters});
    cx.result(&object, &setting(modes))
}

async fn status(cx: &mut Context<'_>) -> Result<(), Failure> {
    let mq = cx.mq().await?;
    // First, so that the client turns to a server that knows the modes.
    let modes = modes(&mq).await?;
    let mut following = mq.get_following(pb::GetFollowingRequest {}).await?;
    let modes = modes.unwrap_or_else(|| plain_modes(&following));
    following.sets.retain(|set| cx.named_cluster.is_none_or(|cluster| cluster == set.cluster));
    print_setting(cx, &modes, &following.sets)?;
    if cx.out.json || following.sets.is_empty() {
        return Ok(());
    }
    cx.rows(["CLUSTER", "BROKER", "MASTER", "COPIED", "STATE"], &following.sets, |set| {
        let pb::FollowedSet { cluster, broker, address, read_ms, error, held } = set.clone();
        let age = age_of(read_ms);
        let copied = if read_ms == 0 { "never".into() } else { format!("{} s ago", age.as_secs()) };
        let state = match () {
            () if !error.is_empty() => format!("failing: {error}"),
            () if !held.is_empty() => format!("held: {held}; see `kv mq follow drift`"),
            () if read_ms == 0 => "starting".to_owned(),
            () if modes.clusters.get(&cluster).unwrap_or(&modes.mode) == OBSERVE => {
                "observing".to_owned()
            }
            () => "following".to_owned(),
        };
        [cluster, broker, address, copied, state]
    })
}

/// `done` says how the differences were resolved.
async fn print_drift(
    cx: &mut Context<'_>,
    mut reports: MqStream<pb::BrokerDrift>,
    done: Option<&str>,
) -> Result<(), Failure> {
    let (mut failed, mut differs) = (Vec::new(), false);
    while let Some(report) = reports.try_next().await? {
        let pb::BrokerDrift { cluster, broker, count, error, .. } = &report;
        let summary = match done {
            _ if !error.is_empty() => format!("failed: {error}"),
            Some(_) if report.address.is_empty() => "is no longer followed".to_owned(),
            Some(done) => format!("{} of {count} differences {done}", count - report.failed),
            None => format!("{count} differences"),
        };
        cx.result(&report, &format!("{cluster}/{broker}: {summary}"))?;
        let listed = if cx.out.json { &[][..] } else { &report.differences[..] };
        for item in listed {
            let mut line = format!("  {} {} {}", item.state, item.kind, item.name);
            for (lead, text) in [(": ", &item.detail), ("; failed: ", &item.error)] {
                line.extend((!text.is_empty()).then(|| format!("{lead}{text}")));
            }
            cx.result(item, &line)?;
        }
        cx.out.flush()?;
        differs |= *count > 0;
        failed.extend((!error.is_empty() || report.failed > 0).then(|| broker.clone()));
    }
    let names = failed.join(", ");
    match done {
        None if !failed.is_empty() => {
            Err(MqError::unavailable(format!("not compared: {names}")).into())
        }
        None if differs => Err(Failure::Exit(1)),
        Some(_) if !failed.is_empty() => {
            Err(MqError::unknown(format!("{names} still differs: see `kv mq follow drift`")).into())
        }
        _ => Ok(()),
    }
}

/// How a command changes topics, consumer groups or offsets: in the catalog alone, or on brokers too.
pub struct Route {
    /// The client for the change.
    pub mq: MqClient,
    is_following: bool,
}

impl Route {
    /// Asks whether following is on, if the change `concerns_brokers`.
    pub async fn of(
        cx: &Context<'_>,
        mq: &MqClient,
        concerns_brokers: bool,
    ) -> Result<Route, Failure> {
        let mut route = Route { mq: mq.clone(), is_following: false };
        if concerns_brokers {
            // A server of version 0.2 also knows this method.
            route.is_following = match mq.get_auto_import(pb::GetAutoImportRequest {}).await {
                Err(error) if error.kind == ErrorKind::Unavailable => return Err(error.into()),
                answer => answer.is_ok_and(|auto| auto.following),
            };
        }
        if route.is_following {
            route.mq = mq.with_timeout(cx.common.timeout.max(BROKERS_TIMEOUT));
        }
        Ok(route)
    }

    /// Prints the brokers that have confirmed the change.
    pub fn report(
        &self,
        cx: &mut Context<'_>,
        brokers: &[pb::BrokerOutcome],
    ) -> Result<(), Failure> {
        if self.is_following && brokers.is_empty() && !cx.out.json {
            print_note(false, &format!("no running broker of {} was changed", cx.cluster()));
        }
        for outcome in brokers {
            if !cx.out.json {
                cx.result(
                    outcome,
                    &format!("{}: confirmed by {}", outcome.broker, outcome.address),
                )?;
            }
        }
        Ok(())
    }
}
