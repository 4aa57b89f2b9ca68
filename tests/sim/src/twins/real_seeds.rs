//! The seeds that also run on real brokers, and what they must cover together.

/// After a change of `plan`, the test below proposes new ones.
pub const REAL_SEEDS: [u64; 12] =
    [29929, 1597, 7954, 26880, 21448, 4733, 18210, 24577, 18582, 29577, 19868, 22489];

#[cfg(test)]
mod tests {
    use super::super::events::{Event, Files, Outage, SPARE_QUEUE, Setup, Version};
    use super::super::plan::Plan;
    use super::*;
    use std::collections::BTreeSet;

    /// Each is a part of what [`features`] returns.
    const REQUIRED: &str = "Stop;Kill;LoseFiles(All);LoseFiles(Offsets);OlderFiles(All);\
        OlderFiles(Offsets);OlderFiles(Topics);LoseTail;SwapVolume;SwapNamesake;Restore;\
        Start { clock_hours: 1;Start { clock_hours: -1;jar true: Failover;jar false: Failover;\
        Begin(NoGate);Begin(NoCredentials);Begin(FollowingOff);Kv(Offset;Kv(Group;Kv(Topic;\
        Admin(Offset;mqadmin deletes;kv deletes;change while down;change in an outage;\
        broker V4_9_7, jar false: LoseFiles(All);broker V4_9_7, jar false: Swap;\
        broker V5_3_3, jar true;broker V5_3_3, jar false;broker V5_5_0, jar true: Swap;\
        broker V5_5_0, jar false;client V4_9_7 waits;client V5_5_0 waits;repair of Retry;\
        repair of Broadcast;repair of Pop;repair of Static;repair of Light;repair of Batch;\
        repair of RocksDb";

    fn features(Plan { setup, events }: &Plan) -> String {
        let Setup { broker, client, kind, has_jar, .. } = setup;
        let (mut all, mut is_in_outage) = (String::new(), false);
        for (at, event) in events.iter().enumerate() {
            all += &format!("broker {broker:?}, jar {has_jar}: {event:?}\n");
            match events[at..] {
                [Event::Begin(_) | Event::End(_), ..] => is_in_outage ^= true,
                [Event::Admin(..), ..] if is_in_outage => all += "change in an outage",
                [Event::Admin(_, None), ..] => all += "mqadmin deletes",
                [Event::Kv(..), Event::Start { .. }, ..] => all += "change while down",
                [Event::Kv(_, None), ..] => all += "kv deletes",
                [Event::Start { .. }, Event::Consume { .. }, ..] if is_in_outage && *has_jar => {
                    all += &format!("client {client:?} waits");
                }
                [
                    Event::Round,
                    _,
                    Event::LoseFiles(Files::All | Files::Offsets),
                    _,
                    Event::Round,
                    ..,
                ] => {
                    all += &format!("repair of {kind:?}");
                }
                _ => {}
            }
        }
        all
    }

    fn covered(plan: &Plan) -> BTreeSet<&'static str> {
        let features = features(plan);
        REQUIRED.split(';').filter(|it| features.contains(it)).collect()
    }

    fn suits_real_brokers(Plan { setup, events }: &Plan) -> bool {
        let is_start = |it: &&Event| matches!(it, Event::Start { .. } | Event::SyncSlave { .. });
        let is_possible = |event: &Event| match event {
            Event::Expire(_) | Event::Send { queue: SPARE_QUEUE, .. } => false,
            // The gate is also the controller.
            Event::Begin(Outage::NoGate) | Event::Restore => !setup.is_replicated,
            Event::Begin(Outage::NoCredentials) => {
                setup.broker == Version::V5_5_0 && !setup.is_replicated
            }
            _ => true,
        };
        let starts_max = if setup.is_replicated { 2 } else { 3 };
        events.iter().filter(is_start).count() <= starts_max && events.iter().all(is_possible)
    }

    /// Takes the seed that covers most of what is still missing, again and again.
    fn propose() -> [u64; 12] {
        let plans = (1..30_000).map(|seed| (seed, Plan::draw(seed)));
        let plans = plans.filter(|(_, plan)| suits_real_brokers(plan));
        let mut candidates: Vec<_> = plans.map(|(seed, plan)| (seed, covered(&plan))).collect();
        // A rare feature counts more.
        let weights = std::collections::BTreeMap::from_iter(REQUIRED.split(';').map(|feature| {
            (
                feature,
                1_000_000 / candidates.iter().filter(|it| it.1.contains(feature)).count().max(1),
            )
        }));
        REAL_SEEDS.map(|_| {
            candidates.sort_by_cached_key(|it| it.1.iter().map(|it| weights[it]).sum::<usize>());
            let (seed, best) = candidates.pop().unwrap();
            candidates.iter_mut().for_each(|it| it.1.retain(|it| !best.contains(it)));
            seed
        })
    }

    #[test]
    fn the_real_twins_cover_every_event_release_and_kind_of_queue() {
        let plans = REAL_SEEDS.map(Plan::draw);
        let all = BTreeSet::from_iter(plans.iter().flat_map(covered));
        let missing = Vec::from_iter(REQUIRED.split(';').filter(|it| !all.contains(it)));
        let is_good = missing.is_empty() && plans.iter().all(suits_real_brokers);
        assert!(is_good, "the seeds lack {missing:?}, or cannot run: try {:?}", propose());
    }
}
