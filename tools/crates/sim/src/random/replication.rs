//! An operator who changes `min_write_copies`, and sets `replicas=all`, among faults (rule 12).

use std::num::NonZeroU16;

use tandem_protocol::message::{ClusterAnswer, ClusterRequest, ReplicationChange};
use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::world::World;

/// How long a healed metaserver may take to answer.
const ANSWER: Span = Span::from_millis(20);

/// The most attempts to restore the floor.
const ATTEMPTS_MAX: u32 = 1_000;

/// How long a healed cluster may take to agree on the floor.
const CONVERGENCE_MAX: Span = Span::from_millis(10_000);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(super) struct ReplicationEditor {
    rng: Rng,
    /// The longest pause between two changes.
    gap_max: Span,
    next: Time,
}

impl ReplicationEditor {
    pub fn new(seed: u64) -> ReplicationEditor {
        let mut rng = Rng::new(seed.rotate_left(31) ^ 0x666c_6f6f_7273_2121);
        let gap_max = Span::from_millis([100, 1_000, 5_000][rng.below(3) as usize]);
        ReplicationEditor { rng, gap_max, next: Time(0) }
    }
}

fn floor(copies: u16) -> ReplicationChange {
    ReplicationChange::MinWriteCopies(NonZeroU16::new(copies).expect("at least one replica"))
}

impl RandomDriver<'_> {
    /// Makes a change, if one is due. The metaserver may be down, or refuse.
    pub(super) fn edit_replication_if_due(&mut self) {
        let (now, copies) = (self.world.now(), self.world.settings.copies);
        let Some(editor) = self.replication.as_mut().filter(|it| now >= it.next) else { return };
        editor.next = now + editor.rng.span(Span::ZERO, editor.gap_max);
        let fault = match editor.rng.below(16) {
            0 => Fault::Replication(ReplicationChange::Everywhere),
            1..4 => Fault::Copies(copies),
            _ => Fault::Replication(floor(editor.rng.between(1, copies.into()) as u16)),
        };
        self.world.inject(fault);
    }

    /// Checks that every server enforces the metaserver's floor, and then restores the first one.
    pub(super) fn revert_write_floor(&mut self) {
        if self.replication.is_none() {
            return;
        }
        self.wait(CONVERGENCE_MAX, floor_obstacle);
        let change = floor(self.world.settings.min_write_copies);
        let request = ClusterRequest::SetReplication { change, dry_run: false };
        for _ in 0..ATTEMPTS_MAX {
            let number = self.world.ask_metaserver(request.clone());
            self.wait_for(ANSWER);
            if let Some(ClusterAnswer::Moving { .. }) = self.world.meta.answers.get(&number) {
                break;
            }
        }
        self.wait(CONVERGENCE_MAX, floor_obstacle);
    }
}

/// Finds a registered server that does not enforce the floor which the metaserver has stored.
fn floor_obstacle(world: &World) -> Option<String> {
    let stored = world.meta.disk.write_floor()?;
    world.servers.values().find_map(|server| {
        let worker = &server.running.as_ref()?.worker;
        let floor = worker.member().map(|_| worker.write_floor()).filter(|&it| it != stored)?;
        Some(format!("{} has min_write_copies = {floor} instead of {stored}", server.id))
    })
}
