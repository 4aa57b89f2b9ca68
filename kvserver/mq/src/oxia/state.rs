//! Decides from the record of a namespace and the seals of its shards whether it may be served, and
//! what must happen before that. The function is pure; `generation` runs its steps.

use super::namespace::Namespace;
use super::seal::{Seal, View};

/// A namespace gets it with its first record or session. Nothing was set back in it.
pub const FIRST_GENERATION: u64 = 1;

/// Shards are given by their positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Serve,
    /// A copy or a restore has not finished.
    Unfinished,
    /// These shards have lost records.
    Lost(Vec<usize>),
    /// The next step needs the shards that do not answer.
    Wait,
    /// Give these shards their first seal.
    Seal(Vec<usize>),
    /// Store this generation, and no transfer, in the record of the namespace.
    Announce(u64),
    /// Bring these shards into the generation of the namespace.
    Open(Vec<usize>),
}

/// The clock keeps a generation above those that a lost history had.
pub fn next_generation(namespace: &Namespace, views: &[Option<View>], now_ms: u64) -> u64 {
    highest(namespace, views).max(FIRST_GENERATION).saturating_add(1).max(now_ms)
}

fn highest(namespace: &Namespace, views: &[Option<View>]) -> u64 {
    views.iter().flatten().map(|view| view.head.generation).fold(namespace.generation, u64::max)
}

/// `views` has `None` for a shard that does not answer. `writes` says that the caller is about to write.
pub fn decide(namespace: &Namespace, views: &[Option<View>], writes: bool, now_ms: u64) -> Step {
    let (generation, highest) = (namespace.generation, highest(namespace, views));
    let select = |test: &dyn Fn(&View) -> bool| {
        let found = (0..views.len()).filter(|at| views[*at].as_ref().is_some_and(test));
        Some(found.collect::<Vec<_>>()).filter(|found| !found.is_empty())
    };
    if namespace.transfer.is_some() {
        // Only a finished transfer opens a shard. So the record itself was set back.
        let opened = select(&|it| !it.head.is_closed && it.head.generation >= generation);
        return if opened.is_some() { Step::Announce(generation) } else { Step::Unfinished };
    }
    // A closed shard may be half written, unless this record has finished its transfer.
    let is_lost = |view: &View| match view.seal {
        Seal::Absent => generation != 0,
        Seal::Broken => true,
        Seal::SetBack => view.head.is_closed,
        Seal::Intact => view.head.is_closed && view.head.generation > generation,
    };
    if let Some(lost) = select(&is_lost) {
        return Step::Lost(lost);
    }
    if let Some(unsealed) = select(&|it| it.seal == Seal::Absent) {
        // An unused namespace gets no keys, because `kv restore` needs an empty cluster.
        let is_used = highest != 0 || select(&|it| it.has_records || it.has_sessions).is_some();
        return if writes || is_used { Step::Seal(unsealed) } else { Step::Serve };
    }
    let set_back = select(&|it| it.seal == Seal::SetBack && it.head.generation >= generation);
    // A generation in the record says that all shards are sealed.
    let may_announce = generation != 0 || views.iter().all(Option::is_some);
    match (set_back, may_announce) {
        (Some(_), true) => Step::Announce(next_generation(namespace, views, now_ms)),
        (Some(_), false) => Step::Wait,
        (None, true) if highest > generation => Step::Announce(highest),
        _ => select(&|it| it.head.is_closed || it.head.generation < generation)
            .map_or(Step::Serve, Step::Open),
    }
}

#[cfg(test)]
mod tests {
    use super::super::seal::Head;
    use super::*;
    use Seal::{Absent, Broken, Intact, SetBack};

    const NOW: u64 = 100;

    fn view(seal: Seal, generation: u64, is_closed: bool) -> Option<View> {
        let head = Head { generation, is_closed, ..Head::default() };
        Some(View { seal, head, ..View::default() })
    }

    #[test]
    fn each_state_has_one_next_step() {
        let (open, closed) = (|seal, at| view(seal, at, false), |seal, at| view(seal, at, true));
        let old = Some(View { has_records: true, ..View::default() });
        for (generation, views, step) in [
            (0, [open(Absent, 0), open(Absent, 0)], Step::Serve),
            (0, [old, open(Absent, 0)], Step::Seal(vec![0, 1])),
            (0, [open(Intact, 1), None], Step::Serve),
            (0, [open(SetBack, 1), None], Step::Wait),
            // Version 0.4 has rewritten the record.
            (0, [open(Intact, 7), open(Intact, 7)], Step::Announce(7)),
            (1, [open(Intact, 1), open(Absent, 0)], Step::Lost(vec![1])),
            (1, [open(Broken, 0), open(SetBack, 1)], Step::Lost(vec![0])),
            (1, [open(SetBack, 1), None], Step::Announce(NOW)),
            (200, [open(SetBack, 200), None], Step::Announce(201)),
            (7, [open(SetBack, 1), open(Intact, 1)], Step::Open(vec![0, 1])),
            (7, [open(Intact, 7), closed(Intact, 7)], Step::Open(vec![1])),
            // A recovery has taken a shard into the middle of a copy, or the record to before it.
            (7, [open(Intact, 7), closed(SetBack, 7)], Step::Lost(vec![1])),
            (1, [closed(Intact, 7), None], Step::Lost(vec![0])),
            (7, [open(Intact, 7), None], Step::Serve),
        ] {
            let namespace = Namespace { generation, ..Namespace::default() };
            assert_eq!(decide(&namespace, &views, false, NOW), step, "{generation} {views:?}");
        }
        let transfer = Some(Default::default());
        let namespace = Namespace { generation: 7, transfer, ..Namespace::default() };
        let step = |second| decide(&namespace, &[closed(Intact, 7), second], true, NOW);
        assert_eq!(step(open(Intact, 1)), Step::Unfinished);
        assert_eq!(step(open(Intact, 7)), Step::Announce(7));
    }
}
