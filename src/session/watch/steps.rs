//! The events that a watcher has received and not delivered yet.
//!
//! A large transaction arrives in several pages (rule 24). Invariant: from its first delivered
//! change to its last, only steps of its key set leave the queue, unless the watch restarts.

use std::collections::VecDeque;
use std::ops::Range;

use tandem_protocol::message::ChangeEvent;
use tandem_protocol::row::ScannedKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Position};

use super::{RestartReason, WatchPosition};

/// While a large transaction is unfinished, other key sets are polled until the queue has this
/// size. Further changes wait in the servers' histories.
const BYTES_MAX: usize = 16 << 20;

/// An event that was not delivered yet, or a step of the position between events.
#[derive(Clone, Debug)]
pub(super) enum PendingWatchStep {
    Change {
        set: KeySet,
        change: ChangeEvent,
        served_at: Time,
        served_within: Range<Time>,
        /// A large transaction continues after the op of this change.
        is_continued: bool,
    },
    /// Follows the changes of each op.
    Advance(KeySet, Position),
    Present(ScannedKey),
    EndOfListing,
    Restart(RestartReason, WatchPosition),
}

#[derive(Clone, Debug, Default)]
pub(super) struct PendingWatchSteps {
    steps: VecDeque<PendingWatchStep>,
    bytes: usize,
    /// The key set of the last delivered change, if that is continued.
    unfinished: Option<KeySet>,
}

impl PendingWatchSteps {
    pub fn has_unfinished_transaction(&self) -> bool {
        self.unfinished.is_some()
    }

    pub fn is_unfinished(&self, set: KeySet) -> bool {
        self.unfinished == Some(set)
    }

    /// An earlier watch has delivered a part of a transaction of `set`.
    pub fn resume_transaction(&mut self, set: KeySet) {
        self.unfinished = Some(set);
    }

    pub fn accepts_page(&self, set: KeySet) -> bool {
        self.bytes < BYTES_MAX || self.unfinished.is_none_or(|unfinished| unfinished == set)
    }

    pub fn push(&mut self, step: PendingWatchStep) {
        self.bytes += step.bytes();
        self.steps.push_back(step);
    }

    /// The next step, unless it must wait for the rest of a transaction.
    pub fn front(&self) -> Option<&PendingWatchStep> {
        let is_due = |step: &&PendingWatchStep| {
            self.unfinished.is_none() || step.is_restart() || step.set() == self.unfinished
        };
        self.steps.front().filter(is_due)
    }

    /// Removes the step that `front` returns.
    pub fn pop(&mut self) -> Option<PendingWatchStep> {
        self.front()?;
        let step = self.steps.pop_front()?;
        self.bytes -= step.bytes();
        match step {
            PendingWatchStep::Change { set, is_continued, .. } => {
                self.unfinished = is_continued.then_some(set);
            }
            PendingWatchStep::Restart(..) => self.unfinished = None,
            PendingWatchStep::Advance(..)
            | PendingWatchStep::Present(_)
            | PendingWatchStep::EndOfListing => {}
        }
        Some(step)
    }

    /// If the next step must wait, moves what has arrived of the transaction ahead of it.
    pub fn bring_transaction_forward(&mut self) {
        if self.steps.is_empty() || self.front().is_some() {
            return;
        }
        let (mut forward, mut others) = (VecDeque::new(), VecDeque::new());
        let mut is_last_op = false;
        while let Some(step) = self.steps.pop_front_if(|step| !step.is_restart()) {
            if step.set() != self.unfinished {
                others.push_back(step);
                continue;
            }
            let is_end = is_last_op && matches!(step, PendingWatchStep::Advance(..));
            is_last_op = matches!(step, PendingWatchStep::Change { is_continued: false, .. });
            forward.push_back(step);
            if is_end {
                break;
            }
        }
        // The rest will never arrive, and the restart makes the other changes obsolete.
        if forward.is_empty() && !self.steps.is_empty() {
            self.bytes -= others.drain(..).map(|step| step.bytes()).sum::<usize>();
        }
        forward.append(&mut others);
        forward.append(&mut self.steps);
        self.steps = forward;
    }
}

impl PendingWatchStep {
    fn set(&self) -> Option<KeySet> {
        match *self {
            PendingWatchStep::Change { set, .. } | PendingWatchStep::Advance(set, _) => Some(set),
            PendingWatchStep::Present(_)
            | PendingWatchStep::EndOfListing
            | PendingWatchStep::Restart(..) => None,
        }
    }

    fn is_restart(&self) -> bool {
        matches!(self, PendingWatchStep::Restart(..))
    }

    fn bytes(&self) -> usize {
        let PendingWatchStep::Change { change, .. } = self else { return size_of_val(self) };
        size_of_val(self) + change.key.len() + change.value.as_ref().map_or(0, |it| it.len())
    }
}
