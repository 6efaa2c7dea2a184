//! Counts the early writes that failovers have lost (rule 20).
//!
//! Only a dead primary and its clients knew these writes. So they count once a client asks for
//! their fate. The counts are not durable; the log has each write.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::LostWrites;
use tandem_protocol::types::{Epoch, KeySet, Op, Position};

use super::MetaServer;
use crate::effect::MetaNote;

/// Older writes than so many are forgotten.
const KEPT_MAX: usize = 16_384;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Lost(VecDeque<(KeySet, Epoch, Op)>);

impl Lost {
    pub(super) fn counts(&self) -> Vec<LostWrites> {
        let mut counts = BTreeMap::new();
        for &(set, epoch, _) in &self.0 {
            *counts.entry((set, epoch)).or_default() += 1;
        }
        counts.into_iter().map(|((set, epoch), count)| LostWrites { set, epoch, count }).collect()
    }
}

impl MetaServer {
    pub(super) fn on_lost_write(&mut self, set: KeySet, write: Position) -> bool {
        let Position { epoch, op, .. } = write;
        let is_over = self.ledger.configuration(set).is_some_and(|it| it.epoch > epoch);
        let Lost(known) = &mut self.lost_writes;
        if is_over && !known.contains(&(set, epoch, op)) {
            if known.len() == KEPT_MAX {
                known.pop_front();
            }
            known.push_back((set, epoch, op));
            self.note(MetaNote::LostWrite { set, epoch, op });
        }
        false
    }
}
