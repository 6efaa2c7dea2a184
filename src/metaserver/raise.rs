//! Raises the revisions of key sets before a restore, by moving them to a higher loss epoch without
//! dropping their data (rule 31).
//!
//! ```text
//!   reserve the loss epoch --> seal the primary --> seal the secondaries --> install
//! ```
//!
//! An attempt belongs to one epoch, and any other configuration change aborts it. The
//! administrator's repeated request starts attempts and retransmits their messages.
//!
//! Invariant: the loss epoch is installed only after every member is sealed, because an unsealed
//! replica would drop its data.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, KeySetSeal, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{LossReservation, LossRow, SetRow};
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{KeySet, LossEpoch, Member, Op, Revision};

use crate::context::{MetaContext, saturating_u16};
use crate::retry::ResendThrottle;
use crate::state::Ledger;

/// The maximum number of key sets that are sealed concurrently. They stay unavailable if the
/// metaserver fails during the attempt.
const ATTEMPTS_MAX: usize = 64;

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct RevisionRaise {
    attempts: BTreeMap<KeySet, RaiseAttempt>,
}

#[derive(Clone, Debug, Hash)]
struct RaiseAttempt {
    seal: KeySetSeal,
    /// The primary's commit point, once the primary is sealed.
    committed: Option<Op>,
    sealed: BTreeSet<Member>,
    resend: ResendThrottle,
}

impl RevisionRaise {
    /// Advances all key sets toward `floor`, and replies with the number that are still below it.
    pub(crate) fn on_request(&mut self, cx: &mut MetaContext, floor: LossEpoch) -> ClusterAnswer {
        if !cx.ledger.cluster().initialized {
            return ClusterAnswer::Refused(ClusterRefusal::Unborn);
        }
        if fencing_token(Revision { loss_epoch: floor, op: Op(0) }).is_none() {
            return ClusterAnswer::Refused(ClusterRefusal::LossEpochTooHigh(floor));
        }
        self.drop_aborted(cx.ledger);
        let is_below =
            |row: &&SetRow| row.configuration.as_ref().is_some_and(|it| it.loss_epoch < floor);
        let below: Vec<KeySet> = cx.ledger.sets().filter(is_below).map(|row| row.set).collect();
        for &set in &below {
            if self.attempts.len() < ATTEMPTS_MAX {
                self.start(cx, set, floor);
            }
            self.send_seals(cx, set);
        }
        ClusterAnswer::Moving { left: saturating_u16(below.len()) }
    }

    /// A member's seal is durable. Once all members are sealed, returns the loss epoch to install.
    pub(crate) fn on_sealed(
        &mut self,
        cx: &mut MetaContext,
        member: Member,
        seal: KeySetSeal,
        committed: Op,
    ) -> Option<LossEpoch> {
        self.drop_aborted(cx.ledger);
        let configuration = cx.ledger.configuration(seal.set)?;
        let attempt = self.attempts.get_mut(&seal.set)?;
        if seal.epoch != attempt.seal.epoch || seal.loss_epoch < attempt.seal.loss_epoch {
            return None;
        }
        if member == configuration.primary && attempt.committed.is_none() {
            (attempt.committed, attempt.resend) = (Some(committed), ResendThrottle::default());
        }
        if attempt.committed != Some(committed) {
            return None;
        }
        attempt.sealed.insert(member);
        let is_complete = configuration.members().all(|it| attempt.sealed.contains(&it));
        if !is_complete && !planted(Mutant::RaisesUnsealed) {
            self.send_seals(cx, seal.set);
            return None;
        }
        self.attempts.remove(&seal.set).map(|it| it.seal.loss_epoch)
    }

    /// Drops the attempts whose epoch has ended.
    fn drop_aborted(&mut self, ledger: &Ledger) {
        self.attempts.retain(|&set, attempt| {
            ledger.configuration(set).is_some_and(|it| it.epoch == attempt.seal.epoch)
        });
    }

    /// Starts an attempt, if the key set is healthy and has none.
    fn start(&mut self, cx: &mut MetaContext, set: KeySet, loss_epoch: LossEpoch) {
        let state = cx.state();
        let Some(configuration) = state.ledger.configuration(set) else { return };
        let is_reachable = |it: Member| state.is_available(it) && state.link_to(it, set).is_some();
        let is_healthy = state.is_open(set)
            && configuration.members().all(is_reachable)
            // A removed member that may be promoted again would drop its data.
            && state.ledger.set(set).is_some_and(|row| row.ex_member.is_none());
        if !is_healthy || self.attempts.contains_key(&set) {
            return;
        }
        let seal = KeySetSeal { set, epoch: configuration.epoch, loss_epoch };
        // If the attempt is aborted, a sealed replica must still drop its data when the key set is
        // later reopened, so this loss epoch is never used for that.
        let loss = cx.ledger.loss(set);
        if loss.offered.is_none_or(|it| it.loss_epoch < loss_epoch) {
            let offered = Some(LossReservation { server: None, loss_epoch });
            cx.ledger.put_loss(LossRow { offered, ..loss });
        }
        let sealed = BTreeSet::new();
        let resend = ResendThrottle::default();
        self.attempts.insert(set, RaiseAttempt { seal, committed: None, sealed, resend });
    }

    /// Sends `Seal` to the members that are next, at most once per heartbeat interval.
    fn send_seals(&mut self, cx: &mut MetaContext, set: KeySet) {
        let Some(configuration) = cx.ledger.configuration(set) else { return };
        let Some(attempt) = self.attempts.get_mut(&set) else { return };
        if !attempt.resend.allow(cx.now, cx.options.timing.heartbeat) {
            return;
        }
        let RaiseAttempt { seal, committed, .. } = *attempt;
        let is_next = |member: &Member| match committed {
            None => *member == configuration.primary,
            Some(_) => !attempt.sealed.contains(member),
        };
        for member in configuration.members().filter(is_next) {
            if let Some(link) = cx.state().link_to(member, set) {
                cx.outbox.send(link, ToServer::Seal { seal, committed });
            }
        }
    }
}
