//! Keeps a member from voting with an old copy of its directory. [`crate::witness`] has the rules.
//!
//! An outdated directory has forgotten votes, so it never runs under its id again.

use super::error::Error;
use super::identity::{Identity, REPLACE, Record};
use super::settings::Settings;
use crate::host::identity::LockedDir;
use crate::witness::progress::LEVEL;
use crate::witness::{Witness, voters};
use crate::{Store, planted};
use flotilla_base::data_dir::DataDirError;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the oldest copy of a whole restore answers the others, which need its report.
const LAST_ANSWERS: Duration = Duration::from_secs(3);

fn addresses(identity: &Identity) -> BTreeMap<u64, String> {
    let members = identity.record().members();
    members.into_iter().map(|(id, address)| (id.into(), address)).collect()
}

/// Returns when the member may vote. Only a copy waits for other members.
pub(super) async fn admit(
    settings: &Settings,
    identity: &Identity,
    witness: &Witness,
    log_end: u64,
) -> Result<(), String> {
    let wrong = |why: String| format!("dir {}: {why}", settings.dir.display());
    let cluster = identity.record().cluster().map(|id| id.to_string()).unwrap_or_default();
    let opened = witness.open(&cluster, settings.id.into(), &settings.address, log_end);
    opened.await.map_err(|error| error.0)?;
    planted!("member_asks_no_witness", return Ok(()));
    if let Some(reason) = await_verdict(settings, identity, witness).await.map_err(wrong)? {
        return Err(wrong(outdated(&reason)));
    }
    // Until the store runs, all members count as voters.
    witness.set_groups([addresses(identity).into_keys().collect()].into());
    witness.begin(log_end, LEVEL).await.map_err(|error| error.0)?;
    if witness.is_copy() { Err(wrong(outdated(ROLLED_BACK))) } else { Ok(()) }
}

const ROLLED_BACK: &str = "another member has seen a later state of it";

fn outdated(reason: &str) -> String {
    format!("the directory is an old copy: {reason}; start from the newest one, or {REPLACE}")
}

/// Returns the reason if the directory is outdated.
async fn await_verdict(
    settings: &Settings,
    identity: &Identity,
    witness: &Witness,
) -> Result<Option<String>, String> {
    let deadline = Instant::now() + Duration::from_millis(settings.first_start_timeout_ms);
    let mut logged = String::new();
    let on_wait = |waits: String| {
        let waits = format!(
            "{waits}: start them; if they are lost and no newer directory of this member has run, \
             call member::trust before the start"
        );
        if Instant::now() >= deadline {
            return Err(DataDirError(waits));
        }
        if waits != logged {
            tracing::warn!("{waits}");
            logged = waits;
        }
        // The others may have told their new addresses.
        witness.set_addresses(addresses(identity));
        Ok(())
    };
    witness.set_addresses(addresses(identity));
    let verdict = witness.await_verdict(&settings.join, "member", on_wait).await;
    let Some(outdated) = verdict.map_err(|error| error.0)? else { return Ok(None) };
    if outdated.is_restored {
        sleep(LAST_ANSWERS).await;
    }
    Ok(Some(outdated.reason))
}

/// Tells the witness whom a copy of this directory must ask.
pub(super) fn note_members(store: &Store, identity: &Identity, witness: &Witness) {
    let groups = store.groups();
    if !groups.is_empty() {
        witness.set_groups(groups.iter().map(|view| voters(&view.record.desc)).collect());
    }
    witness.set_addresses(addresses(identity));
}

/// Exchanges progress while the member runs. Returns if its directory turns out to be rolled back.
pub(super) async fn exchange_progress(
    store: &Store,
    identity: &Identity,
    witness: &Witness,
) -> Error {
    let observe = || {
        note_members(store, identity, witness);
        (store.log_end(), LEVEL)
    };
    witness.run(observe).await;
    Error::Failed(outdated(ROLLED_BACK))
}

/// Declares that the copy in `dir` is the newest state of its member, which then starts without
/// asking the others. If a newer directory has run, acknowledged writes can be lost.
///
/// # Errors
/// [`Error::Start`] if a member runs in `dir`, or none has run there.
pub fn trust(dir: impl AsRef<Path>) -> Result<(), Error> {
    let failed = |error: DataDirError| Error::Start(error.0);
    let Some(locked) = LockedDir::<Record>::lock_existing(dir.as_ref()).map_err(failed)? else {
        let (dir, remedy) = (dir.as_ref().display(), "name the member's directory");
        return Err(Error::Start(format!("dir {dir}: no member has run in it: {remedy}")));
    };
    Witness::vouch(locked.files(), false).map_err(failed)
}
