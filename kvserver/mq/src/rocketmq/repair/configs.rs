//! The rules for a topic, a consumer group or one of their settings that differs.

use super::evidence::{Age, ConfigRow, Evidence, Occasion, Store};
use super::records::{Difference, json};
use super::verdict::Action::{Adopt, Doubt, Write};
use super::verdict::{Reason, Verdict};
use super::versions::Versions;
use bytes::Bytes;
use flotilla_base::planted;
use flotilla_client::rocketmq::{Kind, keys};

pub(super) fn decide(evidence: &Evidence, row: &ConfigRow) -> Option<Verdict> {
    let (case, it) = (&evidence.case, &row.record);
    let is_pending = case.mark(it).is_some_and(|mark| mark.is_pending);
    let is_masters_own = it.stored.is_none() && case.mark(it).is_none() && !case.is_forced(it);
    if is_masters_own || case.is_out_of_scope(it) {
        return None;
    }
    // A request may not name the retry topic `%RETRY%GROUP+TOPIC` of POP.
    if it.kind == Kind::Topic && it.parts[0].starts_with("%RETRY%") && it.parts[0].contains('+') {
        return Some((Adopt, Reason::OnlyBrokers));
    }
    let epoch = |config| json(config)["epoch"].as_i64();
    if it.kind == Kind::StaticTopic && epoch(&it.stored) <= epoch(&it.actual) {
        return Some((Adopt, Reason::Changed));
    }
    let verdict = match evidence.store {
        _ if case.is_ordered && (it.stored.is_some() || case.is_forced(it)) => {
            (Write, Reason::Ordered)
        }
        _ if is_pending => pending(evidence, it),
        Store::Same => same_store(evidence, it),
        _ => other_store(evidence, it),
    };
    let is_in_use = it.stored.is_none()
        && (row.queues_in_use > 0 || row.has_consumers || may_be_created_again(evidence, it));
    planted!("repair_deletes_what_is_in_use", let is_in_use = false);
    Some(if is_in_use && verdict.0 != Adopt { (Doubt, Reason::InUse) } else { verdict })
}

/// Whether the master's record can have been brought back on purpose after its deletion.
fn may_be_created_again(evidence: &Evidence, it: &Difference) -> bool {
    let mark = evidence.case.mark(it).filter(|_| !evidence.case.is_ordered);
    let Some((mark, table)) = mark.zip(versions(evidence, it)) else { return false };
    let has_advanced = table.explains_all() && !table.is_earlier;
    // The stored data version counts the deletion, and the master's is later.
    let is_later = !mark.is_pending && mark.version != table.stored && has_advanced;
    // A start changes the table of the topics, but not that of the consumer groups.
    let is_unexplained =
        it.kind == Kind::Group && (evidence.case.is_release_4 || table.ahead > table.differences);
    let is_changed = evidence.is_since_start(table.actual_ms)
        && (evidence.case.age != Age::Current || is_unexplained);
    // An administrator may have restored a backup of the broker, to undo the deletion.
    let is_restored =
        !mark.is_pending && evidence.is_tail_lost && evidence.case.occasion == Occasion::Restart;
    let is_listed = jar_shows_change(evidence, it);
    !mark.replaces(&it.actual) || is_later || is_changed || is_restored || is_listed
}

/// No data version counts request modes or lifted prohibitions. A static topic has an epoch instead.
fn versions<'a>(evidence: &'a Evidence, it: &Difference) -> Option<&'a Versions> {
    match it.kind {
        Kind::Topic => Some(&evidence.versions[0]),
        Kind::Group => Some(&evidence.versions[1]),
        _ => None,
    }
}

/// Whether the jar has recorded a change that the master's table has, and the copy lacks.
fn jar_shows_change(evidence: &Evidence, it: &Difference) -> bool {
    let Some(changed_ms) = evidence.case.changed_ms(it) else { return false };
    let copied_ms = evidence.case.copied_ms;
    match versions(evidence, it) {
        _ if evidence.status.boot_ms < copied_ms && evidence.is_since_start(changed_ms) => true,
        // An older file has later times than the copy if the clock was set back in between.
        Some(table)
            if table.ahead < 0
                && evidence.case.age == Age::Current
                && !evidence.is_since_start(changed_ms) =>
        {
            false
        }
        // The clock was set back between the stored version and the copy.
        Some(table) if copied_ms.saturating_add(1_000) < table.stored_ms && table.ahead > 0 => {
            copied_ms < changed_ms && changed_ms <= table.actual_ms
        }
        Some(table) => table.stored_ms < changed_ms && changed_ms <= table.actual_ms,
        None => copied_ms < changed_ms,
    }
}

fn pending(evidence: &Evidence, it: &Difference) -> Verdict {
    let case = &evidence.case;
    let is_untouched = case.mark(it).is_some_and(|mark| mark.replaces(&it.actual));
    let may_be_changed = evidence.store == Store::Other
        || jar_shows_change(evidence, it)
        || versions(evidence, it).is_some_and(|table| {
            table.ahead > table.differences
                || (it.actual.is_some() && evidence.is_since_start(table.actual_ms))
        });
    let is_watched_restart = case.age == Age::Current
        && case.occasion != Occasion::Pending
        && evidence.store != Store::Other;
    match () {
        () if case.age == Age::Restored => (Doubt, Reason::Restored),
        () if it.stored.is_none() && case.age == Age::Unknown => (Doubt, Reason::UnknownAge),
        () if is_untouched || is_watched_restart || !may_be_changed => (Write, Reason::Pending),
        () => (Doubt, Reason::MayBeChanged),
    }
}

fn other_store(evidence: &Evidence, it: &Difference) -> Verdict {
    let case = &evidence.case;
    // In a new store, a record that no administrator has written was created on demand.
    let is_default = evidence.store == Store::New
        && versions(evidence, it).is_some_and(|table| table.actual_ms >= evidence.status.boot_ms);
    match () {
        () if case.occasion != Occasion::Promotion && case.changed_ms(it).is_some() => {
            (Adopt, Reason::Changed)
        }
        () if it.actual.is_none() || is_default => (Write, Reason::OtherStore),
        () if case.occasion == Occasion::Promotion => (Doubt, Reason::OtherStore),
        () => (Adopt, Reason::OtherStore),
    }
}

fn has_prohibitions(evidence: &Evidence, group: &str) -> bool {
    let cluster = keys::prefix(&evidence.case.set.cluster);
    let prefix =
        Bytes::from(format!("{cluster}{}/{}/", Kind::Forbidden.word(), keys::escape(group)));
    evidence.case.stored.range(prefix.clone()..).next().is_some_and(|it| it.0.starts_with(&prefix))
}

/// Whether the master has any consumer group of users.
fn has_groups(Evidence { case, .. }: &Evidence) -> bool {
    let prefix = Bytes::from(format!("{}{}/", keys::prefix(&case.set.cluster), Kind::Group.word()));
    let groups = case.actual.range(prefix.clone()..).take_while(|it| it.0.starts_with(&prefix));
    let mut groups = groups.filter_map(|(key, _)| case.set.difference(key, None, None));
    groups.any(|it| case.set.is_users(it.kind, &it.parts))
}

fn same_store(evidence: &Evidence, it: &Difference) -> Verdict {
    let (case, mark) = (&evidence.case, evidence.case.mark(it));
    let lost = match () {
        () if mark.is_some() => (Write, Reason::LostChange),
        () if it.actual.is_none() => (Write, Reason::Missing),
        () => (Write, Reason::Older),
    };
    planted!("repair_ignores_later_changes", return lost);
    // The stored data version does not count the last changes of `kv mq`. None is dropped silently.
    let is_undone = mark
        .zip(versions(evidence, it))
        .is_some_and(|(mark, table)| mark.version == table.stored && mark.replaces(&it.actual));
    let unclear = (Doubt, Reason::MayBeChanged);
    let changed = if is_undone { unclear } else { (Adopt, Reason::Changed) };
    let is_current = case.age == Age::Current;
    if jar_shows_change(evidence, it) {
        return changed;
    }
    let Some(table) = versions(evidence, it) else {
        let groups = &evidence.versions[1];
        let is_lost = match it.kind {
            // Lifting one prohibition lifts all of the consumer group.
            Kind::Forbidden if it.stored.is_none() => {
                is_current && groups.ahead <= 0 && !has_prohibitions(evidence, &it.parts[0])
            }
            Kind::Forbidden => {
                groups.has_gone_back() || groups.is_begun_again(evidence.status.boot_ms)
            }
            _ => is_current || it.actual.is_none() || it.kind == Kind::StaticTopic,
        };
        return if is_lost { lost } else { unclear };
    };
    // RocketMQ 4 begins the data version of its groups again at every start, so that shows nothing.
    if case.is_release_4 && it.kind == Kind::Group && case.occasion != Occasion::Running {
        let has_lost_all = evidence.versions[0].has_gone_back() && !has_groups(evidence);
        if it.stored.is_none() || !(is_current || has_lost_all) {
            return unclear;
        }
    }
    // The jar would list a change in the moments around a restart, unless its clock has gone back.
    let is_unlisted = case.jar.is_some()
        && case.occasion == Occasion::Restart
        && case.copied_ms <= evidence.status.boot_ms;
    let is_clock_steady =
        [table.stored_ms.saturating_sub(1_000), case.copied_ms, evidence.status.boot_ms]
            .is_sorted();
    let is_older = (table.is_earlier && is_clock_steady)
        || (is_undone && table.ahead < table.uncounted + table.differences);
    if is_current && (is_older || is_unlisted || !table.explains_all()) {
        return lost;
    }
    if table.explains_all() {
        // A start can raise the counter too. So only an earlier process proves a deletion.
        let is_proven = case.occasion == Occasion::Running
            || (case.occasion == Occasion::Restart
                && case.age < Age::Unknown
                && table.actual_ms < evidence.status.boot_ms);
        let is_clear = !table.is_earlier && (it.actual.is_some() || is_proven);
        return if is_clear { changed } else { unclear };
    }
    match () {
        // Only the catalog was changed, while Flotilla did not follow the set.
        () if case.age >= Age::Unknown && it.actual.is_some() && !table.has_gone_back() => changed,
        () if table.ahead > 0 => unclear,
        // Somebody may have repaired a lost table by hand.
        () if it.actual.is_some() && !table.is_earlier && table.actual_ms != table.stored_ms => {
            unclear
        }
        () if (it.actual.is_some() || case.jar.is_none())
            && evidence.is_since_start(table.actual_ms) =>
        {
            unclear
        }
        () => lost,
    }
}
