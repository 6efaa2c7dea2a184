//! Power cuts: all servers and the metaserver die at once, and restart one by one.
//!
//! A cut has one of three triggers: soon after the previous cut, so that it hits recovering
//! servers; a milestone of the protocol, most often an acknowledgement; or full replication. This
//! file has its own random generator, so that runs without power cuts do not depend on it.

use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use crate::faults::Fault;
use crate::rng::Rng;

/// The probability that a milestone triggers a cut that waits for one, in parts per million.
const AIM_PPM: u64 = 20_000;

/// The longest time for which a cut waits for its trigger.
const WAIT_MAX: Span = Span::from_millis(5_000);

/// The share of single-server failures that are kept, in parts per million. The other periods of
/// full replication are left to power cuts.
const LOSSES_PPM: u64 = 300_000;

/// The trigger of the next power cut.
#[derive(Clone, Copy, Debug)]
enum PowerCutTrigger {
    Soon,
    AtMilestone,
    OnceReplicated,
}

/// The power cuts of a run.
#[derive(Clone, Debug)]
pub(super) struct PowerCuts {
    rng: Rng,
    left: u64,
    pub cuts: u64,
    trigger: PowerCutTrigger,
    not_before: Time,
}

impl PowerCuts {
    /// Plans `cuts` power cuts; none if `cuts` is zero.
    pub fn new(seed: u64, cuts: u64) -> Option<PowerCuts> {
        let rng = Rng::new(seed.rotate_left(17) ^ 0x706f_7765_7220_6375);
        let (trigger, not_before) = (PowerCutTrigger::OnceReplicated, Time(0));
        (cuts > 0).then_some(PowerCuts { rng, left: cuts, cuts: 0, trigger, not_before })
    }

    /// Whether all cuts are made.
    pub fn is_over(&self) -> bool {
        self.left == 0
    }

    /// Decides whether a single-server failure that is due happens.
    pub fn allows_server_failure(&mut self) -> bool {
        self.rng.chance(LOSSES_PPM)
    }

    fn plan(&mut self, now: Time) {
        self.left -= 1;
        self.cuts += 1;
        (self.trigger, self.not_before) = match self.rng.below(10) {
            0..3 => {
                (PowerCutTrigger::Soon, now + self.rng.span(Span::ZERO, Span::from_millis(700)))
            }
            3..7 => (
                PowerCutTrigger::AtMilestone,
                now + self.rng.span(Span::ZERO, Span::from_millis(300)),
            ),
            _ => (
                PowerCutTrigger::OnceReplicated,
                now + self.rng.span(Span::ZERO, Span::from_millis(800)),
            ),
        };
    }
}

impl RandomDriver<'_> {
    /// Cuts the power, if that is due.
    pub(super) fn cut_power_if_due(&mut self) {
        let now = self.world.now();
        let Some(power) = &self.power else { return };
        if power.is_over() || now < power.not_before {
            return;
        }
        let due = match power.trigger {
            PowerCutTrigger::Soon => true,
            PowerCutTrigger::AtMilestone => now >= power.not_before + WAIT_MAX,
            PowerCutTrigger::OnceReplicated => {
                now >= power.not_before + WAIT_MAX || self.world.is_fully_replicated()
            }
        };
        if due {
            self.cut_power();
        }
    }

    /// Called at each milestone, which may trigger a power cut.
    pub(super) fn cut_power_at_milestone(&mut self) {
        let now = self.world.now();
        let Some(power) = &mut self.power else { return };
        let waits =
            matches!(power.trigger, PowerCutTrigger::AtMilestone) && now >= power.not_before;
        if waits && !power.is_over() && power.rng.chance(AIM_PPM) {
            self.cut_power();
        }
    }

    fn cut_power(&mut self) {
        let now = self.world.now();
        self.world.inject(Fault::Power);
        self.damage_log_after_power_cut();
        if let Some(power) = &mut self.power {
            power.plan(now);
        }
    }
}
