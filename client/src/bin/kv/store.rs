//! `store`: orders about one store.

use clap::Subcommand;
use flotilla_client::{Client, Error, Refusal, pb};
use serde_json::json;

use crate::failure::Failure;
use crate::output::Output;

#[derive(Subcommand, Debug)]
pub enum StoreCommand {
    /// Give up a stopped store for good: its replicas are replaced now, and its folder is refused
    #[command(after_help = "Example:\n  kv store remove 3")]
    Remove {
        /// Its number, as `kv stores` shows it
        store: u64,
        /// Even if it seems to run, or a group has no majority without it
        #[arg(long)]
        force: bool,
    },
}

pub async fn execute(
    client: &Client,
    command: &StoreCommand,
    out: &mut Output,
) -> Result<(), Failure> {
    let StoreCommand::Remove { store, force } = *command;
    let refused = |message| Err(Error::NotApplied { kind: Refusal::Refused, message }.into());
    let routes = client.routes().await?;
    let Some(pb::Store { replicas, .. }) = routes.stores.iter().find(|s| s.store == store) else {
        return refused(format!("there is no store {store}: see `kv stores`"));
    };
    if let Some(group) = group_that_needs(&routes, store).filter(|_| !force) {
        return refused(format!(
            "group {group} has no majority without store {store}: bring stores back, or see `kv admin group \
             recover --help`"
        ));
    }
    client.admin().give_up_stores(&[store], force).await?;
    if out.json {
        return out.object(&json!({"store": store, "state": "lost", "replicas": replicas}));
    }
    out.line(&format!(
        "store {store} is given up; replicas to replace: {replicas}, see `kv status`"
    ))
}

fn group_that_needs(routes: &pb::RoutesResponse, store: u64) -> Option<u64> {
    /// The roles that vote in each half of a joint configuration.
    const HALVES: [&[&str]; 2] = [&["voter", "incoming"], &["voter", "outgoing", "demoting"]];
    let needs = |region: &&pb::Region| {
        let others = routes.stores.iter().filter(|s| s.store != store && s.state == "up");
        let working = others.filter(|s| {
            !s.quarantined.contains(&region.group) && !s.missing.contains(&region.group)
        });
        HALVES.iter().any(|roles| {
            let voters = region.replicas.iter().filter(|r| roles.contains(&&*r.role));
            let voters: Vec<u64> = voters.map(|voter| voter.store).collect();
            let left = working.clone().filter(|s| voters.contains(&s.store)).count();
            voters.contains(&store) && left * 2 <= voters.len()
        })
    };
    routes.regions.iter().find(needs).map(|region| region.group)
}
