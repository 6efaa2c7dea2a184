//! The volatile repair state of one key set: pending queries, commands and timers.
//!
//! None of it is needed after a restart. The ledger determines the remaining work, and the queries
//! are sent again.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::ProbeReport;
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Epoch, Member, Op, ServerId};
use tandem_protocol::view::Resignation;

use super::abandoned::CancellationTimer;
use super::former_members::FormerMembers;
use super::progress::CopyTimers;
use super::rejoin::RemovalsDuringCopy;
use crate::retry::{RepeatedQuery, ResendThrottle, RetriedCommand};

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct KeySetRepairState {
    pub(super) epoch: EpochRepairState,
    /// The latest resignations of primaries, for servers that reconnect.
    pub(super) resignations: Vec<Resignation>,
    /// The number of consecutive epochs whose primary never started to serve. It is the exponent of
    /// the backoff for the next primary's timeout.
    pub(super) stalled_epochs: u32,
    /// A primary that resigned while its server was up does not regain its role before this time.
    pub(super) resume_after: Time,
    /// The former primaries that were deposed on suspicion since a primary last opened.
    pub(super) deposed: BTreeSet<Member>,
    /// The highest op that a member has reported as committed in the current loss epoch.
    pub(super) committed: Op,
    /// The end of the log that each restarted server recovered, until the key set opens again.
    pub(super) recovered_logs: BTreeMap<ServerId, (Epoch, Op)>,
    pub(super) former_members: FormerMembers,
    pub(super) removals: RemovalsDuringCopy,
    pub(super) timers: CopyTimers,
}

impl KeySetRepairState {
    pub(super) fn start_epoch(&mut self) {
        self.epoch =
            EpochRepairState { committed_before: self.committed, ..EpochRepairState::default() };
    }
}

/// The state that is discarded when the configuration changes.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct EpochRepairState {
    pub(super) has_resigned: bool,
    /// The primary has reported that it resigns because its disk does not respond.
    pub(super) has_stalled_disk: bool,
    /// The primary has reported that it is open, so every secondary follows its log.
    pub(super) has_opened: bool,
    /// The primary has reported damage, which it does only once no earlier primary holds a lease.
    pub(super) has_reported_damage: bool,
    /// The highest op that had been reported as committed when this epoch was installed.
    pub(super) committed_before: Op,
    /// The lowest prepared op that the primary has reported in this epoch.
    pub(super) lowest_prepared: Option<Op>,

    /// Since when the primary's server has been responsive without serving the key set.
    pub(super) stalled_since: Option<Time>,
    /// Since when the primary has needed a successor.
    pub(super) faulty_since: Option<Time>,
    pub(super) resend_configuration: ResendThrottle,
    pub(super) resend_resign: ResendThrottle,
    pub(super) probes: BTreeMap<Member, RepeatedQuery<ProbeReport>>,

    /// The secondaries that the primary has complained about.
    pub(super) complaints: BTreeMap<Member, SecondaryComplaintPeriod>,
    /// The secondaries whose removal the primary has been asked to confirm.
    pub(super) removals: BTreeMap<Member, RepeatedQuery<()>>,
    /// The surplus secondaries that have requested their own removal.
    pub(super) removal_requests: BTreeSet<Member>,
    /// The target for which every available server outside of it has been notified.
    pub(super) notified_target: Option<Vec<ServerId>>,

    pub(super) copy: Option<RetriedCommand>,
    /// The servers that may have data of a copy, with the timer of its cancellation.
    pub(super) learners: BTreeMap<Member, CancellationTimer>,
    pub(super) handover: Option<RetriedCommand>,
    /// The member that was asked to keep its stale replica of this lost key set.
    pub(super) take_back: Option<(Member, ResendThrottle)>,
}

/// An uninterrupted series of a primary's complaints about one secondary.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct SecondaryComplaintPeriod {
    pub(super) first: Time,
    pub(super) last: Time,
}

impl EpochRepairState {
    /// The complaints about `member`, if the last one is recent.
    pub(super) fn recent_complaints(
        &self,
        now: Time,
        member: Member,
        timing: &Timing,
    ) -> Option<SecondaryComplaintPeriod> {
        let complaints = self.complaints.get(&member).copied();
        complaints.filter(|it| now.since(it.last) <= timing.complain.scaled(2, 1))
    }

    /// Whether a promotion, a removal or a handover is pending.
    pub(super) fn has_work(&self, now: Time, timing: &Timing) -> bool {
        self.faulty_since.is_some()
            || !self.removals.is_empty()
            || !self.removal_requests.is_empty()
            || self.complaints.keys().any(|&it| self.recent_complaints(now, it, timing).is_some())
            || self.handover.is_some()
    }
}
