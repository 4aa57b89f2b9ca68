//! [`Engine::pin_together`](crate::engine::Engine::pin_together) of a memtable.
//!
//! The seal of a checkpoint is the moment: it only swaps tables, so it is short. The checkpoint is
//! written afterwards, and the views are pins of the base. So they keep no memory of the memtable.

use super::{Memtable, ThrottleLevel};
use crate::engine::View;
use flotilla_raftstore::{Fatal, GroupId};

impl Memtable {
    pub(super) fn pin_together(
        &self,
        groups: &[GroupId],
        ready: &mut dyn FnMut() -> bool,
        fixed: &mut dyn FnMut(),
    ) -> Result<Vec<Box<dyn View + '_>>, Fatal> {
        let mut state = self.lock_checkpoints();
        // Writes need free memory until `ready` returns.
        if self.half_full() {
            self.checkpoint(&mut state, ThrottleLevel::Off)?;
        }
        if !ready() {
            return Ok(Vec::new());
        }
        self.checkpoint_and(&mut state, ThrottleLevel::Light, fixed)?;
        groups.iter().map(|group| self.base.pin(*group)).collect()
    }
}
