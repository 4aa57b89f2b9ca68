//! The rules for a consumer offset. No offset moves over a message that the copy does not count.

use super::evidence::{Age, Evidence, Occasion, OffsetRow, Store};
use super::records::number;
use super::verdict::Action::{Doubt, Write};
use super::verdict::{Reason, Verdict};
use super::versions::Versions;
use flotilla_base::planted;

/// Returns the offset that the master should have, unless its own counts.
pub(super) fn decide(evidence: &Evidence, row: &OffsetRow) -> Option<(Verdict, i64)> {
    let (case, it, capped) = (&evidence.case, &row.record, row.capped);
    let actual = number(&it.actual);
    planted!("repair_does_not_cap", let capped = number(&it.stored).unwrap_or(capped));
    // The time of the copy can be a second too early. A mark shows that the copy has the reset.
    let known_ms = case.copied_ms.saturating_add(if case.mark(it).is_some() { 1_000 } else { 0 });
    let is_reset_since = case.changed_ms(it).is_some_and(|time_ms| {
        time_ms > known_ms
            || (evidence.status.boot_ms < known_ms && evidence.is_since_start(time_ms))
    });
    let verdict = match actual {
        _ if case.is_forced(it) => Some((Write, Reason::Ordered)),
        None if it.stored.is_none() => None,
        _ if evidence.store != Store::Same => {
            let is_foreign = actual.is_none_or(|it| it > row.end || evidence.store == Store::New);
            is_foreign.then_some((Write, Reason::OtherStore))
        }
        _ if actual < Some(capped) && case.is_deleted_with_owner(it) => None,
        None if is_reset_since && !case.is_ordered => None,
        // The queue has never had so many messages. The offset is from an earlier topic of this name.
        _ if number(&it.stored) > Some(row.end)
            && !evidence.is_tail_lost
            && actual.unwrap_or(row.start) < capped =>
        {
            Some((Doubt, Reason::MayBeChanged))
        }
        None => Some(unless_created_again(evidence, Reason::Missing)),
        // The offsets of the running source are newer than the copy.
        Some(_) if case.occasion == Occasion::Running => return None,
        Some(_) if is_reset_since => None,
        Some(actual) if actual < capped => {
            // Without a witness, an older file looks like a reset by an administrator or a consumer.
            let is_lost = case.age == Age::Current;
            planted!("repair_undoes_unseen_resets", let is_lost = true);
            Some(if is_lost { (Write, Reason::Older) } else { (Doubt, Reason::MayBeChanged) })
        }
        Some(actual) => ahead(evidence, row, actual),
    };
    // The offset is newer than the copy, but its queue has lost messages since. Only a waiting jar knows
    // where the new messages begin.
    let is_exact = case.jar.as_ref().is_some_and(|jar| jar.waiting_log_end.is_some())
        && case.mark(it).is_none();
    let beyond = ((Write, Reason::LostMessages), if is_exact { row.end } else { capped });
    let correction = verdict.map(|it| (it, capped)).or((actual > Some(row.end)).then_some(beyond));
    correction.filter(|(_, offset)| Some(*offset) != actual)
}

/// A topic or consumer group that was deleted and created again has new offsets, but looks unchanged.
fn unless_created_again(evidence: &Evidence, reason: Reason) -> Verdict {
    let may_be = |table: &Versions| table.ahead - table.uncounted >= 2 && table.explains_all();
    let is_ruled_out = evidence.case.age == Age::Current
        && (evidence.case.jar.is_some() || evidence.case.occasion == Occasion::Failover);
    match !is_ruled_out && evidence.versions[..2].iter().any(may_be) {
        true => (Doubt, Reason::MayBeChanged),
        false => (Write, reason),
    }
}

/// The reason why a greater offset of the master is not the progress of its consumers.
fn ahead(evidence: &Evidence, row: &OffsetRow, actual: i64) -> Option<Verdict> {
    let (case, stored) = (&evidence.case, number(&row.record.stored));
    planted!("repair_rewinds_progress", return Some((Write, Reason::LostChange)));
    let is_tail_lost = evidence.is_tail_lost;
    planted!("repair_ignores_a_lost_tail", let is_tail_lost = false);
    if is_tail_lost && Some(row.capped) < stored {
        return Some(match row.capped > row.start || actual > row.end {
            true => (Write, Reason::LostMessages),
            false => unless_created_again(evidence, Reason::LostMessages),
        });
    }
    let is_current = case.age == Age::Current;
    if let Some(mark) = case.mark(&row.record).filter(|mark| stored < mark.replaced) {
        // Consumers can also have read this far since the reset or the deletion.
        let durable = &evidence.versions[..if case.is_release_4 { 1 } else { 3 }];
        let has_old_files = durable.iter().any(|it| it.has_gone_back() || it.is_earlier);
        let is_as_before = Some(actual) == mark.replaced
            // A slave keeps the offsets that its master has deleted.
            || (stored.is_none() && case.occasion == Occasion::Failover && Some(actual) < mark.replaced)
            || (!mark.is_deletion && stored == Some(mark.offset) && is_current);
        if is_current && (has_old_files || is_as_before) {
            return Some((Write, Reason::LostChange));
        } else if has_old_files || is_as_before {
            return Some((Doubt, Reason::MayBeChanged));
        }
    }
    if case.occasion != Occasion::Restart
        || stored != Some(row.capped)
        || !row.is_at_end
        || case.is_waiting()
    {
        return None;
    }
    // Not every broker has a data version of its offsets. Their file lies beside that of the consumer groups.
    // RocketMQ 4 begins that data version again at every start.
    let [topics, groups, offsets] = &evidence.versions;
    let neighbour = if case.is_release_4 { topics } else { groups };
    let table = if offsets.stored.is_some() { offsets } else { neighbour };
    if table.is_begun_again(evidence.status.boot_ms) {
        let is_lost = offsets.stored.is_some() || evidence.lacks_offsets || !evidence.keeps_offsets;
        return Some((if is_current && is_lost { Write } else { Doubt }, Reason::Jumped));
    }
    (is_current && offsets.stored.is_none() && evidence.lacks_offsets && !evidence.keeps_offsets)
        .then_some((Doubt, Reason::Jumped))
}
