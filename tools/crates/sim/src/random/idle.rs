//! Idle periods: faults and requests pause until workers become idle (rule 27).
//!
//! A period ends with a fault that hits idle workers, or with requests that wake them first.

use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use crate::rng::Rng;
use crate::stats::counts::Count;

/// Long enough for a recovery, the workload's longest TTL and `idle_after`, in most worlds.
const PERIOD_MIN: Span = Span::from_millis(1_500);
const PERIOD_MAX: Span = Span::from_millis(5_000);

/// How long after the waking requests the faults resume at the latest.
const WAKING_MAX: Span = Span::from_millis(100);

/// The idle periods of a run.
#[derive(Clone, Debug)]
pub(super) struct IdlePeriods {
    rng: Rng,
    /// Longest time between two periods.
    gap_max: Span,
    phase: IdlePhase,
    until: Time,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum IdlePhase {
    Busy,
    Idle,
    /// Clients send requests again, and faults still pause.
    Waking,
}

impl IdlePeriods {
    pub fn new(seed: u64) -> IdlePeriods {
        let mut rng = Rng::new(seed.rotate_left(11) ^ 0x6964_6c65_2074_696d);
        let gap_max = Span::from_millis([3_000, 10_000, 30_000][rng.below(3) as usize]);
        let until = Time(0) + rng.span(Span::ZERO, gap_max);
        IdlePeriods { rng, gap_max, phase: IdlePhase::Busy, until }
    }
}

impl RandomDriver<'_> {
    pub(super) fn are_faults_paused(&self) -> bool {
        self.idle.as_ref().is_some_and(|it| it.phase != IdlePhase::Busy)
    }

    /// Starts or ends an idle period, if that is due.
    pub(super) fn toggle_idle_if_due(&mut self) {
        let now = self.world.now();
        let Some(idle) = self.idle.as_mut().filter(|it| now >= it.until) else { return };
        let (phase, length) = match idle.phase {
            IdlePhase::Busy => (IdlePhase::Idle, idle.rng.span(PERIOD_MIN, PERIOD_MAX)),
            IdlePhase::Idle if idle.rng.chance(500_000) => {
                (IdlePhase::Waking, idle.rng.span(Span::ZERO, WAKING_MAX))
            }
            IdlePhase::Idle | IdlePhase::Waking => {
                (IdlePhase::Busy, idle.rng.span(Span::ZERO, idle.gap_max))
            }
        };
        idle.until = now + length;
        match std::mem::replace(&mut idle.phase, phase) {
            IdlePhase::Busy => self.pause_clients(),
            IdlePhase::Idle => {
                let running = self.world.servers.values().filter_map(|it| it.running.as_ref());
                let workers = running.filter(|it| it.worker.is_idle()).count();
                self.world.counts.add(Count::IdleWorkers, workers as u64);
                self.grant_operations(1);
            }
            IdlePhase::Waking => {}
        }
    }
}
