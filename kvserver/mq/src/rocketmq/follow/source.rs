//! Records from which process and message store the stored copy came, and what shows its age.

use super::marks::DOUBTS;
use super::master::{Connected, Process, replaced};
use super::{Follow, SetName};
use crate::catalog::records;
use crate::context::now_ms;
use crate::keys;
use crate::rocketmq::repair::{Age, Log, Occasion, Queue};
use flotilla_client::mq::jobs::FOLLOW_ORIGIN;
use flotilla_client::mq::{ErrorKind, MqError, MqResult};
use flotilla_client::{Condition, Op, Txn, rocketmq};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

/// How often an unchanged source is saved.
const SAVE_PERIOD_MS: u64 = 10_000;
/// Of the offsets that have changed in one round, so many are searched for the newest message.
const OFFSETS_MAX: usize = 256;

#[derive(Clone, PartialEq, Message)]
pub(super) struct Source {
    /// The only process whose tables may replace the stored ones.
    #[prost(message, required, tag = "1")]
    pub process: Process,
    /// By the master's clock.
    #[prost(uint64, tag = "2")]
    pub copied_ms: u64,
    /// By the clock of the server that has written this record. Only version 0.4 reads it.
    #[prost(uint64, tag = "3")]
    pub saved_ms: u64,
    /// Version 0.4 writes neither this field nor the following ones.
    #[prost(message, optional, tag = "4")]
    pub log: Option<Log>,
    /// Distinguishes the copies of the message stores that have had the set's name.
    #[prost(fixed64, tag = "5")]
    pub id: u64,
    /// See [`Follow::origin`].
    #[prost(fixed64, tag = "6")]
    pub origin: u64,
    /// See `watch`. It is 0 if the master has run while the gate could not read it.
    #[prost(fixed64, tag = "7")]
    pub watch: u64,
    /// The catalog still has the records of the previous store.
    #[prost(bool, tag = "8")]
    pub is_borrowed: bool,
    /// `copies` has not finished the change to this store.
    #[prost(bool, tag = "9")]
    pub is_switching: bool,
    /// Only in the stored record: the address of `process`, see [`Source::hidden`].
    #[prost(string, tag = "10")]
    pub hidden_address: String,
}

impl Source {
    /// The form for a catalog that has records which the master lacks. Version 0.4 knows no doubts, and
    /// would take each for a confirmed deletion. In this form it sees a copy of unknown age from another
    /// process, and holds the set.
    fn hidden(mut self) -> Source {
        self.hidden_address = std::mem::take(&mut self.process.address);
        Source { saved_ms: 0, ..self }
    }

    pub(super) fn revealed(mut self) -> Source {
        if !self.hidden_address.is_empty() {
            self.process.address = std::mem::take(&mut self.hidden_address);
        }
        self
    }
}

/// A source as it is stored. It is empty, with revision 0, if the set has never been copied.
#[derive(Clone)]
pub(super) struct Saved {
    pub source: Source,
    pub revision: u64,
    /// The present one.
    pub origin: u64,
}

impl Saved {
    /// Whether the copy was restored or imported since a gate has written it.
    pub(super) fn is_restored(&self) -> bool {
        self.revision == 0 || ![0, self.origin].contains(&self.source.origin)
    }

    /// Whether a gate of version 0.4 has written the copy last.
    pub(super) fn is_from_0_4(&self) -> bool {
        self.revision != 0 && self.source.id == 0
    }

    /// Whether the master is reconciled with this copy.
    pub(super) fn trusts(&self, process: &Process) -> bool {
        self.source.process == *process && !self.is_restored() && !self.source.is_switching
    }

    pub(super) fn occasion(&self, master: &Process) -> Occasion {
        let source = &self.source.process;
        match () {
            () if source == master => Occasion::Running,
            () if source.promotion != master.promotion => Occasion::Promotion,
            // In a container, a restarted broker can have another address.
            () if master.epoch == 0 => Occasion::Restart,
            () if source.address == master.address && source.boot_ms != master.boot_ms => {
                Occasion::Restart
            }
            () => Occasion::Failover,
        }
    }

    /// `was_off` says that following was off since the copy. `watch` is the present number.
    pub(super) fn age(&self, master: &Process, was_off: bool, watch: u64) -> Age {
        let Source { log, is_borrowed, process, .. } = &self.source;
        match () {
            // An administrator has chosen this copy.
            () if self.occasion(master) == Occasion::Promotion => Age::Unwatched,
            () if self.is_restored() => Age::Restored,
            () if was_off || (log.is_none() && !is_borrowed && process != master) => Age::Unknown,
            () if watch != 0 && watch == self.source.watch => Age::Current,
            () => Age::Unwatched,
        }
    }
}

impl Follow {
    pub(super) async fn source_of(&self, set: &SetName) -> MqResult<Saved> {
        let key = set.key_in("source");
        let stored = self.context.kv.get(key.clone()).await?;
        let source = keys::decode(key.as_bytes(), &stored.value.unwrap_or_default())?;
        let source = Source::revealed(source);
        Ok(Saved { source, revision: stored.mod_revision, origin: self.origin(set).await? })
    }

    /// A number that changes whenever the set's records are restored or imported.
    async fn origin(&self, set: &SetName) -> MqResult<u64> {
        let (kv, prefix) = (&self.context.kv, rocketmq::keys::prefix(&set.cluster));
        let import = kv.get(format!("{prefix}import/{}", keys::escape(&set.broker)));
        let (origin, import) = tokio::try_join!(kv.get(FOLLOW_ORIGIN), import)?;
        let (revision, import) =
            (origin.mod_revision.to_be_bytes(), import.value.unwrap_or_default());
        Ok(xxh3_64(&[kv.cluster_id().as_bytes(), &revision, &import].concat()))
    }

    /// Fails if the record has changed since `saved` was read.
    pub(super) async fn replace_source(
        &self,
        set: &SetName,
        saved: &mut Saved,
        source: Source,
    ) -> MqResult<()> {
        let key = set.key_in("source");
        let mut stored = source.clone();
        let first_doubt =
            self.context.kv.prefix_scanner(set.prefix_in(DOUBTS)).keys_only().limit(1);
        if source.is_switching || !records::all(first_doubt).await?.is_empty() {
            stored = stored.hidden();
        }
        let put = Txn::from(Op::put(key.clone(), stored.encode_to_vec()));
        let put =
            self.context.kv.txn(put.when(Condition::mod_revision(key, saved.revision))).await?;
        if !put.succeeded {
            return Err(MqError::conflict("another server has copied the set meanwhile"));
        }
        (saved.source, saved.revision) = (source, put.revision);
        Ok(())
    }

    /// Makes the process the source. Fails if it is no longer the master.
    pub(super) async fn save_source(
        &self,
        set: &SetName,
        saved: &mut Saved,
        process: &Process,
        log: Log,
        watch: u64,
    ) -> MqResult<()> {
        if self.epoch_of(set, &process.address).await? != process.epoch
            || self.promotion(set).await? != process.promotion
        {
            return Err(replaced());
        }
        let source = Source {
            process: process.clone(),
            copied_ms: log.end_ms,
            saved_ms: now_ms(),
            log: Some(log),
            id: if saved.source.id == 0 { rand::random() } else { saved.source.id },
            origin: saved.origin,
            watch,
            ..Source::default()
        };
        self.replace_source(set, saved, source).await
    }

    /// Extends the log of a reconciled master, before its new `offsets` are stored. Returns the end of the
    /// log. Only a caller that has read all tables gives the present `watch`.
    pub(super) async fn advance_source(
        &self,
        set: &SetName,
        master: &mut Connected,
        offsets: &[(Queue, i64)],
        watch: Option<u64>,
    ) -> MqResult<u64> {
        for _ in 0..records::ATTEMPTS_MAX {
            let mut saved = self.source_of(set).await?;
            if !saved.trusts(&master.process) {
                return Err(MqError::conflict("the copy of the set was replaced meanwhile"));
            }
            let before = saved.source.log.clone().unwrap_or_default();
            let (mut log, watch) = (before.clone(), watch.unwrap_or(saved.source.watch));
            let count = if saved.source.log.is_some() { OFFSETS_MAX } else { usize::MAX };
            log.extend(master, &offsets[..offsets.len().min(count)]).await?;
            let end = log.end;
            if offsets.is_empty()
                && watch == saved.source.watch
                && log.has_same_messages(&before)
                && log.end_ms.abs_diff(before.end_ms) < SAVE_PERIOD_MS
            {
                return Ok(end);
            }
            match self.save_source(set, &mut saved, &master.process, log, watch).await {
                Err(error) if error.kind == ErrorKind::Conflict => {}
                outcome => return outcome.map(|()| end),
            }
        }
        Err(records::contended("the source of the copy"))
    }

    /// Notes that the master may serve while this gate cannot read it.
    pub(super) async fn end_watch(&self, set: &SetName) -> MqResult<()> {
        let end = |source: &mut Source| source.watch = 0;
        if self.source_of(set).await?.source.watch == 0 {
            return Ok(());
        }
        records::update(&self.context.kv, set.key_in("source").into(), end).await
    }
}
