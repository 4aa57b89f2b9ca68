//! Keeps one copy for each message store that has had a set's name.
//!
//! The catalog has the copy of the present store. The others are *kept* with their marks and doubts, and
//! return with their store. The source's record commits each change, so an interrupted one continues.
//! Callers hold the lock of the queue cluster.

use super::marks::{DOUBTS, MARKS};
use super::master::{Connected, Process};
use super::source::{Saved, Source};
use super::tables::{ENDS, RECORDS_AT_ONCE};
use super::{Follow, SetName};
use crate::catalog::records;
use crate::keys;
use crate::rocketmq::repair::{Identity, Mark, Occasion, Reference};
use bytes::Bytes;
use flotilla_client::mq::MqResult;
use flotilla_client::rocketmq;
use futures::TryStreamExt;
use prost::Message;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Beyond this number, the copy of the store with the shortest log is removed.
const KEPT_MAX: usize = 8;

fn source_key(set: &SetName, id: u64) -> String {
    format!("{}{id:016x}", set.prefix_in("kept-source"))
}

/// It is followed by the key that the record has while it is not kept.
fn records_prefix(set: &SetName, id: u64) -> String {
    format!("{}{id:016x}", set.prefix_in("kept"))
}

async fn reference_of(source: &Source, master: &mut Connected) -> MqResult<Reference> {
    let Some(log) = source.log.clone() else {
        return Ok(match source.copied_ms {
            _ if source.is_borrowed => Reference::Nothing,
            0 => Reference::Before(master.process.boot_ms),
            copied_ms => Reference::Before(copied_ms),
        });
    };
    let is_same_machine = source.process.address == master.process.address;
    let identity = log.identify(master, is_same_machine).await?;
    Ok(Reference::Log { log, identity, is_same_machine })
}

fn is_proven(reference: &Reference) -> bool {
    matches!(reference, Reference::Log { identity: Identity::Same(_), .. })
}

impl Follow {
    /// Gives the catalog the copy that belongs to the master's store. Returns which messages it counts.
    pub(super) async fn select_copy(
        &self,
        set: &SetName,
        saved: &mut Saved,
        master: &mut Connected,
    ) -> MqResult<Reference> {
        self.finish_switch(set, saved).await?;
        match saved.occasion(&master.process) {
            Occasion::Running => return Ok(Reference::All),
            // A standby copies no source. The offsets of another site may count other messages.
            Occasion::Promotion => return Ok(Reference::Nothing),
            _ => {}
        }
        let reference = reference_of(&saved.source, master).await?;
        // A kept store can have returned under version 0.4. Its kept copy is then the older one.
        if is_proven(&reference) || saved.is_from_0_4() {
            return Ok(reference);
        }
        // Such a store gets a second kept copy when it leaves again, so the newest one comes first.
        let mut candidates = self.kept_sources(set).await?;
        candidates.sort_by_key(|it| Reverse(it.copied_ms));
        for kept in candidates {
            let reference = reference_of(&kept, master).await?;
            if is_proven(&reference) {
                self.keep(set, &saved.source).await?;
                self.replace_source(set, saved, Source { is_switching: true, ..kept }).await?;
                self.finish_switch(set, saved).await?;
                let summary = "an earlier message store has returned, and its copy counts again";
                self.audit(set, &master.process.address, summary.into()).await?;
                let is_running = saved.source.process == master.process;
                return Ok(if is_running { Reference::All } else { reference });
            }
        }
        let is_borrowed = match reference {
            Reference::Log { identity: Identity::Different, .. } => true,
            Reference::Log { identity: Identity::Expired, .. } => false,
            _ => return Ok(reference),
        };
        self.keep(set, &saved.source).await?;
        let Source { origin, watch, process: Process { promotion, .. }, .. } = saved.source;
        let (id, process) = (rand::random(), Process { promotion, ..Process::default() });
        // The copy counts none of the master's messages.
        let next =
            Source { id, process, origin, watch, is_borrowed, copied_ms: 1, ..Source::default() };
        self.replace_source(set, saved, Source { is_switching: true, ..next }).await?;
        self.finish_switch(set, saved).await?;
        let summary = "the master has none of the copy's messages, and gets a copy of its own";
        self.audit(set, &master.process.address, summary.into()).await?;
        let mut kept = self.kept_sources(set).await?;
        kept.sort_by_key(|it| it.log.as_ref().map(|log| log.end));
        for Source { id, .. } in &kept[..kept.len().saturating_sub(KEPT_MAX)] {
            self.remove_kept(set, *id).await?;
        }
        reference_of(&saved.source, master).await
    }

    async fn kept_sources(&self, set: &SetName) -> MqResult<Vec<Source>> {
        let kept =
            records::all(self.context.kv.prefix_scanner(set.prefix_in("kept-source"))).await?;
        kept.iter().map(|it| keys::decode(&it.key, &it.value)).collect()
    }

    /// The keys of the present copy.
    async fn keys_of_copy(&self, set: &SetName) -> MqResult<Vec<Bytes>> {
        let mut keys = Vec::new();
        for index in &self.scan(set).await?[..ENDS] {
            keys.extend(index.keys().cloned());
        }
        for table in [MARKS, DOUBTS] {
            let scanner = self.context.kv.prefix_scanner(set.prefix_in(table)).keys_only();
            keys.extend(records::all(scanner).await?.into_iter().map(|it| it.key));
        }
        Ok(keys)
    }

    /// A store without messages cannot be recognised, so its copy is not kept.
    async fn keep(&self, set: &SetName, source: &Source) -> MqResult<()> {
        if source.log.as_ref().is_none_or(|log| log.is_blank()) {
            return Ok(());
        }
        let (kv, prefix) = (&self.context.kv, records_prefix(set, source.id));
        self.remove_kept(set, source.id).await?;
        let mut keys = self.keys_of_copy(set).await?;
        // The next store receives the pending changes, and this one still lacks them.
        keys.extend(self.pending(set).await?.keys().map(|record| set.mark_key(true, record)));
        for some in keys.chunks(RECORDS_AT_ONCE) {
            let mut puts = Vec::new();
            for (key, found) in some.iter().zip(kv.multi_get(some.to_vec()).await?) {
                puts.extend(found.map(|it| ([prefix.as_bytes(), key].concat(), it.value)));
            }
            kv.put_list(puts).await?;
        }
        kv.put(source_key(set, source.id), source.encode_to_vec()).await?;
        Ok(())
    }

    async fn finish_switch(&self, set: &SetName, saved: &mut Saved) -> MqResult<()> {
        if !saved.source.is_switching {
            return Ok(());
        }
        let source = Source { is_switching: false, ..saved.source.clone() };
        if source.log.is_some() {
            self.put_back(set, source.id).await?;
        } else {
            // These offsets count the messages of the previous store.
            let offsets = format!("{}offset/", rocketmq::keys::prefix(&set.cluster));
            self.context.kv.delete_prefix(set.doubt_key(offsets.as_bytes())).await?;
        }
        self.replace_source(set, saved, source).await?;
        self.remove_kept(set, saved.source.id).await
    }

    async fn put_back(&self, set: &SetName, id: u64) -> MqResult<()> {
        let (kv, prefix) = (&self.context.kv, records_prefix(set, id));
        // A pending change is for the set's next master. A deletion was meant for other messages.
        let mut stay = BTreeSet::new();
        for (record, Mark { is_deletion, .. }) in self.pending(set).await? {
            if is_deletion {
                kv.delete(set.mark_key(true, &record)).await?;
            } else {
                stay.extend([set.mark_key(true, &record), record]);
            }
        }
        let mut obsolete = BTreeSet::from_iter(self.keys_of_copy(set).await?);
        let mut pages = records::pages(kv.prefix_scanner(prefix.clone()));
        // These come last. After an interruption, they would protect records that have not returned.
        let (mut pending, pending_prefix) = (Vec::new(), set.mark_key(true, b""));
        while let Some(page) = pages.try_next().await? {
            let mut puts = Vec::new();
            for it in page {
                let key = it.key.slice(prefix.len()..);
                obsolete.remove(&key);
                if !stay.contains(&key) {
                    let list =
                        if key.starts_with(&pending_prefix) { &mut pending } else { &mut puts };
                    list.push((key, it.value));
                }
            }
            kv.put_list(puts).await?;
        }
        self.delete_all(obsolete.difference(&stay).cloned().collect()).await?;
        self.put_all(pending).await
    }

    async fn remove_kept(&self, set: &SetName, id: u64) -> MqResult<()> {
        self.context.kv.delete(source_key(set, id)).await?;
        self.context.kv.delete_prefix(records_prefix(set, id)).await?;
        Ok(())
    }
}
