//! The damaged ranges of a durable engine, from their discovery to their repair (rule 76).
//!
//! ```text
//!   base store: lost rows --take--> damaged ranges --> checkpoint --> the store forgets them
//!                                        |--> reads are screened
//!                                        +--> WorkerInput::Damaged --> StoreEffect::Repair
//! ```
//!
//! Other threads salvage tables. Rows that they have read are therefore used only after the lost
//! rows have been taken, and the worker's thread reads nothing itself while some are left.

use std::collections::BTreeSet;

use tandem_protocol::damage::{DamagedRange, DamagedRanges};
use tandem_protocol::types::{KeySet, LossEpoch, Revision};
use tandem_replication::effect::{DamagedRead, ReadToken, StoreRead, WorkerInput};

use super::record::LogRecord;
use super::{CountAnswer, DurableEngine};

/// The damage of one key set, and the revisions that bound new damage.
#[derive(Clone, Debug, Default)]
pub struct KeySetDamage {
    pub ranges: DamagedRanges,
    /// No row of any layer is newer.
    pub newest: Revision,
    /// No row of the base store is newer.
    pub newest_in_base: Revision,
}

impl KeySetDamage {
    /// A restart takes the loss epoch of a seal for that of the rows, but the seal may be abandoned
    /// (rule 31). No repair would then be recent enough.
    pub fn limit_loss_epoch(&mut self, loss_epoch: LossEpoch) {
        for bound in [&mut self.newest, &mut self.newest_in_base] {
            bound.loss_epoch = bound.loss_epoch.min(loss_epoch);
        }
    }
}

/// The work that new damage has left to do.
#[derive(Debug, Default)]
pub struct DamageBacklog {
    /// The key sets whose damage the worker does not know yet.
    pub unreported: BTreeSet<KeySet>,
    /// The lost rows that have been taken since the last checkpoint started.
    pub losses: usize,
    /// The key sets whose counts include lost rows, until the next checkpoint discards them.
    pub miscounted: BTreeSet<KeySet>,
    /// The latest count that was started.
    pub last_count: Option<ReadToken>,
    /// The counts up to this one may have been running when rows were lost.
    last_doubtful_count: Option<ReadToken>,
}

impl DurableEngine {
    /// The `Damaged` inputs that the worker has to get before any completion of a read. The caller
    /// should then start the checkpoint that is due.
    pub fn new_damage(&mut self) -> Vec<WorkerInput> {
        self.take_losses();
        let report = |set| WorkerInput::Damaged { set, ranges: self.layers.damage(set).clone() };
        std::mem::take(&mut self.damage.unreported).into_iter().map(report).collect()
    }

    /// Turns the rows that the base store has lost into damaged ranges.
    #[inline]
    pub(super) fn take_losses(&mut self) {
        for lost in self.layers.base.take_losses() {
            self.damage.losses += 1;
            self.damage.last_doubtful_count = self.damage.last_count;
            for (set, damage) in (0..).map(KeySet).zip(&mut self.layers.damage) {
                // The base store has no rows of a key set that was cleared.
                let Some(keys) = lost.keys_of(set).filter(|_| !self.layers.recent.set(set).cleared)
                else {
                    continue;
                };
                let range = DamagedRange { keys, newest: damage.newest_in_base };
                // A restart replays the log if the checkpoint that records the range is damaged.
                LogRecord::Damaged { set, range: range.clone() }.encode(&mut self.batch);
                damage.ranges.insert(range);
                self.damage.unreported.insert(set);
                self.damage.miscounted.insert(set);
            }
        }
    }

    pub(super) fn can_count(&self, set: KeySet) -> bool {
        self.layers.damage(set).is_empty() && !self.damage.miscounted.contains(&set)
    }

    /// The completions of counts that another thread has finished.
    pub fn on_counted(&mut self, answers: Vec<CountAnswer>) -> Vec<WorkerInput> {
        self.take_losses();
        let screen = |done| match done {
            WorkerInput::CountDone { set, token, .. }
                if Some(token) <= self.damage.last_doubtful_count =>
            {
                failed_count(set, token)
            }
            done => done,
        };
        answers.into_iter().map(WorkerInput::from).map(screen).collect()
    }
}

pub(super) fn failed_count(set: KeySet, token: ReadToken) -> WorkerInput {
    let read = StoreRead::Count { set, token };
    WorkerInput::ReadDamaged(Box::new(DamagedRead { read, page: None, changes: None }))
}
