//! The other stores check that the data directory is not an old copy, before placement confirms the
//! start. `flotilla_raftstore::witness::progress` has the rules.

use super::NodeError;
use super::open::OpenedStore;
use super::server::StoreServer;
use crate::placement_agent::{COPY_WAITS, ConfirmContext, announce_waiting};
use flotilla_placement_server::witness::{remedy, report_waiting};
use flotilla_raftstore::witness::progress::{Members, Verdict};
use flotilla_raftstore::witness::{RETRY_INTERVAL, voters};
use flotilla_store::kv::KvStateMachine;
use std::collections::BTreeSet;

/// Returns at once for an original directory. A copy waits for the other stores and for placement.
/// If the directory is outdated, returns the reason.
pub(super) async fn admit(
    context: &ConfirmContext<'_>,
    opened: &mut OpenedStore,
    server: &StoreServer,
) -> Result<Option<String>, NodeError> {
    let (witness, folder) = (&server.witness, &mut opened.folder);
    let Some(member) = folder.identity().member else { return Ok(None) };
    let groups = voter_sets(&opened.machine);
    witness.set_groups(groups.clone());
    witness.set_addresses(folder.peers().into_iter().map(|(store, at)| (store.0, at)));
    let address = context.advertise.as_str();
    witness.open(&member.cluster, member.store.0, address, context.log_end).await?;
    // The addresses that placement gave last. All stores may have new ones after a restore.
    let mut addresses = None;
    loop {
        let round = witness.exchange_all(&[]).await;
        if !witness.is_copy() {
            return Ok(None);
        }
        let verdict = witness.judge(&round);
        let waits = match &verdict {
            Verdict::Wait(missing) => {
                format!("{}: {}", witness.waiting_text("store", missing), remedy("kvserver"))
            }
            _ => COPY_WAITS.to_owned(),
        };
        let Some(placement) = announce_waiting(context, folder, &waits).await? else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };
        if addresses.as_ref() != Some(&placement.addresses) {
            witness.set_addresses(placement.addresses.clone());
            addresses = Some(placement.addresses);
            continue;
        }
        let is_placement_restored = placement.restored_ms > witness.active_ms();
        let is_sole_restore = is_placement_restored && !groups.is_empty();
        match verdict {
            Verdict::Current => return Ok(None),
            Verdict::Outdated(reason) => return Ok(Some(reason)),
            // A sole store was only moved, unless placement was restored with it.
            Verdict::Restored(restore) if restore.copies.len() == 1 && !is_sole_restore => {
                return Ok(None);
            }
            Verdict::Restored(restore) => {
                let outdated = witness.accept(restore).await?;
                // Placement's copy may be newer than this one, and would reject it.
                if is_placement_restored && outdated.is_none() {
                    folder.starts_mut().vouch()?;
                }
                return Ok(outdated);
            }
            Verdict::Wait(_) => report_waiting(&server.health, &waits),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The stores that vote in each region of this store.
fn voter_sets(machine: &KvStateMachine) -> BTreeSet<Members> {
    let regions = machine.regions().into_iter().filter(|region| !region.has_ended());
    regions.map(|region| voters(&region.desc())).collect()
}
