//! The arguments that components receive from the coordinator.
//!
//! [`ClusterStateRef`] is a read-only view that combines the ledger (durable decisions), the
//! registry (which servers belong to the cluster and are connected) and the failure detector (which
//! servers are responsive). [`Context`] adds write access to the ledger and the outbox, and to
//! nothing else: only a component's own methods can change its state.

use tandem_protocol::message::{ReplicaActivity, ReplicaHeartbeat};
use tandem_protocol::records::SetRow;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId, Member, ServerId};
use tandem_protocol::view::SetState;

use crate::MetaOptions;
use crate::detector::FailureDetector;
use crate::registry::Registry;
use crate::state::{Ledger, Outbox};

/// Write access to the ledger and the outbox, for the duration of one call.
pub(crate) struct MetaContext<'a> {
    pub(crate) now: Time,
    pub(crate) options: &'a MetaOptions,
    pub(crate) ledger: &'a mut Ledger,
    pub(crate) outbox: &'a mut Outbox,
    pub(crate) registry: &'a Registry,
    pub(crate) detector: &'a FailureDetector,
}

impl MetaContext<'_> {
    pub(crate) fn state(&self) -> ClusterStateRef<'_> {
        let MetaContext { now, options, registry, detector, .. } = *self;
        ClusterStateRef { now, options, ledger: self.ledger, registry, detector }
    }
}

/// A read-only view of the cluster at one point in time.
#[derive(Clone, Copy)]
pub(crate) struct ClusterStateRef<'a> {
    pub(crate) now: Time,
    pub(crate) options: &'a MetaOptions,
    pub(crate) ledger: &'a Ledger,
    pub(crate) registry: &'a Registry,
    pub(crate) detector: &'a FailureDetector,
}

/// Queries about servers.
impl ClusterStateRef<'_> {
    /// Whether the failure detector's startup grace period is still running.
    pub(crate) fn in_grace_period(&self) -> bool {
        self.now < self.detector.grace_ends()
    }

    /// Whether this metaserver is empty, although servers have data. They ignore it, and a rebuild
    /// replaces its state.
    pub(crate) fn is_state_lost(&self) -> bool {
        self.registry.has_refused_as_empty() && !self.ledger.cluster().initialized
    }

    /// Whether `member` is suspected. A member that is proven dead is not.
    pub(crate) fn is_suspected(&self, member: Member) -> bool {
        self.detector.is_suspected(self.ledger, member)
    }

    /// Whether `member` is neither dead nor suspected.
    pub(crate) fn is_up(&self, member: Member) -> bool {
        !self.ledger.is_dead(member) && !self.is_suspected(member)
    }

    /// Whether `member` is up, and each of its workers has sent this metaserver a heartbeat.
    pub(crate) fn is_responsive(&self, member: Member) -> bool {
        self.detector.is_responsive(self.ledger, member)
    }

    /// The latest incarnation of `server`, if it is up and not shutting down.
    pub(crate) fn available(&self, server: ServerId) -> Option<Member> {
        let member = self.ledger.live_member(server)?;
        (!self.ledger.is_leaving(server) && !self.is_suspected(member)).then_some(member)
    }

    /// Like `available`, and with a link to this metaserver. A new one does not yet suspect a
    /// server that has long been down.
    pub(crate) fn connected(&self, server: ServerId) -> Option<Member> {
        let has_link =
            |&it: &Member| self.ledger.key_sets().any(|set| self.link_to(it, set).is_some());
        self.available(server).filter(has_link)
    }

    /// Whether `member` is up and not shutting down.
    pub(crate) fn is_available(&self, member: Member) -> bool {
        self.available(member.server) == Some(member)
    }

    /// Whether `member` is dead, but its server may still restart with its data (rule 11).
    pub(crate) fn may_return(&self, member: Member) -> bool {
        let row = self.ledger.server(member.server);
        let latest = row.is_some_and(|row| row.entry.member() == member && row.dead && !row.fenced);
        self.options.durable && latest
    }

    /// How long no incarnation of `server` has been up.
    pub(crate) fn downtime(&self, server: ServerId) -> Span {
        self.detector.downtime(self.now, self.ledger, server)
    }

    /// How much longer `set` waits for a replica on `server`, if that server is shutting down and
    /// has none (rule 80). With all of its replicas, it waits while the server's copies advance.
    pub(crate) fn stop_timeout(&self, set: KeySet, server: ServerId) -> Option<Span> {
        self.ledger.live_member(server).filter(|&it| !self.ledger.is_member(set, it))?;
        let shutdown = self.detector.shutdown(server)?;
        let replicas = self.ledger.configuration(set).map_or(0, |it| it.members().count());
        let is_short = replicas < self.ledger.target(set).len();
        let waited = self.now.since(if is_short { shutdown.started } else { shutdown.advanced });
        let timeout = self.options.replace_after.max(self.options.stall_timeout());
        Some(Span(timeout.0.saturating_sub(waited.0)))
    }

    pub(crate) fn is_stop_overdue(&self, set: KeySet, server: ServerId) -> bool {
        self.stop_timeout(set, server) == Some(Span::ZERO)
    }

    /// Whether most servers were suspected at about the same time, which suggests that the
    /// metaserver itself is partitioned.
    pub(crate) fn is_mass_failure(&self) -> bool {
        self.detector.is_mass_failure(self.now, self.ledger)
    }

    /// Whether `server` is listed and not drained. It may be a spare.
    pub(crate) fn is_eligible(&self, server: ServerId) -> bool {
        self.registry.is_eligible(self.ledger, server)
    }

    /// The link to the worker of `member` that owns `set`, if it is connected.
    pub(crate) fn link_to(&self, member: Member, set: KeySet) -> Option<LinkId> {
        self.registry.link_to(self.ledger, member, set)
    }
}

/// Queries about key sets.
impl ClusterStateRef<'_> {
    /// Whether all members of `set` are shutting down, so that another server has to hold it.
    pub(crate) fn needs_substitute(&self, set: KeySet) -> bool {
        self.ledger.configuration(set).is_some_and(|configuration| {
            self.ledger.is_leaving(configuration.primary.server)
                && !configuration.members().any(|it| self.is_available(it))
        })
    }

    /// The latest heartbeat report of `member` on its replica of `set`, if it is recent.
    pub(crate) fn report(&self, member: Member, set: KeySet) -> Option<ReplicaHeartbeat> {
        self.detector.recent_report(self.now, self.ledger, member, set)
    }

    /// The activity that the primary of `set` reports for the current epoch.
    fn primary_activity(&self, set: KeySet) -> Option<ReplicaActivity> {
        let configuration = self.ledger.configuration(set)?;
        let report = self.report(configuration.primary, set)?;
        (report.epoch == configuration.epoch).then_some(report.activity)
    }

    /// Whether the primary of `set` reports that it acts as the primary.
    pub(crate) fn is_serving(&self, set: KeySet) -> bool {
        self.primary_activity(set).is_some_and(|activity| match activity {
            ReplicaActivity::Open | ReplicaActivity::Paused | ReplicaActivity::Reconciling => true,
            ReplicaActivity::Resigned
            | ReplicaActivity::Secondary
            | ReplicaActivity::Learner { .. } => false,
        })
    }

    /// Whether the primary of `set` reports that it accepts requests.
    pub(crate) fn is_open(&self, set: KeySet) -> bool {
        self.primary_activity(set) == Some(ReplicaActivity::Open)
    }

    /// Whether the target of `set` is complete, and each of its servers is a member.
    pub(crate) fn is_fully_replicated(&self, set: KeySet) -> bool {
        let Some(configuration) = self.ledger.configuration(set) else { return false };
        let target = self.ledger.target(set);
        let replicas =
            usize::from(self.ledger.cluster().replicas).min(self.registry.listed().len());
        target.len() >= replicas
            && target.iter().all(|&server| configuration.members().any(|it| it.server == server))
    }

    /// The available servers in the target of `set` that are not members.
    pub(crate) fn missing_replicas(self, set: KeySet) -> impl Iterator<Item = Member> {
        let configuration = self.ledger.configuration(set);
        let is_missing = move |server: &ServerId| {
            configuration.is_some_and(|it| it.members().all(|member| member.server != *server))
        };
        let target = self.ledger.target(set).iter().copied();
        target.filter(is_missing).filter_map(move |server| self.available(server))
    }

    /// Whether `server` is neither a member of `set` nor in its target. False for a lost key set.
    pub(crate) fn is_outsider(&self, set: KeySet, server: ServerId) -> bool {
        let configuration = self.ledger.configuration(set);
        !self.ledger.target(set).contains(&server)
            && configuration.is_some_and(|it| it.members().all(|it| it.server != server))
    }

    /// Whether a member of the key set is up, so that a new replica has a source.
    pub(crate) fn has_member_up(&self, row: &SetRow) -> bool {
        let mut members = row.configuration.iter().flat_map(|it| it.members());
        row.state != SetState::Lost && members.any(|member| self.is_up(member))
    }
}

/// A count for a reply or a status field, saturated at the field's maximum.
pub(crate) fn saturating_u16(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}
