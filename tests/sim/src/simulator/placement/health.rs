//! A placement that only judges the health of the stores, and moves leaders.

use crate::simulator::world::World;
use flotilla_placement::state::{Command, Scheduler};
use flotilla_raftstore::Nanos;

impl World {
    /// Its leader stays, and it gets no requests.
    pub(in crate::simulator) fn start_placement_for_health(&mut self) {
        self.faults_active = false;
        self.start_placement();
        self.placement.iter_mut().for_each(|placement| placement.judges_health = true);
        for scheduler in Scheduler::ALL {
            let on = matches!(scheduler, Scheduler::SlowStores | Scheduler::Leaders);
            self.submit(Command::Switch { scheduler, on });
        }
    }

    /// The nodes that are sick or on probation.
    pub(in crate::simulator) fn diagnosed_nodes(&self) -> Vec<usize> {
        let Some((leader, machine)) = self.placement.as_ref().and_then(|it| it.leader()) else {
            return Vec::new();
        };
        let stores = machine.read(|map| leader.driver.stores(map, Nanos(self.now)));
        let diagnosed = stores.iter().filter(|store| store.diagnosis.is_some());
        diagnosed.map(|store| store.route.store as usize - 1).collect()
    }
}
