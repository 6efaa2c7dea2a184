//! Raises the loss epoch of key sets without dropping their data (rule 31).
//!
//! ```text
//!   reserve the loss epoch --> seal the primary --> seal the secondaries --> install
//! ```
//!
//! A replica that is not sealed drops its data in the new loss epoch, so the last step waits for
//! all members. An attempt belongs to one epoch: any other configuration ends it. The
//! administrator's repeated request starts attempts and resends their messages.

use std::collections::BTreeSet;

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, Seal, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::LossRow;
use tandem_protocol::time::Time;
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{KeySet, LossEpoch, Member, Op, Revision, ServerId};

use super::MetaServer;
use super::watch::due;
use crate::effect::MetaNote;

/// Key sets that are sealed at a time. They stay unavailable if the metaserver fails meanwhile.
const ATTEMPTS_MAX: usize = 64;

/// An attempt to raise the loss epoch of one key set.
#[derive(Clone, Debug, Hash)]
pub(super) struct Raise {
    seal: Seal,
    /// The primary's commit point, once the primary is sealed.
    committed: Option<Op>,
    sealed: BTreeSet<Member>,
    sent: Option<Time>,
}

impl MetaServer {
    /// Takes the next steps towards `floor`, and answers how many key sets are still below it.
    pub(super) fn raise_revisions(&mut self, now: Time, floor: LossEpoch) -> ClusterAnswer {
        if !self.ledger.cluster().born {
            return ClusterAnswer::Refused(ClusterRefusal::Unborn);
        }
        if fencing_token(Revision { loss_epoch: floor, op: Op(0) }).is_none() {
            return ClusterAnswer::Refused(ClusterRefusal::LossEpochTooHigh(floor));
        }
        let rows = self.ledger.sets();
        let below =
            rows.filter(|it| it.configuration.as_ref().is_some_and(|it| it.loss_epoch < floor));
        let below: Vec<KeySet> = below.map(|it| it.set).collect();
        let mut attempts = self.watches.iter().filter(|it| it.round.raise.is_some()).count();
        for &set in &below {
            if attempts < ATTEMPTS_MAX && self.start_raise(now, set, floor) {
                attempts += 1;
            }
            self.send_seals(now, set);
        }
        ClusterAnswer::Moving { left: u16::try_from(below.len()).unwrap_or(u16::MAX) }
    }

    /// Starts an attempt if the key set is healthy and has none. Returns whether it did.
    fn start_raise(&mut self, now: Time, set: KeySet, loss_epoch: LossEpoch) -> bool {
        let Some(configuration) = self.ledger.configuration(set) else { return false };
        let is_reachable = |member: Member| {
            self.available(member.server) == Some(member) && self.link_to(member, set).is_some()
        };
        let is_healthy = self.is_open(now, set)
            && configuration.members().all(is_reachable)
            // A removed member that may be promoted again would drop its data.
            && self.ledger.set(set).is_some_and(|row| row.ex_member.is_none());
        if !is_healthy || self.watches[usize::from(set.0)].round.raise.is_some() {
            return false;
        }
        let seal = Seal { set, epoch: configuration.epoch, loss_epoch };
        // A replica that was sealed in vain must still drop its data if the key set is reopened.
        let loss = self.ledger.loss(set);
        if loss.offered.is_none_or(|(_, offered)| offered < loss_epoch) {
            self.ledger.put_loss(LossRow { offered: Some((ServerId(0), loss_epoch)), ..loss });
        }
        let raise = Raise { seal, committed: None, sealed: BTreeSet::new(), sent: None };
        self.watches[usize::from(set.0)].round.raise = Some(raise);
        true
    }

    /// Sends `Seal` to the members whose turn it is, at most once per heartbeat.
    fn send_seals(&mut self, now: Time, set: KeySet) {
        let Some(configuration) = self.ledger.configuration(set) else { return };
        let Some(raise) = &mut self.watches[usize::from(set.0)].round.raise else { return };
        if !due(&mut raise.sent, now, self.settings.timing.heartbeat) {
            return;
        }
        let (seal, committed) = (raise.seal, raise.committed);
        let members: Vec<Member> = match committed {
            None => vec![configuration.primary],
            Some(_) => configuration.members().filter(|it| !raise.sealed.contains(it)).collect(),
        };
        for member in members {
            if let Some(link) = self.link_to(member, set) {
                self.send(link, ToServer::Seal { seal, committed });
            }
        }
    }

    /// A member's seal is durable. Returns whether a new configuration was installed.
    pub(super) fn on_sealed(
        &mut self,
        now: Time,
        member: Member,
        seal: Seal,
        committed: Op,
    ) -> bool {
        let set = seal.set;
        let Some(configuration) = self.ledger.configuration(set).cloned() else { return false };
        let Some(raise) = &mut self.watches[usize::from(set.0)].round.raise else { return false };
        let loss_epoch = raise.seal.loss_epoch;
        if seal.epoch != raise.seal.epoch || seal.loss_epoch < loss_epoch {
            return false;
        }
        if member == configuration.primary && raise.committed.is_none() {
            (raise.committed, raise.sent) = (Some(committed), None);
        }
        if raise.committed != Some(committed) {
            return false;
        }
        raise.sealed.insert(member);
        let is_complete = configuration.members().all(|it| raise.sealed.contains(&it));
        if !is_complete && !planted(Mutant::RaisesUnsealed) {
            self.send_seals(now, set);
            return false;
        }
        if let Some(current) = self.ledger.set_mut(set).and_then(|it| it.configuration.as_mut()) {
            current.loss_epoch = loss_epoch;
        }
        self.install(set, configuration.primary, configuration.secondaries);
        self.note(MetaNote::Raised { set, loss_epoch });
        true
    }
}
