//! Configuration changes that primaries request: the compare-and-set of rule 4.
//!
//! A request is decided immediately, in the epoch that it names, so nothing of it is left when its
//! link closes. A refusal is final for its ID, and durable before it is sent. In any other epoch
//! the request fails the epoch check, so stored refusals are dropped with their epoch.

use tandem_protocol::message::{
    ReconfigurationId, ReconfigurationKind, ReconfigurationRefusal, ToServer,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member};

use super::Repair;
use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;
use crate::state::Ledger;

/// A request to change the configuration of `set`, if `epoch` is still current.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConfigChangeRequest {
    pub(crate) id: ReconfigurationId,
    pub(crate) set: KeySet,
    pub(crate) epoch: Epoch,
    pub(crate) kind: ReconfigurationKind,
}

/// The members after a granted request.
struct MembersAfterChange {
    primary: Member,
    secondaries: Vec<Member>,
}

impl Repair {
    /// Grants or refuses a request, and replies. Returns whether it was granted.
    pub(crate) fn on_change(
        &mut self,
        cx: &mut MetaContext,
        link: LinkId,
        request: ConfigChangeRequest,
    ) -> bool {
        let ConfigChangeRequest { id, set, kind, .. } = request;
        if cx.registry.sender(cx.ledger, link) != Some(id.member)
            || set.0 >= cx.ledger.cluster().sets
        {
            let reason = "configuration change requested for another server or an unknown key set";
            cx.outbox.protocol_violation(link, reason);
            return false;
        }
        let outcome = self.validate(cx.state(), request);
        let outcome = outcome.map(|it| self.install(cx, set, it.primary, it.secondaries));
        match (&outcome, kind) {
            (Ok(new), ReconfigurationKind::Add { learner, .. }) => {
                cx.outbox.log(MetaEvent::Added { set, epoch: new.epoch, member: learner });
            }
            (Ok(new), ReconfigurationKind::HandOver { to }) => {
                cx.outbox.log(MetaEvent::HandedOver { set, epoch: new.epoch, to });
            }
            (Ok(_), ReconfigurationKind::Reaffirm)
            | (Err(ReconfigurationRefusal::WrongEpoch), _) => {}
            (Err(_), _) => record_refusal(cx.ledger, set, id),
        }
        let is_granted = outcome.is_ok();
        cx.outbox.send(link, ToServer::Changed { id, set, outcome });
        is_granted
    }

    fn validate(
        &self,
        state: ClusterStateRef,
        request: ConfigChangeRequest,
    ) -> Result<MembersAfterChange, ReconfigurationRefusal> {
        let ConfigChangeRequest { id, set, epoch, kind } = request;
        let ledger = state.ledger;
        let configuration = ledger.configuration(set).filter(|it| it.epoch == epoch);
        let configuration = configuration.ok_or(ReconfigurationRefusal::WrongEpoch)?;
        let mut refused = ledger.set(set).into_iter().flat_map(|row| &row.refused);
        let was_refused =
            refused.any(|&(member, number)| member == id.member && number >= id.number);
        if was_refused && !planted(Mutant::RefusalForgotten) {
            return Err(ReconfigurationRefusal::RefusedBefore);
        }
        if configuration.primary != id.member {
            return Err(ReconfigurationRefusal::WrongRole);
        }
        let mut primary = id.member;
        let mut secondaries = configuration.secondaries.clone();
        match kind {
            ReconfigurationKind::Add { learner, recovery } => {
                if !ledger.is_live(learner) && !planted(Mutant::DeadLearnerAdded) {
                    return Err(ReconfigurationRefusal::Superseded);
                }
                let is_member = configuration.members().any(|it| it.server == learner.server);
                if is_member || ledger.is_leaving(learner.server) {
                    return Err(ReconfigurationRefusal::NotAllowed);
                }
                let is_wanted = self.wants_learner(ledger, set, learner, recovery);
                if !is_wanted && !planted(Mutant::StaleRecoveryCounts) {
                    return Err(ReconfigurationRefusal::StaleRecovery);
                }
                secondaries.push(learner);
            }
            ReconfigurationKind::HandOver { to } => {
                if ledger.is_dead(to) {
                    return Err(ReconfigurationRefusal::Superseded);
                }
                let successor = secondaries.iter_mut().find(|it| **it == to);
                let successor = successor.filter(|_| !state.is_suspected(to));
                std::mem::swap(&mut primary, successor.ok_or(ReconfigurationRefusal::NotAllowed)?);
            }
            ReconfigurationKind::Reaffirm => {}
        }
        Ok(MembersAfterChange { primary, secondaries })
    }
}

/// Makes a refusal final. Only members can be granted a change, so only their refusals are stored.
fn record_refusal(ledger: &mut Ledger, set: KeySet, id: ReconfigurationId) {
    if !ledger.is_member(set, id.member) {
        return;
    }
    let Some(row) = ledger.set_mut(set) else { return };
    match row.refused.iter_mut().find(|(member, _)| *member == id.member) {
        Some((_, number)) => *number = (*number).max(id.number),
        None => row.refused.push((id.member, id.number)),
    }
}
