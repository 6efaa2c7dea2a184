//! The adaptive size limit of a group.
//!
//! A large group can exceed its patience on a slow or busy cluster merely because of its size. It
//! would then fail at every attempt, and its pipelines would run one command at a time. So a slow
//! group halves the limit, and a fast group doubles it.

use super::commands::GROUP_STEPS_MAX;

/// Below this size, the latency of a group hardly depends on its size.
const GROUP_STEPS_MIN: usize = 64;

/// The most steps that the next group should have. A single command may exceed the limit.
#[derive(Debug)]
pub(super) struct GroupSizeLimit {
    steps: usize,
}

impl GroupSizeLimit {
    pub fn new() -> GroupSizeLimit {
        GroupSizeLimit { steps: GROUP_STEPS_MAX }
    }

    pub fn steps(&self) -> usize {
        self.steps
    }

    /// A group of `steps` steps was overdue or has timed out.
    pub fn on_slow_group(&mut self, steps: usize) {
        self.steps = (self.steps.min(steps) / 2).max(GROUP_STEPS_MIN);
    }

    /// A group has needed at most half of its patience.
    pub fn on_fast_group(&mut self) {
        self.steps = (2 * self.steps).min(GROUP_STEPS_MAX);
    }
}
