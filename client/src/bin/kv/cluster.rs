//! `status`, `regions`, `stores`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use flotilla_client::{Client, escape, pb};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::{Output, table};

pub async fn status(client: &Client, out: &mut Output) -> Result<(), Failure> {
    let routes = client.routes().await?;
    let stores_up = routes.stores.iter().filter(|store| store.state == "up").count();
    let leaders = routes.regions.iter().filter(|region| region.leader_store != 0).count();
    let (cluster, stores, regions) = (&routes.cluster, routes.stores.len(), routes.regions.len());
    if out.json {
        return out.object(&json!({
            "cluster": cluster,
            "stores": stores,
            "stores_up": stores_up,
            "regions": regions,
            "leaders": leaders,
        }));
    }
    out.line(&format!("cluster  {cluster}"))?;
    out.line(&format!("stores   {stores_up} of {stores} up"))?;
    out.line(&format!("regions  {leaders} of {regions} with a leader"))?;
    warnings(&routes.stores).iter().try_for_each(|line| out.line(line))
}

/// Warnings that need an operator's action.
fn warnings(stores: &[pb::Store]) -> Vec<String> {
    let gone = stores.iter().filter(|s| ["down", "lost"].contains(&&*s.state) && s.replicas > 0);
    let gone = gone.map(|pb::Store { store, state, replicas, repair, .. }| {
        let advice = format!("start it on its --dir; if that is lost: `kv store remove {store}`");
        let next = if repair.is_empty() { &advice } else { repair };
        format!("warning  store {store} is {state} and has {replicas} replicas; {next}")
    });
    let unreachable = stores.iter().filter(|store| !store.unreachable.is_empty());
    let unreachable = unreachable.map(|store| {
        format!(
            "warning  store {} is up and cannot be reached by others: {}; do not stop another store before \
             that is mended",
            store.store, store.unreachable
        )
    });
    let missing =
        stores.iter().flat_map(|store| store.missing.iter().map(move |group| (store, group)));
    let missing = missing.map(|(pb::Store { store, .. }, group)| {
        format!(
            "warning  store {store} has lost its replica of group {group}: `kv admin group rebuild {group} --store {store}`"
        )
    });
    let waiting = stores.iter().filter(|store| !store.waiting.is_empty());
    let waiting = waiting.map(|store| format!("warning  {}", store.waiting));
    let lines = gone.chain(unreachable).chain(missing);
    lines.chain(waiting).chain(stores.iter().filter_map(quarantine_warning)).collect()
}

fn quarantine_warning(store: &pb::Store) -> Option<String> {
    let (first, others) = store.quarantined.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "warning  store {} has a quarantined replica of group {first}{more}; if it is not rebuilt by itself, \
         `kv admin group describe {first}` says why",
        store.store
    ))
}

pub async fn regions(client: &Client, out: &mut Output) -> Result<(), Failure> {
    let mut regions = client.routes().await?.regions;
    regions.sort_by(|a, b| a.start.cmp(&b.start));
    if out.json {
        for region in &regions {
            out.object(&region_object(region))?;
        }
        return Ok(());
    }
    let mut table = table(&["REGION", "GROUP", "START", "END", "EPOCH", "LEADER", "REPLICAS"]);
    for region in &regions {
        let epoch = region.epoch.unwrap_or_default();
        let replicas: Vec<String> = region
            .replicas
            .iter()
            .map(|replica| format!("{}@{} {}", replica.replica, replica.store, replica.role))
            .collect();
        table.add_row([
            region.region.to_string(),
            region.group.to_string(),
            bound(&region.start),
            bound(&region.end),
            format!("{}.{}", epoch.version, epoch.members),
            leader_text(region.leader_store),
            replicas.join(", "),
        ]);
    }
    out.table(&table)
}

fn region_object(region: &pb::Region) -> Value {
    let epoch = region.epoch.unwrap_or_default();
    let replicas: Vec<Value> = region
        .replicas
        .iter()
        .map(|replica| {
            json!({"replica": replica.replica, "store": replica.store, "role": replica.role})
        })
        .collect();
    json!({
        "region": region.region,
        "group": region.group,
        "start_b64": BASE64.encode(&region.start),
        "end_b64": BASE64.encode(&region.end),
        "epoch": {"version": epoch.version, "members": epoch.members},
        "leader_store": region.leader_store,
        "replicas": replicas,
    })
}

pub async fn stores(client: &Client, out: &mut Output) -> Result<(), Failure> {
    let mut stores = client.routes().await?.stores;
    stores.sort_by_key(|store| store.store);
    if out.json {
        for store in &stores {
            let mut object = json!({
                "store": store.store,
                "address": store.address,
                "state": store.state,
                "leaders": store.leaders,
                "replicas": store.replicas,
            });
            if !store.unreachable.is_empty() {
                object["unreachable"] = store.unreachable.as_str().into();
            }
            if !store.missing.is_empty() {
                object["missing"] = store.missing.clone().into();
            }
            if !store.repair.is_empty() {
                object["repair"] = store.repair.as_str().into();
            }
            if !store.waiting.is_empty() {
                object["waiting"] = store.waiting.as_str().into();
            }
            if !store.quarantined.is_empty() {
                object["quarantined"] = store.quarantined.clone().into();
            }
            out.object(&object)?;
        }
        return Ok(());
    }
    let mut table = table(&["STORE", "ADDRESS", "STATE", "LEADERS", "REPLICAS"]);
    for store in stores {
        table.add_row([
            store.store.to_string(),
            store.address,
            match store.unreachable.is_empty() {
                true => store.state,
                false => format!("{}, not reached", store.state),
            },
            store.leaders.to_string(),
            store.replicas.to_string(),
        ]);
    }
    out.table(&table)
}

/// Tables trim spaces at the edges of their cells.
fn bound(key: &[u8]) -> String {
    escape::escape(key).replace(' ', "\\x20")
}

fn leader_text(store: u64) -> String {
    if store == 0 { "none".to_owned() } else { store.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(store: u64, address: &str, state: &str, replicas: u64) -> pb::Store {
        pb::Store {
            store,
            address: address.into(),
            state: state.into(),
            replicas,
            ..pb::Store::default()
        }
    }

    #[test]
    fn a_store_that_is_down_is_named_while_it_has_replicas() {
        let lines = warnings(&[store(1, "a:1", "down", 0), store(2, "b:1", "down", 8)]);
        assert!(lines.len() == 1 && lines[0].contains("kv store remove 2"), "{lines:?}");
    }

    #[test]
    fn a_store_that_others_do_not_reach_is_named() {
        let mistyped = pb::Store { unreachable: "refused".into(), ..store(3, "c:1", "up", 8) };
        let lines = warnings(&[store(1, "a:1", "up", 8), mistyped]);
        assert_eq!(lines.len(), 1);
        assert!(lines[0].contains("store 3") && lines[0].contains("refused"), "{}", lines[0]);
    }

    #[test]
    fn replicas_that_are_gone_are_named() {
        let lines = warnings(&[pb::Store { missing: vec![4, 9], ..store(2, "b:1", "up", 8) }]);
        assert_eq!(lines.len(), 2);
        assert!(lines[1].ends_with("`kv admin group rebuild 9 --store 2`"), "{}", lines[1]);
    }
}
