//! A replica of an idle worker (rule 27).

use tandem_protocol::time::Time;
use tandem_protocol::types::Expiry;

use super::primary::{Follower, Phase};
use super::{Replica, Role};

impl Replica {
    /// Whether housekeeping would only renew leases, until keys expire after `until`.
    #[must_use]
    pub fn has_nothing_to_do(&self, until: Expiry) -> bool {
        let is_level = |it: &Follower| {
            it.run.is_none() && it.link.is_some() && it.commit_sent >= self.log.prepared()
        };
        let is_settled = match &self.role {
            Role::Outside | Role::Secondary(_) => true,
            Role::Learner(_) => false,
            Role::Primary(primary) => {
                primary.phase == Phase::Open
                    && primary.paused_since.is_none()
                    && primary.pending.is_none()
                    && primary.drain.is_none()
                    && self.log.window_ops() == 0
                    && primary.followers.values().all(is_level)
                    && self.expiries.due(until).next().is_none()
            }
        };
        is_settled && self.watched.is_none() && self.owes_nothing()
    }

    /// Followers were silent and leases have ended for no fault: neither is reported.
    pub fn wake_up(&mut self, now: Time) {
        let Role::Primary(primary) = &mut self.role else { return };
        primary.paused_since = Some(now);
        primary.followers.values_mut().for_each(|it| it.heard = now);
    }
}
