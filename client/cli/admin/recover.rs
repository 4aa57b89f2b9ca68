//! `admin group recover`: prints the recovery plan and executes it group by group.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use flotilla_client::recover::{
    GroupRecovery, KeyRange, Plan, Resumption, Survivor, UnusableReplica,
};
use flotilla_client::{Client, Error, Refusal};
use serde_json::json;

use super::args::Recover;
use crate::failure::Failure;
use crate::output::{Output, table};

pub async fn execute(client: &Client, args: &Recover, out: &mut Output) -> Result<(), Failure> {
    let Recover { group, lost_stores: lost, dry_run, id, without_damaged, force } = args;
    let (dry_run, without_damaged, force) = (*dry_run, *without_damaged, *force);
    // 0 = every group.
    let group = group.unwrap_or(0);
    let admin = client.admin();
    // The plan covers all groups, because the lost stores are rejected for all of them.
    let mut plan = admin.plan_recovery(lost, None).await?;
    if group != 0 && !plan.knows(group) {
        let message = format!("group {group} is unknown: `kv regions` lists the groups");
        return Err(Error::NotApplied { kind: Refusal::Refused, message }.into());
    }
    let listed = |recovery: &&GroupRecovery| group == 0 || recovery.group == group;
    let listed: Vec<&GroupRecovery> = plan.fates.iter().filter(listed).collect();
    let resumptions = plan.resumptions(without_damaged);
    let fenced: Vec<u64> = resumptions.iter().filter(|r| r.fenced).map(|r| r.group).collect();
    // If no group continues without them, the stores are still useful when they come back.
    let needed = !fenced.is_empty()
        || listed.iter().any(|recovery| recovery.refusal(without_damaged).is_none());
    let turned_away = if needed || force { &lost[..] } else { &[] };
    plan.not_down.retain(|store| turned_away.contains(store) && !force);
    if dry_run || !out.json {
        show(&plan, turned_away, without_damaged, out)?;
    }
    if !fenced.is_empty() {
        let line = format!("left fenced by an earlier recovery: groups {}", list(&fenced));
        out.result(&json!({"group": null, "unfinished": fenced}), &line)?;
    } else if listed.is_empty() {
        print_nothing_to_recover(group, &plan, turned_away, out)?;
    }
    if dry_run {
        print_ranges(&resumptions, &plan.lost_keys(), out)?;
        if !out.json {
            if !lost.is_empty() {
                out.line(&rejected_stores_line(turned_away, "that would be rejected"))?;
            }
            if let Some(store) = plan.not_down.first() {
                let what = "stop it first (--force: it only seems to be there)";
                out.line(&format!("would be refused: store {store} is not down: {what}"))?;
            }
            out.line("dry run: nothing was changed")?;
        }
        return Ok(());
    }
    if !turned_away.is_empty() {
        admin.give_up_stores(turned_away, force).await?;
    }
    if !out.json && !lost.is_empty() {
        out.line(&rejected_stores_line(turned_away, "rejected from now on"))?;
    }
    let operation = format!("{:032x}", id.unwrap_or_else(rand::random));
    let failure = |error: Error| error.with_context(&format!("operation {operation}"));
    let report = admin
        .recover_groups(&plan, args.group, without_damaged, &operation)
        .await
        .map_err(failure)?;
    for (recovery, outcome) in &report.groups {
        print_outcome(recovery, turned_away, &operation, outcome.as_ref().err(), out)?;
    }
    print_ranges(&report.resumptions, &report.lost_keys, out)?;
    Ok(report.into_result().map_err(failure)?)
}

fn print_nothing_to_recover(
    group: u64,
    plan: &Plan,
    turned_away: &[u64],
    out: &mut Output,
) -> Result<(), Failure> {
    let mut line = format!("nothing to recover in group {group}: it is not among those shown");
    if plan.fates.is_empty() {
        line =
            "nothing to recover: every group has a leader, or a majority that is left (one whose \
                leader has just died counts as led for a few seconds more)"
                .to_owned();
    }
    let group = (group != 0).then_some(group);
    let object = json!({"group": group, "nothing_to_recover": true, "turned_away": turned_away});
    out.result(&object, &line)
}

fn rejected_stores_line(stores: &[u64], what: &str) -> String {
    if stores.is_empty() {
        let why = "no group goes on without them; --force does it all the same";
        return format!("stores {what}: none ({why})");
    }
    format!("stores {what}: {}", list(stores))
}

fn print_outcome(
    recovery: &GroupRecovery,
    turned_away: &[u64],
    operation: &str,
    failed: Option<&Error>,
    out: &mut Output,
) -> Result<(), Failure> {
    let group = recovery.group;
    if out.json {
        let mut line = object(recovery, turned_away);
        match failed {
            None => line["operation"] = json!(operation),
            Some(error) => line["error"] = json!(error.message()),
        }
        return out.object(&line);
    }
    let line = match failed {
        None => {
            let Survivor { replica, store, .. } =
                recovery.survivor.as_ref().expect("without one it is refused");
            format!("ok group={group} replica={replica} store={store} operation={operation}")
        }
        Some(error) => format!("failed group={group}: {}", error.message()),
    };
    out.line(&line)
}

/// Prints the regions that do not simply serve what they had.
fn print_ranges(
    resumptions: &[Resumption],
    lost: &[KeyRange],
    out: &mut Output,
) -> Result<(), Failure> {
    let range = |keys: &KeyRange| json!({"start_b64": BASE64.encode(&keys.start), "end_b64": BASE64.encode(&keys.end)});
    for Resumption { group, keeps, gives_up, replaces, obstacle, .. } in resumptions {
        if let Some(why) = obstacle {
            out.result(
                &json!({"group": group, "fenced": why}),
                &format!("stays fenced: group={group}: {why}"),
            )?;
        } else if !gives_up.is_empty() || !replaces.is_empty() {
            let mut line = format!("out of date: group={group} keeps {}", list(keeps));
            if !gives_up.is_empty() {
                line += &format!("; later regions have {}", list(gives_up));
            }
            if !replaces.is_empty() {
                line += &format!("; its older records replace groups {}", list(replaces));
            }
            let [keeps, gives_up] =
                [keeps, gives_up].map(|all| all.iter().map(range).collect::<Vec<_>>());
            let object =
                json!({"group": group, "keeps": keeps, "gives_up": gives_up, "replaces": replaces});
            out.result(&object, &line)?;
        }
    }
    lost.iter().try_for_each(|keys| {
        out.result(
            &json!({"group": null, "lost_keys": range(keys)}),
            &format!("no replica is left of the keys {keys}"),
        )
    })
}

fn list(items: &[impl ToString]) -> String {
    let items: Vec<String> = items.iter().map(ToString::to_string).collect();
    if items.is_empty() { "nothing".to_owned() } else { items.join(", ") }
}

fn show(
    plan: &Plan,
    turned_away: &[u64],
    without_damaged: bool,
    out: &mut Output,
) -> Result<(), Failure> {
    if out.json {
        for recovery in &plan.fates {
            let mut line = object(recovery, turned_away);
            line["not_down"] = json!(plan.not_down);
            out.object(&line)?;
        }
        return Ok(());
    }
    if plan.fates.is_empty() {
        return Ok(());
    }
    let mut rows = table(&[
        "GROUP",
        "REGION",
        "VOTERS LEFT",
        "GOES ON AT STORE",
        "REPLICA",
        "LOG ENDS (TERM, INDEX)",
        "COMMIT",
    ]);
    for recovery in &plan.fates {
        let left = format!("{} of {}", recovery.left, recovery.voters);
        let mut row = vec![recovery.group.to_string(), recovery.region.to_string(), left];
        row.extend(match &recovery.survivor {
            Some(Survivor { replica, store, last_term, last_index, commit }) => vec![
                store.to_string(),
                replica.to_string(),
                format!("{last_term}, {last_index}"),
                commit.to_string(),
            ],
            None if recovery.unable.is_empty() => vec!["none: its data is gone".to_owned()],
            None => vec!["none: what is left is damaged".to_owned()],
        });
        rows.add_row(row);
    }
    out.table(&rows)?;
    for recovery in plan.fates.iter().filter(|recovery| !recovery.gone.is_empty()) {
        let gone: Vec<String> = recovery.gone.iter().map(u64::to_string).collect();
        let (group, gone) = (recovery.group, gone.join(","));
        out.line(&format!("counts as lost: group={group} replicas={gone}: damaged, or destroyed"))?;
    }
    for recovery in &plan.fates {
        for UnusableReplica { replica, store, why } in &recovery.unable {
            let group = recovery.group;
            let is_given_up = recovery.refusal(without_damaged).is_none();
            let fate = if is_given_up { "damaged, and given up" } else { "cannot go on" };
            out.line(&format!("{fate}: group={group} replica={replica} store={store}: {why}"))?;
        }
    }
    out.line(
        "what only the lost had is lost: writes that were acknowledged behind the end of these logs",
    )
}

fn object(recovery: &GroupRecovery, turned_away: &[u64]) -> serde_json::Value {
    let GroupRecovery { group, region, voters, left, gone, survivor, unable } = recovery;
    let mut object =
        json!({"group": group, "region": region, "voters": voters, "voters_left": left});
    let fields = object.as_object_mut().expect("an object");
    match survivor {
        Some(Survivor { replica, store, last_term, last_index, commit }) => {
            fields.insert("replica".into(), json!(replica));
            fields.insert("store".into(), json!(store));
            fields.insert("last_term".into(), json!(last_term));
            fields.insert("last_index".into(), json!(last_index));
            fields.insert("commit".into(), json!(commit));
        }
        None if unable.is_empty() => drop(fields.insert("gone".into(), json!(true))),
        None => drop(fields.insert("damaged".into(), json!(true))),
    }
    let unable = unable.iter().map(
        |UnusableReplica { replica, store, why }| json!({"replica": replica, "store": store, "why": why}),
    );
    fields.insert("unable".into(), unable.collect());
    fields.insert("count_as_lost".into(), json!(gone));
    fields.insert("turned_away".into(), json!(turned_away));
    object
}
