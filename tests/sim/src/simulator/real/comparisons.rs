//! An administrator has the replicas of regions compared.

use super::Programs;
use super::workload::pause;
use crate::simulator::api::{Checked, ensure};
use crate::simulator::world::World;

/// Compares the regions of `keys` again and again. No replica is altered, so none may differ.
pub(in crate::simulator) fn start(
    programs: &mut Programs,
    world: &mut World,
    keys: &'static [&str],
) {
    programs.spawn(world, "administrator", async move |work| {
        let client = work.connect().await;
        for key in keys.iter().cycle() {
            pause(200).await;
            let Ok(found) = work.note(client.admin().check_region(*key, 0).await) else { continue };
            ensure(found.outcome != "different", || format!("a false alarm: {found:?}"))?;
            work.last_error.set(format!("{found:?}"));
            let is_complete = found.outcome == "equal";
            work.count(if is_complete {
                "comparisons completed"
            } else {
                "comparisons incomplete"
            });
            if is_complete && work.is_closed.get() {
                break;
            }
        }
        Ok(())
    });
}

/// Compares the first region once. The replica on `node` must get the verdict `state`.
pub(in crate::simulator) fn expect_state(
    programs: &mut Programs,
    world: &mut World,
    node: usize,
    state: &'static str,
) -> Checked {
    let store = world.nodes[node].store.0;
    programs.spawn(world, "administrator", async move |work| {
        let found = work.connect().await.admin().check_region("", 0).await;
        let found = found.map_err(|error| error.to_string())?;
        let has_state = found.replicas.iter().any(|it| it.store == store && it.state == state);
        ensure(has_state, || format!("store {store} does not get the verdict '{state}': {found:?}"))
    });
    programs.await_clients(world)
}
