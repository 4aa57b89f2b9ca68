//! What draining or restoring a room does to each broker set. Without I/O.

use crate::drained::Drained;
use flotilla_client::mq::pb::{BrokerSet, RegisteredBroker, RoomStep};
use flotilla_client::mq::rooms::{home_room, same_room};

pub struct Brokers {
    pub registered: Vec<RegisteredBroker>,
    /// Those whose master is elected here. The others' cannot be moved.
    pub sets: Vec<BrokerSet>,
    pub drained: Drained,
}

impl Brokers {
    pub fn drain(&self, room: &str) -> Vec<RoomStep> {
        let elsewhere = |other: &str| !same_room(other, room) && !self.drained.contains(other);
        let led_here = self.sets.iter().filter(|set| is_led_in(set, room));
        let steps = led_here.map(|set| move_master(set, elsewhere, "stop-writes"));
        self.with_other_masters(steps.collect(), room, "stop-writes")
    }

    pub fn restore(&self, room: &str) -> Vec<RoomStep> {
        let here = |other: &str| same_room(other, room);
        let is_away =
            |set: &&BrokerSet| home_room(&set.name).is_some_and(here) && !is_led_in(set, room);
        let steps =
            self.sets.iter().filter(is_away).map(|set| move_master(set, here, "stay")).collect();
        match self.drained.contains(room) {
            true => self.with_other_masters(steps, room, "resume-writes"),
            false => steps,
        }
    }

    fn with_other_masters(
        &self,
        mut steps: Vec<RoomStep>,
        room: &str,
        action: &str,
    ) -> Vec<RoomStep> {
        for master in self.registered.iter().filter(|one| one.id == 0 && same_room(&one.room, room))
        {
            if steps.iter().all(|step| step.broker != master.name) {
                steps.push(step(&master.cluster, &master.name, action));
            }
        }
        steps
    }
}

/// A handover that is under way counts as done.
fn is_led_in(set: &BrokerSet, room: &str) -> bool {
    let leader = if set.successor == 0 { set.master } else { set.successor };
    set.members.iter().any(|member| member.id == leader && same_room(&member.room, room))
}

/// Only to a member that has every acknowledged message.
fn move_master(set: &BrokerSet, suits: impl Fn(&str) -> bool, otherwise: &str) -> RoomStep {
    let mut able =
        set.members.iter().filter(|member| member.alive && set.in_sync.contains(&member.id));
    match able.find(|member| suits(&member.room)) {
        Some(to) => RoomStep {
            to_id: to.id,
            to_room: to.room.clone(),
            ..step(&set.cluster, &set.name, "move-master")
        },
        None => step(&set.cluster, &set.name, otherwise),
    }
}

fn step(cluster: &str, broker: &str, action: &str) -> RoomStep {
    RoomStep {
        cluster: cluster.into(),
        broker: broker.into(),
        action: action.into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_client::mq::pb::SetMember;

    #[test]
    fn a_master_moves_only_to_a_living_in_sync_member_of_a_serving_room() {
        let members = (1..).zip(["east", "east", "west", "west", "north", "west"]);
        let member = |(id, room): (u64, &str)| SetMember {
            id,
            room: room.into(),
            alive: id != 3,
            ..Default::default()
        };
        let (members, in_sync) = (members.map(member).collect(), vec![1, 2, 3, 5, 6]);
        let set =
            BrokerSet { name: "east@a".into(), master: 1, members, in_sync, ..Default::default() };
        let mut brokers = Brokers {
            registered: vec![],
            sets: vec![set],
            drained: Drained(["north".into()].into()),
        };
        assert_eq!(brokers.drain("East")[0].to_id, 6);
        assert!(brokers.drain("west").is_empty() && brokers.restore("east").is_empty());
        brokers.sets[0].in_sync.pop();
        assert_eq!(brokers.drain("east")[0].action, "stop-writes");
        (brokers.sets[0].master, brokers.sets[0].in_sync) = (6, vec![6]);
        assert_eq!(brokers.restore("east")[0].action, "stay");
        brokers.sets[0].in_sync = vec![2, 6];
        assert_eq!(brokers.restore("east")[0].to_id, 2);
    }
}
