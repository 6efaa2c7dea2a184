//! Reports the sizes of this worker's replicas to the metaserver (rule 36).
//!
//! A size is sent when it changes, in each new epoch, and on each new link. So the metaserver ends
//! up with the current primary's figures, and a worker without writes sends nothing.

use std::collections::BTreeMap;

use tandem_protocol::message::ToMeta;
use tandem_protocol::space::DataSize;
use tandem_protocol::types::{Epoch, KeySet};

use super::Worker;
use crate::effect::WorkerEffect;

/// The last measurement of each replica that was a member, and its epoch at that time.
pub(super) type MeasuredSizes = BTreeMap<KeySet, (Epoch, DataSize)>;

impl Worker {
    pub(super) fn on_sizes(
        &mut self,
        sizes: Vec<(KeySet, DataSize)>,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let of_member = |(set, size)| {
            // A learner has only a part of the data.
            let replica = self.replica(set).filter(|it| it.is_primary() || it.is_secondary())?;
            Some((set, (replica.epoch(), size)))
        };
        let measured = sizes.into_iter().filter_map(of_member).collect();
        let reported = std::mem::replace(&mut self.sizes, measured);
        self.report_sizes(&reported, effects);
    }

    /// Sends the sizes that differ from the `reported` ones.
    pub(super) fn report_sizes(&self, reported: &MeasuredSizes, effects: &mut Vec<WorkerEffect>) {
        let changed = self.sizes.iter().filter(|&(set, it)| reported.get(set) != Some(it));
        let changed: Vec<_> = changed.map(|(&set, &(_, size))| (set, size)).collect();
        if self.meta_up && !changed.is_empty() {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::SetSizes(changed) });
        }
    }
}
