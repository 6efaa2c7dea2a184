//! Counts the writes with primary-only acknowledgement that failovers have lost (rule 20).
//!
//! Only the dead primary and its clients knew of these writes, so each is counted when a client
//! asks for its status. The counts are not durable, but each write is logged.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::LostWrites;
use tandem_protocol::types::{Epoch, KeySet, Op, Position};

use super::Repair;
use crate::context::MetaContext;
use crate::effect::MetaEvent;

/// The number of writes that are remembered.
const WRITES_MAX: usize = 16_384;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct LostWriteLog(VecDeque<(KeySet, Epoch, Op)>);

impl Repair {
    /// A server reports that a write of an earlier epoch is not in its history.
    pub(crate) fn on_lost_write(&mut self, cx: &mut MetaContext, set: KeySet, write: Position) {
        let Position { epoch, op, .. } = write;
        let LostWriteLog(writes) = &mut self.lost_writes;
        let has_epoch_ended = cx.ledger.configuration(set).is_some_and(|it| it.epoch > epoch);
        if has_epoch_ended && !writes.contains(&(set, epoch, op)) {
            if writes.len() == WRITES_MAX {
                writes.pop_front();
            }
            writes.push_back((set, epoch, op));
            cx.outbox.log(MetaEvent::LostWrite { set, epoch, op });
        }
    }

    /// The number of lost writes in each epoch of each key set.
    pub(crate) fn lost_writes(&self) -> Vec<LostWrites> {
        let mut counts = BTreeMap::new();
        for &(set, epoch, _) in &self.lost_writes.0 {
            *counts.entry((set, epoch)).or_default() += 1;
        }
        counts.into_iter().map(|((set, epoch), count)| LostWrites { set, epoch, count }).collect()
    }
}
