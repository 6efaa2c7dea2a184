//! Removal of secondaries (rule 8): when the primary has just confirmed it, or when the secondary
//! is proven dead and its memory cannot return.
//!
//! A suspicion or a complaint is only a reason to ask the primary. The answer counts only if it
//! answers a recent question, over the same link and in the same epoch. Otherwise a delayed answer
//! of an isolated primary, which arrives after its link healed, could make that primary the only
//! member. A secondary that wants to stop is removed in the same way: its primary may be dead and
//! not yet suspected, and then that secondary has the last copy.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, Epoch, KeySet, LinkId, Member, Op};

use super::MetaServer;
use super::asks::Asks;
use super::watch::Complaints;
use crate::effect::MetaNote;

/// So many complaints in a row are a reason to ask the primary about a secondary that the
/// metaserver hears. Fewer may come from a moment in which the secondary got no processor. While
/// only the link between the two is cut, writes wait that long.
const COMPLAINTS: u64 = 3;

impl MetaServer {
    /// Checks the secondaries of `set`, and removes those that are gone or may leave.
    pub(super) fn check_secondaries(&mut self, now: Time, set: KeySet, asks: &mut Asks) {
        let Some(configuration) = self.ledger.configuration(set).cloned() else { return };
        let primary = configuration.primary;
        let resigned = self.watches[usize::from(set.0)].round.resigned;
        if resigned || self.ledger.is_dead(primary) {
            return;
        }
        let (dead, live): (Vec<_>, Vec<_>) =
            configuration.secondaries.iter().partition(|&&member| self.is_gone(member));
        if !dead.is_empty() {
            self.remove(set, &dead, None);
            return;
        }
        let Some(link) = self.link_to(primary, set) else { return };
        let (timing, nonce) = (self.settings.timing, self.nonce);
        for member in live {
            if self.returns_with_all(now, member) {
                continue;
            }
            let doubted = self.is_doubted(now, set, member);
            if !doubted && !self.may_leave(now, set, member, &configuration) {
                self.watches[usize::from(set.0)].round.removals.remove(&member);
                continue;
            }
            let round = &mut self.watches[usize::from(set.0)].round;
            let question = round.removals.entry(member).or_default();
            if question.ask(now, link, nonce, timing.heartbeat.scaled(2, 1), timing.retry) {
                let asked = if doubted { &mut asks.removals } else { &mut asks.leaves };
                asked.entry((link, member)).or_default().push((set, configuration.epoch));
            }
        }
    }

    /// Whether there is a reason to ask about a secondary: it is silent, or its primary has
    /// complained for a while.
    fn is_doubted(&self, now: Time, set: KeySet, member: Member) -> bool {
        let lasting = self.complaints(now, set, member).is_some_and(|it| {
            it.last.since(it.first) >= self.settings.timing.complain.scaled(COMPLAINTS - 1, 1)
        });
        self.is_suspected(member) || self.ledger.is_dead(member) || lasting
    }

    /// The complaints about a secondary, if the last one is recent.
    pub(super) fn complaints(&self, now: Time, set: KeySet, member: Member) -> Option<Complaints> {
        let known = self.watches[usize::from(set.0)].round.complaints.get(&member).copied();
        let recent = self.settings.timing.complain.scaled(2, 1);
        known.filter(|it| now.since(it.last) <= recent)
    }

    /// Whether a secondary wants to leave, while another member that is up and not leaving holds
    /// the set. That the primary is not suspected proves nothing: it still has to confirm.
    fn may_leave(
        &self,
        now: Time,
        set: KeySet,
        member: Member,
        configuration: &Configuration,
    ) -> bool {
        let departs = self.watches[usize::from(set.0)].round.departing.contains(&member)
            && self.is_superfluous(now, set, member);
        let stops = self.ledger.server(member.server).is_some_and(|row| row.leaving);
        let leaving = departs || stops;
        let stays =
            configuration.members().any(|it| it != member && self.available(it.server) == Some(it));
        leaving && stays && self.is_up(configuration.primary)
    }

    /// Removes secondaries from `set`; their copies have to be made again. `prepared` is the
    /// primary's prepared point, if it confirmed the removal.
    fn remove(&mut self, set: KeySet, gone: &[Member], prepared: Option<Op>) {
        for &member in gone {
            self.cover(member, set, false);
        }
        let epoch = self.take_out(set, gone, prepared);
        for &member in gone {
            self.note(MetaNote::Removed { set, epoch, member });
        }
    }

    /// Removes a secondary that is not needed: all copies are there without it.
    fn remove_surplus(&mut self, now: Time, set: KeySet, member: Member, prepared: Op) {
        let epoch = self.take_out(set, &[member], Some(prepared));
        self.note_given(now, member.server, set);
        self.note(MetaNote::LetGo { set, epoch, member });
    }

    fn take_out(&mut self, set: KeySet, gone: &[Member], prepared: Option<Op>) -> Epoch {
        let configuration = self.ledger.configuration(set).cloned();
        let configuration = configuration.expect("only members are taken out");
        let floor = usize::from(self.settings.min_write_copies);
        // Only after a primary has opened in this epoch are the logs of its secondaries parts of
        // its own. Before that an op number does not tell what the removed member holds.
        let opened = self.watches[usize::from(set.0)].round.opened;
        let stay = configuration.secondaries.iter().copied().filter(|it| !gone.contains(it));
        let new = self.install(set, configuration.primary, stay.collect());
        if new.copies() < floor
            && opened
            && let (&[member], Some(op), Some(row)) = (gone, prepared, self.ledger.set_mut(set))
        {
            row.ex_member = Some((member, op));
        }
        new.epoch
    }

    /// A primary complains that a follower does not answer: a reason to ask, nothing more.
    pub(super) fn on_complaint(
        &mut self,
        now: Time,
        primary: Member,
        follower: Member,
        sets: &[(KeySet, Epoch)],
    ) -> bool {
        let mut taken = false;
        for &(set, epoch) in sets {
            let Some(configuration) = self.ledger.configuration(set) else { continue };
            if configuration.epoch == epoch
                && configuration.primary == primary
                && configuration.secondaries.contains(&follower)
            {
                let first = self.complaints(now, set, follower).map_or(now, |it| it.first);
                let round = &mut self.watches[usize::from(set.0)].round;
                round.complaints.insert(follower, Complaints { first, last: now });
                self.agenda.add(set);
                taken = true;
            }
        }
        taken
    }

    pub(super) fn on_removal_confirmed(
        &mut self,
        now: Time,
        link: LinkId,
        nonce: u64,
        member: Member,
        sets: &[(KeySet, Epoch, Op)],
    ) -> bool {
        let Some(primary) = self.speaker(link) else { return false };
        let bound = self.settings.timing.retry;
        let mut taken = false;
        for &(set, epoch, prepared) in sets {
            let Some(configuration) = self.ledger.configuration(set) else { continue };
            let current = configuration.epoch == epoch
                && configuration.primary == primary
                && configuration.secondaries.contains(&member);
            let round = &self.watches[usize::from(set.0)].round;
            let asked = round.removals.get(&member);
            let expected = asked.is_some_and(|it| it.expects(now, link, nonce, bound))
                || planted(Mutant::DelayedRemoval);
            let departs = round.departing.contains(&member);
            if !(current && expected) || round.resigned {
                continue;
            }
            let leaving = self.ledger.server(member.server).is_some_and(|row| row.leaving);
            if departs && self.is_superfluous(now, set, member) {
                self.remove_surplus(now, set, member, prepared);
            } else if leaving || !departs || self.is_doubted(now, set, member) {
                self.remove(set, &[member], Some(prepared));
            } else {
                // It asked to leave, but is needed again.
                continue;
            }
            taken = true;
        }
        taken
    }
}
