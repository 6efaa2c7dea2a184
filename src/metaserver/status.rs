//! What `status` shows: every server, every key set, the last recoveries.
//!
//! It is computed from the ledger and leaves with everything else through the outbox, so that it
//! never shows a change that is not durable. Liveness (suspicion, an unreachable set) is derived
//! here and stored nowhere.

use tandem_protocol::message::{Activity, Overview};
use tandem_protocol::status::{ServerState, ServerStatus, SetStatus, Status};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, Incarnation, KeySet, Member, ServerId};
use tandem_protocol::view::SetState;

use super::MetaServer;

impl MetaServer {
    /// What this metaserver decided for `set`, durable or still on its way to the disk.
    #[must_use]
    pub fn decided(&self, set: KeySet) -> Option<&Configuration> {
        self.ledger.configuration(set)
    }

    /// Whether something is under way that could remove `member` from `set` although it is alive: a
    /// suspicion, a question to its primary, or the search for a successor.
    #[must_use]
    pub fn doubts(&self, set: KeySet, member: Member) -> bool {
        let Some(watch) = self.watches.get(usize::from(set.0)) else { return true };
        let replaced = watch.round.resigned || watch.round.troubled_since.is_some();
        let is_primary = self.decided(set).is_some_and(|it| it.primary == member);
        self.is_suspected(member)
            || watch.round.removals.contains_key(&member)
            || (replaced && is_primary)
    }

    /// The sections that the state machine knows. The process around it adds the others.
    pub(super) fn overview(&self, now: Time) -> Overview {
        Overview {
            status: self.status(now),
            losses: self.losses(),
            lost_writes: self.lost_writes.counts(),
            shortages: self.shortages(now),
            spaces: self.spaces(),
            sizes: self.known_sizes(),
            patience: self.all_patience(now),
            elastic: self.elastic_report(now),
            causes: Some(self.causes_report()),
            settings: self.confirmed_settings_status(now),
            ..Overview::default()
        }
    }

    pub(super) fn status(&self, now: Time) -> Status {
        let cluster = self.ledger.cluster();
        Status {
            cluster: cluster.cluster,
            version: cluster.version,
            servers: self.servers_in_use().map(|id| self.server_status(id)).collect(),
            sets: (0..cluster.sets).map(|set| self.set_status(now, KeySet(set))).collect(),
            recoveries: self.failures().cloned().collect(),
        }
    }

    /// The servers of `cluster.toml`, and all others that still hold key sets.
    pub(super) fn servers_in_use(&self) -> impl Iterator<Item = ServerId> {
        let known = self.ledger.servers().map(|row| row.entry.id);
        let leaving = known.filter(|&id| !self.is_listed(id) && self.load(id) > 0);
        let mut found: Vec<_> = self.settings.servers.iter().map(|&(id, _)| id).collect();
        found.extend(leaving);
        found.sort_unstable();
        found.into_iter()
    }

    fn server_status(&self, id: ServerId) -> ServerStatus {
        let mut status = ServerStatus {
            id,
            incarnation: Incarnation(0),
            state: ServerState::Expected,
            primary_of: 0,
            secondary_of: 0,
            learner_of: 0,
            process: 0,
        };
        let Some(row) = self.ledger.server(id) else { return status };
        let member = row.entry.member();
        status.incarnation = member.incarnation;
        status.process = row.process;
        status.state = if row.dead {
            ServerState::Dead
        } else if self.is_suspected(member) {
            ServerState::Suspected
        } else if row.leaving || !self.may_be_used(id) {
            ServerState::Leaving
        } else {
            ServerState::Up
        };
        for configuration in self.ledger.sets().filter_map(|row| row.configuration.as_ref()) {
            status.primary_of += u16::from(configuration.primary == member);
            status.secondary_of += u16::from(configuration.secondaries.contains(&member));
        }
        if let Some(health) = self.server_health.get(&id) {
            let learns = |activity| matches!(activity, Activity::Learner { .. });
            let learning = health.reports().filter(|it| learns(it.report.activity)).count();
            status.learner_of = u16::try_from(learning).unwrap_or(u16::MAX);
        }
        status
    }

    fn set_status(&self, now: Time, set: KeySet) -> SetStatus {
        let mut status = SetStatus {
            set,
            configuration: None,
            state: SetState::Unborn,
            redundant: false,
            open: false,
        };
        let Some(row) = self.ledger.set(set) else { return status };
        let Some(configuration) = &row.configuration else { return status };
        status.configuration = Some(configuration.clone());
        status.redundant = self.is_redundant(set);
        status.open = self.is_open(now, set);
        status.state = match row.state {
            SetState::Available if self.is_serving(now, set) => SetState::Available,
            SetState::Available => SetState::Unavailable,
            other @ (SetState::Unborn | SetState::Unavailable | SetState::Lost) => other,
        };
        status
    }
}
