//! An operator who drains servers, scales, and changes the number of replicas during faults.
//!
//! At the end, the operator reverts all changes.

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::stats::counts::Count;

/// How long a healed metaserver may take to answer.
const ANSWER: Span = Span::from_millis(20);

/// The most attempts of each request that reverts a change.
const ASKED_MAX: u32 = 1_000;

/// When the operator requests moves.
pub(super) fn schedule(seed: u64) -> Schedule {
    Schedule::new(Rng::new(seed.rotate_left(17) ^ 0x6d6f_7665_2069_7421), [50, 500, 3_000])
}

impl RandomDriver<'_> {
    /// Requests a move, if one is due. The metaserver may be down, or refuse.
    pub(super) fn move_if_due(&mut self) {
        let now = self.world.now();
        let Some(rng) = self.moves.as_mut().and_then(|it| it.poll(now)) else { return };
        let servers = self.world.server_ids();
        let copies = self.world.settings.copies;
        let fault = match (rng.below(6), rng.pick(&servers)) {
            (0 | 1, Some(&server)) => Fault::Drain(server, true),
            (2 | 3, Some(&server)) => Fault::Drain(server, false),
            (4, _) => Fault::Scale(Some(1 + rng.below(servers.len() as u64) as u16)),
            // Never fewer than at the start, because `is_fully_replicated` requires that many.
            _ => Fault::Copies(copies + rng.below(2) as u16),
        };
        self.world.counts.add(Count::Moves, 1);
        self.world.inject(fault);
    }

    /// Reverts all moves, and waits until the metaserver has persisted that.
    pub(super) fn revert_moves(&mut self) {
        // A rebuild during a move makes the operator raise the number of replicas, too.
        let copies = self.world.settings.copies;
        let is_raised = self.world.meta.disk.cluster().is_some_and(|it| it.replicas != copies);
        if self.moves.is_none() && self.replication.is_none() && !is_raised {
            return;
        }
        for _ in 0..ASKED_MAX {
            let Some(number) = self.world.scale_to(None) else { break };
            self.wait_for(ANSWER);
            if matches!(self.world.meta.answers.get(&number), Some(ClusterAnswer::Settings(_))) {
                break;
            }
        }
        for server in self.world.server_ids() {
            self.ask_until_moving(&ClusterRequest::Drain { server, drained: false });
        }
        self.ask_until_moving(&ClusterRequest::SetCopies { copies });
    }

    /// Repeats `request` until the metaserver accepts it.
    pub(super) fn ask_until_moving(&mut self, request: &ClusterRequest) {
        for _ in 0..ASKED_MAX {
            let number = self.world.ask_metaserver(request.clone());
            self.wait_for(ANSWER);
            if matches!(self.world.meta.answers.get(&number), Some(ClusterAnswer::Moving { .. })) {
                break;
            }
        }
    }
}
