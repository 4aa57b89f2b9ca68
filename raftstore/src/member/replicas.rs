//! The state machine of a member's store: for each group, the program's state and its sessions.
//!
//! ```text
//! snapshot    format u8 = 1, the sessions, then the program's state
//! ```

use super::directory::{DIRECTORY, Directory, public_id};
use super::error::{Error, catch};
use super::events::{Event, Events};
use super::machine::{Machine, NewState, State, new_state};
use super::sessions::{Header, Sessions};
use crate::{Bytes, Fatal, GroupApply, GroupId, LeaderStop, LogPosition, StateMachine};
use parking_lot::RwLock;
use rustc_hash::FxHashMap;
use std::any::Any;
use std::io::{Read, Write};
use std::sync::{Arc, OnceLock};

const FORMAT: u8 = 1;

/// This member's copy of one group.
pub(super) struct Replica {
    content: RwLock<Content>,
    /// Why the content must be neither read nor saved any more. It is set under the write lock.
    end: OnceLock<Error>,
}

struct Content {
    applied: u64,
    sessions: Sessions,
    /// Made at the first use, where a panic of `Default` is caught.
    state: Option<Box<dyn State>>,
}

impl Replica {
    pub fn read<M: Machine, T>(&self, read: impl FnOnce(&M) -> T) -> Result<T, Error> {
        let content = self.content.read();
        if let Some(end) = self.end.get() {
            return Err(end.clone());
        }
        let Some(state) = content.state.as_deref() else { return Ok(read(&M::default())) };
        Ok(read((state as &dyn Any).downcast_ref().expect("a group has one type of state")))
    }

    pub fn end(&self) -> Option<Error> {
        self.end.get().cloned()
    }
}

impl Content {
    fn apply(&mut self, command: &[u8], new: NewState) -> Result<Bytes, String> {
        let (header, payload) = Header::split(command)
            .ok_or("a command has an unknown format; start a newer version of the program")?;
        let state = &mut self.state;
        self.sessions.apply(header, || {
            catch("apply", || state.get_or_insert_with(new).apply_encoded(payload))?
        })
    }

    fn save(&self, new: NewState) -> Result<Vec<u8>, String> {
        let mut out = vec![FORMAT];
        self.sessions.save(&mut out);
        catch("serializing the state", || match &self.state {
            Some(state) => state.save(&mut out),
            None => new().save(&mut out),
        })??;
        Ok(out)
    }

    fn load(saved: &[u8], applied: u64, new: NewState) -> Result<Content, String> {
        let mut rest = saved.strip_prefix(&[FORMAT]).ok_or("its format is unknown")?;
        let sessions = Sessions::load(&mut rest).ok_or("its sessions are incomplete")?;
        let state = catch("deserializing the state", || {
            let mut state = new();
            state.load(rest).map(|()| state)
        })??;
        Ok(Content { applied, sessions, state: Some(state) })
    }
}

pub(super) struct Replicas {
    groups: RwLock<FxHashMap<GroupId, Arc<Replica>>>,
    new_state: NewState,
    events: Events,
}

impl Replicas {
    pub fn new(new_state: NewState, events: Events) -> Self {
        Replicas { groups: RwLock::default(), new_state, events }
    }

    /// The replica of `group`, which is empty until something is applied.
    pub fn get(&self, group: GroupId) -> Arc<Replica> {
        if let Some(replica) = self.groups.read().get(&group) {
            return Arc::clone(replica);
        }
        let content = Content { applied: 0, sessions: Sessions::default(), state: None };
        let empty = Replica { content: RwLock::new(content), end: OnceLock::new() };
        Arc::clone(self.groups.write().entry(group).or_insert(Arc::new(empty)))
    }

    fn new_state(&self, group: GroupId) -> NewState {
        if group == DIRECTORY { new_state::<Directory> } else { self.new_state }
    }

    fn notify(&self, group: GroupId, event: impl FnOnce(u32) -> Event) {
        if let Some(group) = public_id(group) {
            self.events.send(event(group));
        }
    }
}

impl StateMachine for Replicas {
    fn apply(&self, batch: &mut [GroupApply]) -> Result<(), Fatal> {
        for apply in batch {
            let (replica, new) = (self.get(apply.group), self.new_state(apply.group));
            let mut content = replica.content.write();
            apply.each(|_, command| content.apply(command, new));
            content.applied = apply.applied().map_or(content.applied, |position| position.index);
            if let Some(failure) = &apply.failure {
                let reason = format!("group {}: {failure}", apply.group);
                let _ = replica.end.set(Error::ReplicaStopped(reason));
            }
        }
        Ok(())
    }

    fn snapshot_save(&self, group: GroupId, out: &mut dyn Write) -> Result<Option<u64>, Fatal> {
        let failed = |why: String| Fatal::new(format!("save the state of group {group}"), why);
        let replica = self.get(group);
        let (applied, saved) = {
            let content = replica.content.read();
            if content.applied == 0 || replica.end.get().is_some() {
                return Ok(None);
            }
            (content.applied, content.save(self.new_state(group)).map_err(failed)?)
        };
        out.write_all(&saved).map_err(|error| failed(error.to_string()))?;
        Ok(Some(applied))
    }

    fn snapshot_load(
        &self,
        group: GroupId,
        position: LogPosition,
        from: &mut dyn Read,
    ) -> Result<(), Fatal> {
        let failed = |why: String| Fatal::new(format!("load the state of group {group}"), why);
        let mut saved = Vec::new();
        from.read_to_end(&mut saved).map_err(|error| failed(error.to_string()))?;
        let content =
            Content::load(&saved, position.index, self.new_state(group)).map_err(|why| {
                failed(format!("{why}; start a version of the program that knows it"))
            })?;
        *self.get(group).content.write() = content;
        Ok(())
    }

    fn destroy(&self, group: GroupId) -> Result<(), Fatal> {
        let removed = self.groups.write().remove(&group);
        if let Some(replica) = removed {
            let _no_reader = replica.content.write();
            let reason = format!("group {group}: this replica was removed");
            let _ = replica.end.set(Error::Unavailable(reason));
        }
        Ok(())
    }

    /// The program's code may be slow, so it never runs on a thread that sends heartbeats.
    fn may_wait(&self) -> bool {
        true
    }

    fn on_leader_start(&self, group: GroupId, term: u64) {
        self.notify(group, |group| Event::LeaderStart { group, term });
    }

    fn on_leader_stop(&self, group: GroupId, _reason: LeaderStop) {
        self.notify(group, |group| Event::LeaderStop { group });
    }

    fn on_error(&self, group: GroupId, error: &crate::Error) {
        self.notify(group, |group| Event::ReplicaStopped { group, reason: error.to_string() });
    }
}
