//! Random faults of metaservers that commit by majority, and changes of their list.
//!
//! The driver's ordinary faults hit the active metaserver too. The faults here also hit standbys
//! and whole hosts, and last long enough for elections. This file has its own random generator.

use tandem_metaserver::majority::CHECK_TIMEOUT;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::options::one_of;
use super::schedule::Schedule;
use crate::Node;
use crate::faults::Fault;
use crate::faults::majority::{MajorityFault, server_on_host};
use crate::faults::voter_files::FileDamage;
use crate::majority::hosts::HOSTS;
use crate::rng::Rng;
use crate::world::World;

/// The longest pause within a burst of faults, which therefore hit elections and repairs.
const BURST_GAP_MAX: Span = Span::from_millis(1_500);

/// The longest time until the operator has edited all files.
const EDITS_MAX: Span = Span::from_millis(2_000);

/// The share of the faults that damage or copy a disk.
const DAMAGE_PPM: u64 = 250_000;

/// When the next fault is due.
#[derive(Clone, Debug)]
pub(super) struct MajorityFaults {
    schedule: Schedule,
    /// Draws damaged and copied disks.
    damage: Rng,
}

impl MajorityFaults {
    /// Gives `world` its metaservers.
    pub fn new(seed: u64, world: &mut World) -> MajorityFaults {
        let mut rng = Rng::new(seed.rotate_left(37) ^ 0x6d61_6a6f_7269_7479);
        let witness = rng.chance(300_000).then_some(MetaserverId(3));
        world.use_majority_store(one_of(&mut rng, [3, 3, 3, 5]), witness);
        let schedule = Schedule::new(rng, [3_000, 6_000, 15_000]);
        let damage = Rng::new(schedule.rng.clone().next_u64());
        MajorityFaults { schedule, damage }
    }
}

impl RandomDriver<'_> {
    /// Injects a fault of the metaservers, if one is due.
    pub(super) fn fail_metaserver_if_due(&mut self) {
        let now = self.world.now();
        let Some(faults) = &mut self.majority else { return };
        let Some(metaservers) = &self.world.metaservers else { return };
        let burst_gap = |rng: &mut Rng| rng.chance(500_000).then_some(BURST_GAP_MAX);
        let Some(seeds) = faults.schedule.poll_with(now, burst_gap) else { return };
        let mut rng = Rng::new(seeds.next_u64());
        let listed = Vec::from_iter(metaservers.listed.iter().copied());
        let Some(&any) = rng.pick(&listed) else { return };
        let id = metaservers.active.filter(|_| rng.chance(600_000)).unwrap_or(any);
        let (node, server) = (Node::Metaserver(id), server_on_host(id));
        let longest = Span::from_millis(one_of(&mut rng, [300, 3_000, 3_000, 7_000]));
        let span = rng.span(Span::ZERO, longest);
        if faults.damage.chance(DAMAGE_PPM) {
            return self.damage_disk(&mut rng, id, &listed, span);
        }
        match rng.below(14) {
            0 => self.crash_for(&[node], span),
            1 => self.crash_for(&[node, server], span),
            2 => self.world.inject(Fault::Freeze(node, span)),
            3 => {
                [node, server].into_iter().for_each(|it| self.world.inject(Fault::Freeze(it, span)))
            }
            4 => self.cut_for(Fault::Isolate(node), span),
            5 => self.cut_for(Fault::Majority(MajorityFault::IsolateHost(id)), span),
            // The servers still reach the metaserver.
            6 => {
                for other in listed.into_iter().filter(|&other| other != id) {
                    self.cut_for(Fault::CutBoth(node, Node::Metaserver(other)), span);
                }
            }
            7 => self.world.inject(Fault::Majority(MajorityFault::Stall(id, span))),
            8 => self.world.inject(Fault::Majority(MajorityFault::Stop(id))),
            9 => self.world.inject(Fault::Majority(MajorityFault::Wipe(id))),
            10 | 11 => {
                // Otherwise, the disk returns to the image of an earlier fault.
                if rng.chance(700_000) {
                    self.world.inject(Fault::Majority(MajorityFault::TakeImage(id)));
                }
                self.world.schedule_fault(span, Fault::Majority(MajorityFault::PutBack(id)));
            }
            // All metaservers crash, and one may return after the startup checks of the others.
            12 => {
                listed
                    .into_iter()
                    .for_each(|it| self.world.inject(Fault::Kill(Node::Metaserver(it))));
                let late = one_of(&mut rng, [Span::ZERO, CHECK_TIMEOUT]);
                self.crash_for(&[node], late + span);
            }
            _ => self.change_list(&mut rng),
        }
    }

    fn damage_disk(
        &mut self,
        rng: &mut Rng,
        id: MetaserverId,
        listed: &[MetaserverId],
        span: Span,
    ) {
        use FileDamage::{
            FlippedBit, LostTail, LostWrite, MisdirectedSector, Unreadable, ZeroedSector,
        };
        let at = rng.next_u64() as u32;
        if rng.chance(600_000) {
            let kinds = [
                FlippedBit(at),
                ZeroedSector(at),
                MisdirectedSector(at),
                LostTail(at),
                LostWrite,
                Unreadable,
            ];
            return self
                .world
                .inject(Fault::Majority(MajorityFault::Damage(id, one_of(rng, kinds))));
        }
        let Some(&from) = rng.pick(listed) else { return };
        self.world.inject(Fault::Majority(MajorityFault::CopyDisk { from, to: id }));
        // The copy is cut off for so long that it trusts its disk.
        if rng.chance(400_000) {
            self.cut_for(Fault::Majority(MajorityFault::IsolateHost(id)), CHECK_TIMEOUT + span);
        }
    }

    /// Kills the processes as far as the fault budget allows, and restarts them after `span`.
    fn crash_for(&mut self, nodes: &[Node], span: Span) {
        for &node in nodes {
            self.world.inject(Fault::Kill(node));
            self.keep_down(node, span);
        }
    }

    /// Postpones the restart of a node that is down.
    pub(super) fn keep_down(&mut self, node: Node, span: Span) {
        if self.world.host_mut(node).is_some() && self.world.alive_at(node).is_none() {
            self.starts.retain(|(other, _)| *other != node);
            self.starts.push((node, self.world.now() + span));
        }
    }

    fn cut_for(&mut self, fault: Fault, span: Span) {
        self.world.inject(fault);
        self.world.schedule_fault(span, Fault::MendAll);
    }

    /// Lists all five hosts, or metaserver 1 and two others.
    fn change_list(&mut self, rng: &mut Rng) {
        let mut is_listed = [true; HOSTS];
        if rng.chance(600_000) {
            while is_listed.iter().filter(|&&is| is).count() > 3 {
                is_listed[1 + rng.below(HOSTS as u64 - 1) as usize] = false;
            }
        }
        self.world.inject(Fault::Majority(MajorityFault::List(is_listed)));
        for id in (1..=HOSTS as u16).map(MetaserverId) {
            let edit = Fault::Majority(MajorityFault::EditFile(id));
            self.world.schedule_fault(rng.span(Span::ZERO, EDITS_MAX), edit);
        }
    }
}
