//! Lost key sets and lost writes (rule 12): which servers hold an old copy, how a set is reopened
//! from one, and what is reported until an administrator has taken note of it.
//!
//! ```text
//!   a lost set, and an administrator's consent
//!     --> number a loss epoch, durably --> TakeBack, again and again --> Kept
//!     --> install: that server alone, in that loss epoch --> copies for the others, as ever
//! ```
//!
//! When a set is reopened, every replica drops what it holds, except one that already knows the new
//! loss epoch. So the server stores that number with its copy before the configuration is made.
//! From then on no crash loses the copy. No number is given twice, because a server that was asked
//! in vain remembers it.

use tandem_protocol::message::{
    Activity, ClusterAnswer, ClusterRefusal, OldCopy, SetLoss, SetReport, ToServer,
};
use tandem_protocol::records::{Gone, LossRow, SetRow};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch, Member, Op, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;
use super::watch::due;
use crate::effect::MetaNote;

impl MetaServer {
    pub(super) fn on_old_copies(&mut self, member: Member, copies: Vec<OldCopy>) -> bool {
        if let Some(health) = self.server_health.change(&member.server) {
            health.old_copies.extend(copies.into_iter().map(|it| (it.end.set, it)));
        }
        false
    }

    fn is_lost(&self, set: KeySet) -> bool {
        self.ledger.set(set).is_some_and(|row| row.state == SetState::Lost)
    }

    /// The old copy of a lost set that `server` holds, and the member that it is.
    fn old_copy(&self, set: KeySet, server: ServerId) -> Option<(Member, OldCopy)> {
        let copy = self.server_health.get(&server)?.old_copies.get(&set)?;
        Some((self.available(server)?, *copy))
    }

    pub(super) fn losses(&self) -> Vec<SetLoss> {
        let loss = |row: &SetRow| {
            let (set, lost) = (row.set, row.state == SetState::Lost);
            let LossRow { committed, gone, .. } = self.ledger.loss(set);
            let servers = self.ledger.servers().map(|it| it.entry.id).filter(|_| lost);
            let copies = servers.filter_map(|id| Some((id, self.old_copy(set, id)?.1))).collect();
            (lost || gone.is_some()).then_some(SetLoss { set, lost, committed, copies, gone })
        };
        self.ledger.sets().filter_map(loss).collect()
    }

    /// A loss epoch that was never given out.
    pub(super) fn loss_epoch_next(&self, set: KeySet) -> LossEpoch {
        let known = self.ledger.set(set).and_then(|row| row.configuration.as_ref());
        let known = known.map_or(LossEpoch(0), |it| it.loss_epoch);
        let offered = self.ledger.loss(set).offered.map_or(LossEpoch(0), |it| it.1);
        LossEpoch(known.max(offered).0 + 1)
    }

    /// Ends a loss: from here on the set has what `members` hold.
    pub(super) fn reopen(&mut self, set: KeySet, loss_epoch: LossEpoch, members: Vec<Member>) {
        let configuration = self.ledger.set_mut(set).and_then(|row| row.configuration.as_mut());
        if let Some(configuration) = configuration {
            configuration.loss_epoch = loss_epoch;
        }
        self.watches[usize::from(set.0)].committed = Op(0);
        self.ledger.put_loss(LossRow { committed: Op(0), gone: None, ..self.ledger.loss(set) });
        for health in self.server_health.values_mut() {
            health.old_copies.remove(&set);
        }
        self.install(set, members[0], members[1..].to_vec());
    }

    /// An administrator asks to reopen a lost set with the old copy of `from`, or whether that is
    /// done.
    pub(super) fn take_set_back(&mut self, set: KeySet, from: ServerId) -> ClusterAnswer {
        let loss = self.ledger.loss(set);
        if !self.is_lost(set) {
            let current = self.ledger.configuration(set).map(|it| (from, it.loss_epoch));
            if current.is_some() && current == loss.offered {
                return ClusterAnswer::TakingBack { done: true };
            }
            return ClusterAnswer::Refused(ClusterRefusal::NotLost(set));
        }
        let Some((member, _)) = self.old_copy(set, from) else {
            return ClusterAnswer::Refused(ClusterRefusal::NoOldCopy { set, server: from });
        };
        let asked = self.watches[usize::from(set.0)].round.taking_back;
        if asked.is_none_or(|(asked, _)| asked != member) {
            let offered = Some((from, self.loss_epoch_next(set)));
            self.ledger.put_loss(LossRow { offered, ..loss });
            self.watches[usize::from(set.0)].round.taking_back = Some((member, None));
        }
        ClusterAnswer::TakingBack { done: false }
    }

    /// Asks a server to keep its old copy, until it confirms that.
    pub(super) fn tend_taking_back(&mut self, now: Time, set: KeySet) {
        let round = &self.watches[usize::from(set.0)].round;
        let Some((member, mut sent)) = round.taking_back.filter(|_| self.is_lost(set)) else {
            return;
        };
        let epoch = self.ledger.set(set).and_then(|row| Some(row.configuration.as_ref()?.epoch));
        let offered = self.ledger.loss(set).offered;
        let (Some(link), Some(epoch), Some((_, loss_epoch))) =
            (self.link_to(member, set), epoch, offered)
        else {
            return;
        };
        if due(&mut sent, now, self.settings.timing.retry) {
            self.watches[usize::from(set.0)].round.taking_back = Some((member, sent));
            self.send(link, ToServer::TakeBack { set, epoch, loss_epoch });
        }
    }

    /// A server has stored its old copy under the new loss epoch: the set is reopened with it.
    pub(super) fn on_kept(&mut self, member: Member, set: KeySet, loss_epoch: LossEpoch) -> bool {
        let loss = self.ledger.loss(set);
        let asked = self.watches.get(usize::from(set.0)).and_then(|it| it.round.taking_back);
        let expected = asked.is_some_and(|it| it.0 == member)
            && loss.offered == Some((member.server, loss_epoch));
        let Some((from, copy)) = self.old_copy(set, member.server) else { return false };
        if !expected || !self.is_lost(set) {
            return false;
        }
        self.reopen(set, loss_epoch, vec![member]);
        let committed = loss.committed;
        self.note(MetaNote::TakenBack { set, from, copy: copy.end, committed });
        true
    }

    /// A member reports how far `set` is committed. A primary that answers, and began its epoch
    /// with less than was committed before it, has lost acknowledged writes.
    ///
    /// Reports of two members arrive in any order, so reports of the same epoch are not compared.
    pub(super) fn note_committed(&mut self, member: Member, report: SetReport) {
        let set = report.set;
        let Some(configuration) = self.ledger.configuration(set) else { return };
        if configuration.epoch != report.epoch || !configuration.contains(member) {
            return;
        }
        let leads = configuration.primary == member;
        let watch = &mut self.watches[usize::from(set.0)];
        watch.committed = watch.committed.max(report.committed);
        if !leads {
            return;
        }
        let held = watch.round.held.map_or(report.prepared, |it| it.min(report.prepared));
        watch.round.held = Some(held);
        let inherited = watch.round.inherited;
        if report.activity != Activity::Open || held >= inherited {
            return;
        }
        (watch.round.inherited, watch.committed) = (Op(0), report.committed);
        let loss = self.ledger.loss(set);
        let known = loss.gone.unwrap_or(Gone { after: held, through: inherited });
        let gone = Gone { after: known.after.min(held), through: known.through.max(inherited) };
        self.ledger.put_loss(LossRow { gone: Some(gone), ..loss });
        self.note(MetaNote::Gone { set, primary: member, gone });
    }

    /// Writes down how far a lost set was committed.
    pub(super) fn keep_committed(&mut self, set: KeySet) {
        let committed = self.watches[usize::from(set.0)].committed;
        self.ledger.put_loss(LossRow { committed, ..self.ledger.loss(set) });
    }

    /// An administrator took note of writes that are gone; no sets named means all.
    pub(super) fn accept_loss(&mut self, sets: &[KeySet]) -> ClusterAnswer {
        let all: Vec<KeySet> = self.ledger.sets().map(|row| row.set).collect();
        for set in all.into_iter().filter(|set| sets.is_empty() || sets.contains(set)) {
            self.ledger.put_loss(LossRow { gone: None, ..self.ledger.loss(set) });
        }
        ClusterAnswer::LossAccepted
    }
}
