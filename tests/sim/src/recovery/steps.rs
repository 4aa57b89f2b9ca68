//! The effects of the command's steps on the model, one durable write at a time, and their checks.

use super::answers::{keys_of, machine_at};
use super::cluster::{Cluster, Entry, Members, PLACEMENT, REGIONS, Replica};
use flotilla_kvserver::recover_cluster::{Recovery, Step};
use std::collections::BTreeSet;

/// One durable write. The command can be killed between any two.
#[derive(Debug)]
pub(super) enum Write {
    Mark(Option<BTreeSet<u64>>),
    Force { group: u64, at: u64, survivors: Vec<u64> },
    GiveUp(Vec<u64>),
    Resume(u64),
    Create(u64),
}

impl Cluster {
    pub fn writes_of(&self, step: &Step, recovery: &Recovery) -> Vec<Write> {
        match step {
            Step::ForcePlacement(address, request) => {
                let survivors = request.survivors.clone();
                vec![Write::Force { group: PLACEMENT, at: machine_at(address), survivors }]
            }
            Step::GiveUp => vec![Write::GiveUp(recovery.lost_stores.clone())],
            Step::RecoverRegions(groups) => {
                let mut survivors = Vec::from_iter(self.machines.keys().copied());
                survivors.retain(|at| !recovery.lost_stores.contains(at));
                let forces = groups.iter().map(|&(group, at)| Write::Force {
                    group,
                    at,
                    survivors: survivors.clone(),
                });
                forces.chain((1..=REGIONS).map(Write::Resume)).collect()
            }
            Step::CreateEmpty(gaps) => {
                let is_gap =
                    |group: &u64| gaps.iter().any(|it| it.contains(&keys_of(*group).start));
                (1..=REGIONS).filter(is_gap).map(Write::Create).collect()
            }
            Step::Finish(None) => vec![Write::Mark(None)],
            Step::Finish(Some(_)) => Vec::new(),
        }
    }

    /// The error is a violation.
    pub fn apply(&mut self, own: u64, write: Write, without_damaged: bool) -> Result<(), String> {
        match write {
            Write::Mark(lost) => self.machine(own).unfinished = lost,
            Write::Force { group, at, survivors } => {
                self.check_holds_all(self, group, at, without_damaged)?;
                self.force(group, at, &survivors)?;
            }
            Write::GiveUp(stores) => {
                if let Some(store) = stores.iter().find(|it| self.machines.contains_key(it)) {
                    return Err(format!("the surviving store {store} is given up"));
                }
                let leader = self.electable(PLACEMENT).pop().ok_or("placement has no leader")?;
                let terms = self.replicas(PLACEMENT).map(|(_, it)| it.end().0);
                let term = terms.fold(0, u64::max) + 1;
                let entries = stores.into_iter().map(|store| (term, Entry::GiveUp(store)));
                self.replica(leader, PLACEMENT).log.extend(entries);
            }
            Write::Resume(group) => {
                for at in self.electable(group) {
                    self.replica(at, group).is_fenced = false;
                }
            }
            Write::Create(group) => {
                if let Some((at, _)) = self.replicas(group).next() {
                    return Err(format!(
                        "region {group} is created empty, but machine {at} has it"
                    ));
                }
                let empty = Replica { id: own, is_fenced: true, ..Replica::first([own]) };
                self.machine(own).replicas.insert(group, empty);
            }
        }
        Ok(())
    }

    fn force(&mut self, group: u64, at: u64, survivors: &[u64]) -> Result<(), String> {
        if !self.electable(group).is_empty() {
            return Err(format!("group {group} is forced, although it can elect a leader"));
        }
        let replica = self.replica(at, group);
        let before = replica.members().clone();
        let stays = |it: &u64| before.voters.contains_key(it) && survivors.contains(it);
        let joining = survivors.iter().copied().filter(|it| *it != at && stays(it)).collect();
        let (version, voters) = (before.version + 1_000_000, [(at, replica.id)].into());
        let entry = (replica.end().0 + 1, Entry::Members(Members { version, voters, joining }));
        replica.log.push(entry);
        replica.is_fenced = group != PLACEMENT;
        match self.replicas(group).find(|(other, _)| !stays(other)) {
            Some((peer, _)) if group == PLACEMENT && self.has_peers => {
                Err(format!("the surviving peer {peer} exits, because placement has removed it"))
            }
            _ => Ok(()),
        }
    }

    /// The replica on machine `at` must have every acknowledged write that a survivor had `before`.
    fn check_holds_all(
        &self,
        before: &Cluster,
        group: u64,
        at: u64,
        without_damaged: bool,
    ) -> Result<(), String> {
        let kept = BTreeSet::from_iter(self.machines[&at].replicas[&group].writes());
        for (holder, replica) in before.replicas(group) {
            if !(replica.is_damaged && without_damaged)
                && let Some(write) = replica.writes().find(|write| !kept.contains(write))
            {
                return Err(format!(
                    "I16: group {group} continues on machine {at} without the acknowledged write \
                     {write}, which machine {holder} holds"
                ));
            }
        }
        Ok(())
    }

    /// After "recovered" or "nothing to recover", every group must serve all that has survived.
    pub fn check_recovered(&self, before: &Cluster, without_damaged: bool) -> Result<(), String> {
        let has_placement = self.replicas(PLACEMENT).next().is_some();
        for group in (PLACEMENT..=REGIONS).filter(|group| *group != PLACEMENT || has_placement) {
            let leaders = self.electable(group);
            if leaders.is_empty() || self.replicas(group).any(|(_, it)| it.is_fenced) {
                return Err(format!("the command has succeeded, but group {group} does not serve"));
            }
            for at in leaders {
                self.check_holds_all(before, group, at, without_damaged)?;
            }
        }
        Ok(())
    }
}
