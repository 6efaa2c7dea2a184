//! Reports the progress of a worker's learners, from which the metaserver derives the deadline of
//! their copies (rule 80).

use std::collections::BTreeMap;

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat, ToMeta};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

const REPORT_INTERVAL: Span = Span::from_millis(1_000);

/// The bytes that each learner has stored since the last report.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ReceivedChunks {
    bytes: BTreeMap<KeySet, u64>,
    /// A hung disk still receives the first chunks of every new resync, which are no progress.
    unstored: BTreeMap<KeySet, u64>,
    /// `None` without learners.
    next_report: Option<Time>,
}

impl ReceivedChunks {
    pub fn on_chunk(&mut self, set: KeySet, bytes: usize) {
        *self.unstored.entry(set).or_default() += bytes as u64;
    }

    /// A chunk without rows is progress too: it has deletes, or skips deleted keys.
    pub fn on_stored(&mut self, set: KeySet) {
        *self.bytes.entry(set).or_default() += self.unstored.remove(&set).unwrap_or(0).max(1);
    }

    /// The report that is due with a heartbeat of these `replicas`. A learner without progress is
    /// listed too, which shows the metaserver that this version reports it.
    pub fn report(&mut self, now: Time, replicas: &[ReplicaHeartbeat]) -> Option<ToMeta> {
        let is_learner =
            |it: &&ReplicaHeartbeat| matches!(it.activity, ReplicaActivity::Learner { .. });
        let mut learners = replicas.iter().filter(is_learner).peekable();
        if learners.peek().is_none() {
            *self = ReceivedChunks::default();
            return None;
        }
        if now < *self.next_report.get_or_insert(now + REPORT_INTERVAL) {
            return None;
        }
        self.next_report = None;
        let bytes = std::mem::take(&mut self.bytes);
        let received = learners.map(|it| (it.set, bytes.get(&it.set).copied().unwrap_or(0)));
        Some(ToMeta::CopyProgress(received.collect()))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each stored chunk is reported once, and a learner without chunks is reported too.
    //! Method: heartbeats of one learner, half an interval apart.

    use tandem_protocol::types::{Epoch, Op};

    use super::*;

    #[test]
    fn a_learner_reports_its_new_chunks_once_per_interval() {
        let (set, activity) = (KeySet(3), ReplicaActivity::Learner { complete: false });
        let learner =
            ReplicaHeartbeat { set, epoch: Epoch(1), activity, committed: Op(0), prepared: Op(0) };
        let mut chunks = ReceivedChunks::default();
        for bytes in [10, 0] {
            chunks.on_chunk(set, bytes);
            chunks.on_stored(set);
        }
        chunks.on_chunk(set, 100);
        let times = (0..6).map(|step| Time(0) + REPORT_INTERVAL.scaled(step, 2));
        let reports: Vec<_> = times.filter_map(|now| chunks.report(now, &[learner])).collect();
        assert_eq!(reports, [11, 0].map(|bytes| ToMeta::CopyProgress(vec![(set, bytes)])));
        assert_eq!(chunks.report(Time(0) + REPORT_INTERVAL.scaled(9, 1), &[]), None);
    }
}
