//! An administrator who drains servers, scales, and changes the number of copies, among faults.
//!
//! All draws come from a generator of their own, so that other runs do not depend on this file. In
//! the end all servers have their share again, and there are as many copies as at the beginning.

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

use super::driver::Driver;
use crate::counts::Count;
use crate::faults::Fault;
use crate::rng::Rng;

/// How long a healed metaserver may take to answer.
const ANSWER: Span = Span::from_millis(20);

/// How often it is asked to take everything back.
const ASKED_MAX: u32 = 1_000;

/// The administrator of a run.
#[derive(Clone, Debug)]
pub(super) struct Moving {
    rng: Rng,
    /// Longest pause between two requests.
    gap_max: Span,
    next: Time,
}

impl Moving {
    pub fn new(seed: u64) -> Moving {
        let mut rng = Rng::new(seed.rotate_left(17) ^ 0x6d6f_7665_2069_7421);
        let gap_max = Span::from_millis([50, 500, 3_000][rng.below(3) as usize]);
        Moving { rng, gap_max, next: Time(0) }
    }
}

impl Driver<'_> {
    /// Asks for a move, if one is due. The metaserver may be away, or refuse.
    pub(super) fn move_in_time(&mut self) {
        let now = self.world.now();
        let servers: Vec<ServerId> = self.world.servers.keys().copied().collect();
        let copies = self.world.settings.copies;
        let Some(moving) = &mut self.moving else { return };
        if now < moving.next {
            return;
        }
        moving.next = now + moving.rng.span(Span::ZERO, moving.gap_max);
        let fault = match (moving.rng.below(6), moving.rng.pick(&servers)) {
            (0 | 1, Some(&server)) => Fault::Drain(server, true),
            (2 | 3, Some(&server)) => Fault::Drain(server, false),
            (4, _) => Fault::Scale(Some(1 + moving.rng.below(servers.len() as u64) as u16)),
            // Never fewer than at the beginning: `is_whole` demands that many.
            _ => Fault::Copies(copies + moving.rng.below(2) as u16),
        };
        self.world.counts.add(Count::Moves, 1);
        self.world.strike(fault);
    }

    /// Takes all moves back, and waits until the metaserver has written that down.
    pub(super) fn take_moves_back(&mut self) {
        // A rebuild during a move makes the operator raise the number of replicas, too.
        let copies = self.world.settings.copies;
        let is_raised = self.world.meta.disk.cluster().is_some_and(|it| it.copies != copies);
        if self.moving.is_none() && !is_raised {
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
