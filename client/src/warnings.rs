//! What is wrong with stores, for `kv status` and placement's alerts. Not part of the API.

use crate::pb;

/// Warnings that need an operator's action.
pub fn warnings(stores: &[pb::Store]) -> Vec<String> {
    let gone = stores.iter().filter(|s| ["down", "lost"].contains(&&*s.state) && s.replicas > 0);
    let gone = gone.map(|pb::Store { store, state, replicas, repair, .. }| {
        let advice = format!("start it on its --dir; if that is lost: `kv store remove {store}`");
        let next = if repair.is_empty() { &advice } else { repair };
        format!("store {store} is {state} and has {replicas} replicas; {next}")
    });
    let unreachable = stores.iter().filter(|store| !store.unreachable.is_empty());
    let unreachable = unreachable.map(|store| {
        format!(
            "store {} is up and cannot be reached by others: {}; do not stop another store before \
             that is mended",
            store.store, store.unreachable
        )
    });
    let missing =
        stores.iter().flat_map(|store| store.missing.iter().map(move |group| (store, group)));
    let missing = missing.map(|(pb::Store { store, .. }, group)| {
        format!(
            "store {store} has lost its replica of group {group}: `kv admin group rebuild {group} --store {store}`"
        )
    });
    let waiting = stores.iter().filter(|store| !store.waiting.is_empty());
    let waiting = waiting.map(|store| store.waiting.clone());
    let lines = gone.chain(unreachable).chain(missing);
    let lines = lines.chain(waiting).chain(stores.iter().filter_map(quarantine_warning));
    lines.chain(stores.iter().filter_map(divergence_warning)).collect()
}

fn divergence_warning(store: &pb::Store) -> Option<String> {
    let (first, others) = store.diverged.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "store {} had a replica that differed from others in group {first}{more}; run `kv admin \
         check {first}`, then inspect and delete the files in diverged/ of its data directory",
        store.store
    ))
}

fn quarantine_warning(store: &pb::Store) -> Option<String> {
    let (first, others) = store.quarantined.split_first()?;
    let more =
        if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!(
        "store {} has a quarantined replica of group {first}{more}; if it is not rebuilt by itself, \
         `kv admin group describe {first}` says why",
        store.store
    ))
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
