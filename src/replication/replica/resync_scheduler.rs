//! Flow control for the resyncs that a worker receives (rule 60).
//!
//! ```text
//!   round-robin queue:   running  stalled  running | paused  paused      (capacity 2)
//! ```
//!
//! The store sets the capacity. A stalled resync uses none, because its primary may have failed.
//! Neither does an incremental one, which would turn into a full resync if it waited long.

use tandem_protocol::message::{PeerMessage, ResyncFlowState};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{CopyRunId, KeySet, LinkId};

use crate::effect::{PeerChannel, ResyncCapacity, WorkerEffect};

/// A resync moves to the back of the queue after this many chunks. Every resync needs regular
/// turns, because only its chunks free its tombstones.
const TURN_CHUNKS: u32 = 16;

/// Decides which of a worker's learners receive chunks.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ResyncScheduler {
    /// `None` if the store sets no limit. No resyncs are tracked then.
    capacity: Option<ResyncCapacity>,
    /// At most one for each key set.
    resyncs: Vec<InboundResync>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct InboundResync {
    set: KeySet,
    id: CopyRunId,
    link: LinkId,
    is_incremental: bool,
    flow: ResyncFlowState,
    /// The chunks that were stored in the current turn.
    chunks: u32,
    /// The time without a chunk up to `measured_at`, excluding pauses.
    silence: Span,
    measured_at: Time,
}

impl ResyncScheduler {
    pub fn set_capacity(&mut self, capacity: ResyncCapacity) {
        self.capacity = Some(capacity);
    }

    /// Whether the store limits the memory of resyncs.
    pub fn is_limited(&self) -> bool {
        self.capacity.is_some()
    }

    /// Whether the store can absorb another chunk.
    pub fn accepts_chunks(&self) -> bool {
        matches!(self.capacity, None | Some(ResyncCapacity::Available(_)))
    }

    pub fn is_overloaded(&self) -> bool {
        self.capacity == Some(ResyncCapacity::Overloaded)
    }

    /// Adds a resync. `schedule` must run before the learner's first acknowledgement.
    pub fn on_start(
        &mut self,
        now: Time,
        set: KeySet,
        id: CopyRunId,
        link: LinkId,
        is_incremental: bool,
    ) {
        let flow = ResyncFlowState::Running;
        let silence = Span::ZERO;
        let measured_at = now;
        let new =
            InboundResync { set, id, link, is_incremental, flow, chunks: 0, silence, measured_at };
        if let Some(old) = self.resyncs.iter_mut().find(|it| it.set == set) {
            // Restarts must not extend a turn.
            *old = InboundResync { chunks: old.chunks, silence: old.silence, ..new };
        } else if self.is_limited() {
            self.resyncs.push(new);
        }
    }

    pub fn on_cancelled(&mut self, set: KeySet, id: CopyRunId) {
        self.resyncs.retain(|it| (it.set, it.id) != (set, id));
    }

    pub fn on_chunk_stored(&mut self, now: Time, set: KeySet) {
        let Some(index) = self.resyncs.iter().position(|it| it.set == set) else { return };
        let resync = &mut self.resyncs[index];
        (resync.silence, resync.measured_at) = (Span::ZERO, now);
        resync.chunks = (resync.chunks + 1) % TURN_CHUNKS;
        if resync.chunks == 0 {
            self.resyncs[index..].rotate_left(1);
        }
    }

    /// Removes the resyncs that have ended, and pauses or resumes the others.
    pub fn schedule(
        &mut self,
        now: Time,
        stall_timeout: Span,
        expects_chunks: impl Fn(KeySet) -> bool,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let Some(capacity) = self.capacity else { return };
        let mut used = 0;
        self.resyncs.retain(|it| expects_chunks(it.set));
        for resync in &mut self.resyncs {
            let elapsed = now.since(std::mem::replace(&mut resync.measured_at, now));
            if resync.flow == ResyncFlowState::Running {
                resync.silence = resync.silence + elapsed;
            }
            let flow = match capacity {
                ResyncCapacity::Available(_) if resync.is_incremental => ResyncFlowState::Running,
                ResyncCapacity::Available(limit) if used < limit => {
                    used += usize::from(resync.silence < stall_timeout);
                    ResyncFlowState::Running
                }
                ResyncCapacity::Available(_) | ResyncCapacity::Exhausted => ResyncFlowState::Paused,
                ResyncCapacity::Overloaded => ResyncFlowState::Throttled,
            };
            if std::mem::replace(&mut resync.flow, flow) != flow {
                let InboundResync { set, id: run, link, .. } = *resync;
                let message = PeerMessage::ResyncFlow { set, run, flow };
                effects.push(WorkerEffect::SendPeer { link, lane: PeerChannel::Set(set), message });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: resyncs run in order within the capacity, and a stalled one blocks no other.
    //! Method: start three resyncs, and compare the messages of each step.

    use super::ResyncCapacity::{Available, Exhausted};
    use super::*;

    const TIMEOUT: Span = Span(100);

    fn started(capacity: ResyncCapacity) -> ResyncScheduler {
        let mut scheduler = ResyncScheduler::default();
        scheduler.set_capacity(capacity);
        for set in [3, 1, 2] {
            scheduler.on_start(Time(0), KeySet(set), CopyRunId(1), LinkId(1), false);
        }
        scheduler
    }

    /// The key sets whose state changes at `now`, and whether they are paused.
    fn step(scheduler: &mut ResyncScheduler, now: u64, ended: &[u16]) -> Vec<(u16, bool)> {
        let mut effects = Vec::new();
        scheduler.schedule(Time(now), TIMEOUT, |set| !ended.contains(&set.0), &mut effects);
        let change = |effect| match effect {
            WorkerEffect::SendPeer {
                message: PeerMessage::ResyncFlow { set, flow, .. }, ..
            } => (set.0, flow != ResyncFlowState::Running),
            other => panic!("unexpected effect {other:?}"),
        };
        effects.into_iter().map(change).collect()
    }

    #[test]
    fn resyncs_take_turns_in_the_order_of_their_start() {
        let mut scheduler = started(Available(1));
        assert_eq!(step(&mut scheduler, 0, &[]), [(1, true), (2, true)]);
        scheduler.on_chunk_stored(Time(90), KeySet(3));
        assert_eq!(step(&mut scheduler, 150, &[]), []);
        assert_eq!(step(&mut scheduler, 160, &[3]), [(1, false)]);
        (0..TURN_CHUNKS).for_each(|_| scheduler.on_chunk_stored(Time(170), KeySet(1)));
        assert_eq!(step(&mut scheduler, 170, &[]), [(2, false), (1, true)]);
    }

    #[test]
    fn incremental_and_cancelled_resyncs_use_no_capacity() {
        let mut scheduler = started(Available(1));
        scheduler.on_start(Time(0), KeySet(4), CopyRunId(4), LinkId(1), true);
        scheduler.on_cancelled(KeySet(3), CopyRunId(1));
        assert_eq!(step(&mut scheduler, 0, &[]), [(2, true)]);
        scheduler.set_capacity(Exhausted);
        assert_eq!(step(&mut scheduler, 0, &[]), [(1, true), (4, true)]);
    }

    #[test]
    fn a_pause_neither_counts_as_a_stall_nor_hides_one() {
        let mut scheduler = started(Exhausted);
        assert_eq!(step(&mut scheduler, 0, &[]), [(3, true), (1, true), (2, true)]);
        for (now, capacity) in [(1_000, Available(1)), (1_060, Exhausted), (2_000, Available(1))] {
            scheduler.set_capacity(capacity);
            assert_eq!(step(&mut scheduler, now, &[]), [(3, capacity == Exhausted)]);
        }
        scheduler.on_start(Time(2_000), KeySet(3), CopyRunId(4), LinkId(1), false);
        assert_eq!(step(&mut scheduler, 2_040, &[]), [(1, false)]);
        scheduler.on_chunk_stored(Time(2_050), KeySet(3));
        assert_eq!(step(&mut scheduler, 2_050, &[]), [(1, true)]);
    }
}
