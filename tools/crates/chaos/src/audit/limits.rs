//! The periods in which the cluster was allowed to lose watch history.
//!
//! The history is in memory and is limited to `watch_history` bytes per worker. So it may be lost
//! when every replica of a key set restarts or is unreachable, when a primary fails while it sends
//! the history to a new replica, or when more than the limit is written during one fault.

use std::ops::Range;

use tandem_protocol::time::{Span, Time};

use super::{Write, overlap};
use crate::nemesis::FaultKind;
use crate::nodes::{Edge, Node};
use crate::observer::{SetSample, StatusSample};
use crate::timeline::FaultRecord;

/// The default of `watch_history`.
const HISTORY_BYTES: usize = 64 << 20;

/// How long after a restart a server may still lack the history of its key sets.
const RECOVERY: Span = Span::from_millis(3_000);

/// How long the transfer of the history to a new replica may take.
const TRANSFER: Span = Span::from_millis(2_000);

#[derive(Debug, Default)]
pub struct HistoryLosses(pub Vec<Range<Time>>);

impl HistoryLosses {
    pub fn new(
        faults: &[FaultRecord],
        samples: &[StatusSample],
        writes: &[Write],
    ) -> HistoryLosses {
        let acknowledged = |it: &Write| Some((it.acknowledgement?.received, it.bytes()));
        let mut sizes: Vec<(Time, usize)> = writes.iter().filter_map(acknowledged).collect();
        sizes.sort_unstable();
        let overflows = |period: &Range<Time>| {
            let later = &sizes[sizes.partition_point(|it| it.0 < period.start)..];
            let during = later.iter().take_while(|it| it.0 < period.end);
            during.map(|it| it.1).sum::<usize>() > HISTORY_BYTES
        };
        let loses = |it: &&FaultRecord| {
            restarts_all_replicas(it, faults, samples)
                || interrupts_transfer(it, samples)
                || overflows(&period(it))
        };
        HistoryLosses(faults.iter().filter(loses).map(period).collect())
    }

    /// Whether history may have been lost at any time of `period`.
    pub fn during(&self, period: &Range<Time>) -> bool {
        self.0.iter().any(|it| overlap(it, period))
    }
}

fn period(fault: &FaultRecord) -> Range<Time> {
    fault.begin..fault.end.unwrap_or(fault.begin) + RECOVERY
}

/// Whether `fault` stops `server`, or partitions it from the metaserver or another server.
fn disables(fault: &FaultRecord, server: Node) -> bool {
    let is_member = |node: Node| matches!(node, Node::Meta | Node::Server(_));
    let isolates = |it: &Edge| {
        is_member(it.from) && is_member(it.to) && (it.from == server || it.to == server)
    };
    match fault.kind {
        FaultKind::Kill | FaultKind::Power | FaultKind::Pause => fault.nodes.contains(&server),
        FaultKind::Cut | FaultKind::Flap | FaultKind::Isolate => fault.edges.iter().any(isolates),
        _ => false,
    }
}

/// Whether `fault` is a kill after which a restarted replica may have to become primary, because
/// all others have also restarted recently, or are unreachable.
fn restarts_all_replicas(
    fault: &FaultRecord,
    faults: &[FaultRecord],
    samples: &[StatusSample],
) -> bool {
    let kills = |it: &FaultRecord| matches!(it.kind, FaultKind::Kill | FaultKind::Power);
    if !kills(fault) {
        return false;
    }
    let is_concurrent = |it: &&FaultRecord| {
        if kills(it) {
            period(it).contains(&fault.begin)
        } else {
            it.storm && it.overlaps(fault.begin, period(fault).end)
        }
    };
    let concurrent: Vec<&FaultRecord> = faults.iter().filter(is_concurrent).collect();
    let is_lost = |server: &Node| concurrent.iter().any(|it| disables(it, *server));
    let first = samples.partition_point(|it| it.at < fault.begin).saturating_sub(1);
    let during = samples[first..].iter().take_while(|it| it.at <= period(fault).end);
    during.flat_map(|it| it.sets.iter()).any(|set| {
        set.members.iter().any(|it| fault.nodes.contains(it)) && set.members.iter().all(is_lost)
    })
}

/// Whether `fault` disables a primary whose secondaries have all joined within `TRANSFER`.
fn interrupts_transfer(fault: &FaultRecord, samples: &[StatusSample]) -> bool {
    let at = |time: Time| samples[..samples.partition_point(|it| it.at <= time)].last();
    let (Some(now), Some(before)) = (at(fault.begin), at(fault.begin - TRANSFER)) else {
        return false;
    };
    let is_interrupted = |(now, before): (&SetSample, &SetSample)| {
        now.members.split_first().is_some_and(|(primary, secondaries)| {
            disables(fault, *primary) && !secondaries.iter().any(|it| before.members.contains(it))
        })
    };
    now.sets.iter().zip(before.sets.iter()).any(is_interrupted)
}

#[cfg(test)]
mod tests {
    //! Goal: only the documented limits excuse a loss of history.
    //! Method: one key set on servers 1 and 2, and faults that do or do not exceed a limit.

    use super::*;
    use crate::audit::fixture::{at, put};

    fn fault(kind: FaultKind, servers: &[u8], ms: u64) -> FaultRecord {
        let nodes = servers.iter().copied().map(Node::Server).collect();
        FaultRecord::example(kind, nodes, at(ms), Some(at(ms + 100)))
    }

    /// The status at `ms` of one healthy key set.
    fn sample(ms: u64, members: &[u8]) -> StatusSample {
        let members = members.iter().copied().map(Node::Server).collect();
        let sets = vec![SetSample { members, redundant: true, open: true }].into();
        StatusSample { at: at(ms), servers: None, sets }
    }

    fn is_excused(faults: &[FaultRecord], members: &[u8], writes: &[Write]) -> bool {
        let losses = HistoryLosses::new(faults, &[sample(0, members)], writes);
        assert!(!losses.during(&(at(20_000)..at(30_000))), "long after the faults");
        losses.during(&(at(0)..at(10_000)))
    }

    #[test]
    fn history_may_be_lost_only_with_all_replicas() {
        let kill = |server, ms| fault(FaultKind::Kill, &[server], ms);
        assert!(is_excused(&[fault(FaultKind::Power, &[1, 2, 3], 50)], &[1, 2], &[]));
        assert!(is_excused(&[kill(1, 50)], &[1], &[]));
        assert!(is_excused(&[kill(1, 50), kill(2, 500)], &[1, 2], &[]));
        assert!(!is_excused(&[kill(1, 50)], &[1, 2], &[]));
        assert!(!is_excused(&[kill(1, 50), kill(2, 5_000)], &[1, 2], &[]));
        assert!(!is_excused(&[fault(FaultKind::Pause, &[1, 2], 50)], &[1, 2], &[]));
        let pause =
            |server, ms| FaultRecord { storm: true, ..fault(FaultKind::Pause, &[server], ms) };
        assert!(is_excused(&[kill(1, 50), pause(2, 100)], &[1, 2], &[]));
        assert!(!is_excused(&[kill(1, 50), pause(3, 100)], &[1, 2], &[]));
        assert!(!is_excused(&[kill(1, 50), pause(2, 5_000)], &[1, 2], &[]));
    }

    #[test]
    fn history_may_be_lost_when_a_primary_is_killed_during_its_transfer() {
        let samples = [sample(0, &[1, 2]), sample(5_000, &[1, 3])];
        assert!(interrupts_transfer(&fault(FaultKind::Kill, &[1], 5_500), &samples));
        assert!(!interrupts_transfer(&fault(FaultKind::Kill, &[3], 5_500), &samples));
        assert!(!interrupts_transfer(&fault(FaultKind::Kill, &[1], 7_500), &samples));
    }

    #[test]
    fn history_may_be_lost_when_it_overflows_during_a_fault() {
        let write = put("k", &"x".repeat(1 << 20), 10);
        let cut = [fault(FaultKind::Cut, &[], 50)];
        assert!(!is_excused(&cut, &[1, 2], &vec![write.clone(); 63]));
        assert!(is_excused(&cut, &[1, 2], &vec![write; 64]));
    }
}
