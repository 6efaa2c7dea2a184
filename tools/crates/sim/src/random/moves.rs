//! An operator who drains servers, scales, and changes the number of replicas during faults.
//!
//! This file has its own random generator, so that other runs do not depend on it. At the end, the
//! operator reverts all changes.

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

use super::driver::RandomDriver;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::stats::counts::Count;

/// How long a healed metaserver may take to answer.
const ANSWER: Span = Span::from_millis(20);

/// The most attempts of each request that reverts a change.
const ASKED_MAX: u32 = 1_000;

/// The administrator of a run.
#[derive(Clone, Debug)]
pub(super) struct MoveFaults {
    rng: Rng,
    /// Longest pause between two requests.
    gap_max: Span,
    next: Time,
}

impl MoveFaults {
    pub fn new(seed: u64) -> MoveFaults {
        let mut rng = Rng::new(seed.rotate_left(17) ^ 0x6d6f_7665_2069_7421);
        let gap_max = Span::from_millis([50, 500, 3_000][rng.below(3) as usize]);
        MoveFaults { rng, gap_max, next: Time(0) }
    }
}

impl RandomDriver<'_> {
    /// Requests a move, if one is due. The metaserver may be down, or refuse.
    pub(super) fn move_if_due(&mut self) {
        let now = self.world.now();
        let servers: Vec<ServerId> = self.world.servers.keys().copied().collect();
        let copies = self.world.settings.copies;
        let Some(moves) = &mut self.moves else { return };
        if now < moves.next {
            return;
        }
        moves.next = now + moves.rng.span(Span::ZERO, moves.gap_max);
        let fault = match (moves.rng.below(6), moves.rng.pick(&servers)) {
            (0 | 1, Some(&server)) => Fault::Drain(server, true),
            (2 | 3, Some(&server)) => Fault::Drain(server, false),
            (4, _) => Fault::Scale(Some(1 + moves.rng.below(servers.len() as u64) as u16)),
            // Never fewer than at the start, because `is_fully_replicated` requires that many.
            _ => Fault::Copies(copies + moves.rng.below(2) as u16),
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
        let servers = self.world.servers.keys().copied();
        let undrain = servers.map(|server| ClusterRequest::Drain { server, drained: false });
        for request in undrain.chain([ClusterRequest::SetCopies { copies }]).collect::<Vec<_>>() {
            for _ in 0..ASKED_MAX {
                let number = self.world.ask_metaserver(request.clone());
                self.wait_for(ANSWER);
                let answer = self.world.meta.answers.get(&number);
                if matches!(answer, Some(ClusterAnswer::Moving { .. })) {
                    break;
                }
            }
        }
    }
}
