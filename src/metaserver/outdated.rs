//! A metaserver whose state is older than the cluster (rule 17): it decides nothing.
//!
//! Servers learn of a configuration only after it is durable here. If a server reports a
//! configuration that this metaserver never made, or has one on its disk, then the metaserver's
//! state is an old copy that was put back. Its decisions would undo what was decided since.
//! `catch_up` brings it up to date.

use std::collections::BTreeMap;

use tandem_protocol::message::{RegistrationRefusal, SetReport, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Epoch, KeySet, LinkId, Member};

use super::MetaServer;
use super::disks::Enrollment;
use crate::effect::MetaNote;

impl MetaServer {
    /// Whether a report names a configuration that this metaserver never made.
    pub(super) fn never_made(&self, report: &SetReport) -> bool {
        self.is_newer(report.set, report.epoch)
    }

    fn is_newer(&self, set: KeySet, epoch: Epoch) -> bool {
        let known = self.ledger.set(set).and_then(|row| row.configuration.as_ref());
        known.is_some_and(|known| known.epoch < epoch) && !planted(Mutant::OldStateDecides)
    }

    /// Whether a process that registers has to wait until this metaserver's state is up to date.
    /// Its disk may prove that the state is outdated, and then helps to renew it.
    pub(super) fn is_caught_up_by(&mut self, link: LinkId, it: &Enrollment) -> bool {
        let cluster = self.ledger.cluster();
        let is_ours = cluster.born && it.registration.cluster == Some(cluster.cluster);
        if !(is_ours && it.tells() && self.registers_itself(link, &it.registration)) {
            return false;
        }
        let incarnation = it.registration.inherits.unwrap_or_default();
        let member = Member { server: it.registration.server, incarnation };
        let stored =
            it.sets.iter().filter_map(|it| Some((it.set, it.configuration.as_ref()?.epoch)));
        let newer = stored.clone().find(|&(set, epoch)| self.is_newer(set, epoch));
        if let Some((set, epoch)) = newer {
            self.find_outdated(MetaNote::Outdated { member, set, epoch });
        } else if self.never_issued(member) {
            self.find_outdated(MetaNote::NeverIssued { member });
        }
        if self.outdated {
            self.hear_newcomer(link, it);
        }
        self.outdated
    }

    /// Whether `member` has an incarnation that this metaserver never issued.
    pub(super) fn never_issued(&self, member: Member) -> bool {
        let cluster = self.ledger.cluster();
        cluster.born && member.incarnation > cluster.incarnation_last
    }

    /// An unregistered process sent a message on `link`. If this metaserver never issued its
    /// incarnation, the metaserver's state is old: the process registered under a later state, and
    /// goes on as that server. The greeting alone proves nothing, because a connection that breaks
    /// off after it may come from any process.
    pub(super) fn hear_unissued(&mut self, link: LinkId) {
        let Some(member) = self.links.get(&link).map(|it| it.member) else { return };
        if !self.outdated && self.never_issued(member) {
            self.find_outdated(MetaNote::NeverIssued { member });
            self.refuse(link, member.server, RegistrationRefusal::MetaserverOutdated);
        }
    }

    /// `proof` shows that this metaserver's state is outdated.
    pub(super) fn find_outdated(&mut self, proof: MetaNote) -> bool {
        if !std::mem::replace(&mut self.outdated, true) {
            self.note(proof);
            let (waiting, useless) =
                std::mem::take(&mut self.enrolling).into_iter().partition(|(_, it)| it.tells());
            self.enrolling = waiting;
            for link in BTreeMap::into_keys(useless) {
                let refusal = RegistrationRefusal::MetaserverOutdated;
                self.send(link, ToServer::RegistrationRefused(refusal));
            }
            self.begin_catching_up(self.handled_at);
        }
        false
    }
}
