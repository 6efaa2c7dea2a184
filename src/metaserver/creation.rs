//! Creation of the key sets, and the reopening of lost ones.
//!
//! Only these configurations may have members that hold nothing: epoch 1 of a new cluster, and a
//! new loss epoch to which an administrator consented.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal};
use tandem_protocol::placement;
use tandem_protocol::records::SetRow;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Configuration, Epoch, KeySet, LossEpoch, Member, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;
use crate::effect::MetaNote;

/// How long after the first registration the metaserver waits for all servers. After that, enough
/// servers for all copies suffice.
pub(super) const BIRTH_WAIT: Span = Span::from_millis(5_000);

/// What a busy server may take to make one key set.
pub(super) const SET_TAKES: Span = Span::from_micros(500);

impl MetaServer {
    /// Creates all key sets once the servers have registered.
    pub(super) fn create_key_sets(&mut self, now: Time) {
        if self.ledger.cluster().born {
            return;
        }
        let mut servers: Vec<ServerId> = self.settings.servers.iter().map(|&(id, _)| id).collect();
        servers.sort_unstable();
        let count = servers.len();
        servers.retain(|&id| self.available(id).is_some());
        let copies = usize::from(self.ledger.cluster().copies);
        let waited = self.registered_first.is_some_and(|at| now.since(at) >= BIRTH_WAIT);
        if servers.len() < count && !(waited && servers.len() >= copies.min(count)) {
            return;
        }
        if let Some(min) = self.servers_min() {
            // The first server of each zone is used, also beyond the fewest.
            let all = std::mem::take(&mut servers);
            for id in all {
                let is_first =
                    self.settings.zones.contains_key(&id) && !self.shares_zone(id, &servers);
                if servers.len() < min || is_first {
                    servers.push(id);
                }
            }
        }
        let sets = self.ledger.cluster().sets;
        for set in (0..sets).map(KeySet) {
            let target = placement::target_apart(set, &servers, copies, &self.settings.zones);
            let mut members = target.iter().filter_map(|&server| self.available(server));
            let Some(primary) = members.next() else { return };
            let configuration = Configuration {
                loss_epoch: LossEpoch(0),
                epoch: Epoch(1),
                primary,
                secondaries: members.collect(),
            };
            self.ledger.put_set(SetRow {
                set,
                configuration: Some(configuration),
                state: SetState::Available,
                target,
                refused: Vec::new(),
                ex_member: None,
            });
            self.news.sets.insert(set);
        }
        self.ledger.cluster_mut().born = true;
        self.find_spares();
        self.created = Some(now);
        self.note(MetaNote::Born { sets });
    }

    /// Reopens lost sets, empty, under a new loss epoch; no sets named means all that are lost.
    pub(super) fn revive(&mut self, sets: Vec<KeySet>) -> ClusterAnswer {
        if !self.ledger.cluster().born {
            return ClusterAnswer::Refused(ClusterRefusal::Unborn);
        }
        let is_lost =
            |set: KeySet| self.ledger.set(set).is_some_and(|row| row.state == SetState::Lost);
        if let Some(&set) = sets.iter().find(|&&set| !is_lost(set)) {
            return ClusterAnswer::Refused(ClusterRefusal::NotLost(set));
        }
        let mut revived = sets;
        if revived.is_empty() {
            revived =
                (0..self.ledger.cluster().sets).map(KeySet).filter(|&it| is_lost(it)).collect();
        }
        revived.sort_unstable();
        revived.dedup();
        let holders: Vec<_> = revived.iter().map(|&set| (set, self.holders(set))).collect();
        if holders.iter().any(|(_, members)| members.is_empty()) {
            return ClusterAnswer::Refused(ClusterRefusal::NoServers);
        }
        for (set, members) in holders {
            self.reopen(set, self.loss_epoch_next(set), members);
        }
        ClusterAnswer::Revived { sets: revived }
    }

    /// The members of a set that starts empty: its target servers that are up, or else any.
    fn holders(&self, set: KeySet) -> Vec<Member> {
        let target = self.ledger.set(set).map(|row| row.target.clone()).unwrap_or_default();
        let up: Vec<_> = target.iter().filter_map(|&server| self.available(server)).collect();
        if !up.is_empty() {
            return up;
        }
        let copies = usize::from(self.ledger.cluster().copies);
        let any = self.ledger.servers().filter_map(|row| self.available(row.entry.id));
        any.take(copies).collect()
    }
}
