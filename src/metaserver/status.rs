//! The replies to read-only requests: the view, the status, and the sections of the overview.
//!
//! Replies pass through the outbox like every other message, so they never show a change that is
//! not durable. Liveness, such as a suspected server or an unavailable key set, is derived here and
//! stored nowhere.

use std::collections::BTreeMap;

use tandem_protocol::message::{
    ClusterAnswer, ClusterDetails, ClusterRequest, Overview, ProcessLocation, ReplicaActivity,
    ReplicaHeartbeat, ReplicaShortage, ServerDetails, ShortageAction,
};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::status::{ServerState, ServerStatus, SetStatus, Status};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, Incarnation, KeySet, ServerId};
use tandem_protocol::view::SetState;

use crate::context::{ClusterStateRef, saturating_u16};
use crate::placement::Placement;
use crate::repair::Repair;
use crate::settings::SettingsSync;
use crate::wall_clocks::WallClocks;

/// Read-only access to everything that a status reply shows.
pub(crate) struct StatusReporter<'a> {
    pub(crate) state: ClusterStateRef<'a>,
    pub(crate) placement: &'a Placement,
    pub(crate) repair: &'a Repair,
    pub(crate) settings: &'a SettingsSync,
    pub(crate) wall_clocks: &'a WallClocks,
    /// The metaserver cannot persist changes. `state` may then have only the durable rows.
    pub(crate) is_disk_full: bool,
}

impl StatusReporter<'_> {
    /// The reply to `request`, if it is a query that every client may send.
    pub(crate) fn answer(&self, request: &ClusterRequest) -> Option<ClusterAnswer> {
        let state = self.state;
        Some(match request {
            ClusterRequest::View => ClusterAnswer::View(state.ledger.view()),
            ClusterRequest::Ping => ClusterAnswer::Noted,
            ClusterRequest::Status => ClusterAnswer::Status(Box::new(self.status())),
            ClusterRequest::Overview => ClusterAnswer::Overview(Box::new(self.overview())),
            ClusterRequest::Space => ClusterAnswer::Space(self.placement.usage().spaces()),
            ClusterRequest::Losses => ClusterAnswer::Losses(self.repair.losses(state)),
            ClusterRequest::Shortages => ClusterAnswer::Shortages(self.shortages()),
            ClusterRequest::Patience => ClusterAnswer::Patience(state.detector.timeouts(state.now)),
            _ => return None,
        })
    }

    /// The sections that the state machine knows. The process that drives it adds the others.
    pub(crate) fn overview(&self) -> Overview {
        let StatusReporter { state, placement, repair, settings, wall_clocks, .. } = *self;
        let status = self.status();
        let replicas = state.ledger.cluster().replicas;
        let min_write_copies = crate::replication::write_floor(state.options, state.ledger);
        let cluster = ClusterDetails {
            replicas,
            is_everywhere: crate::replication::is_everywhere(state.options, state.ledger),
            is_state_lost: state.is_state_lost(),
            min_write_copies,
            ..ClusterDetails::default()
        };
        let ids = || status.servers.iter().map(|server| server.id);
        let location = |id| placement.locations().get(&id);
        Overview {
            server_details: ids().map(|id| server_details(state, id, location(id))).collect(),
            server_hosts: ids().filter_map(|id| Some((id, location(id)?.host.clone()?))).collect(),
            cluster_details: Some(cluster),
            paused_sets: state.ledger.key_sets().filter(|&set| self.is_paused(set)).collect(),
            obstacles: self.obstacles(),
            status,
            losses: repair.losses(state),
            lost_writes: repair.lost_writes(),
            shortages: self.shortages(),
            spaces: placement.usage().spaces(),
            sizes: placement.usage().known_sizes(state.ledger),
            failure_timeouts: state.detector.timeouts(state.now),
            elastic: placement.elastic_report(state),
            causes: Some(crate::repair::causes_report(state)),
            settings: settings.confirmed_status(state),
            format: crate::format::status(state.ledger),
            clock_skews: wall_clocks.skews(state),
            ..Overview::default()
        }
    }

    fn status(&self) -> Status {
        let ClusterStateRef { ledger, registry, .. } = self.state;
        let servers = registry.servers_in_use(ledger).into_iter();
        Status {
            cluster: ledger.cluster().cluster,
            version: ledger.cluster().version,
            servers: servers.map(|id| server_status(self.state, id)).collect(),
            sets: ledger.key_sets().map(|set| self.set_status(set)).collect(),
            recoveries: crate::repair::failures(ledger).cloned().collect(),
        }
    }

    fn set_status(&self, set: KeySet) -> SetStatus {
        let state = self.state;
        let row = state.ledger.set(set).filter(|row| row.configuration.is_some());
        let open = self.is_open(set);
        let is_served = open || state.is_serving(set) || self.is_paused(set);
        SetStatus {
            set,
            configuration: row.and_then(|row| row.configuration.clone()),
            state: match row.map_or(SetState::Unborn, |row| row.state) {
                SetState::Available if !is_served => SetState::Unavailable,
                stored => stored,
            },
            redundant: state.is_fully_replicated(set),
            open,
        }
    }

    /// Whether `set` accepts requests, according to its primary or to its secondaries (rule 81).
    pub(crate) fn is_open(&self, set: KeySet) -> bool {
        self.state.is_open(set) || self.repair.is_open_unseen(self.state, set)
    }

    /// Whether `set` is not open, but only delays its requests: it was open a moment ago, and no
    /// member has failed. Every change of epoch looks like this, and so does a restart of the
    /// metaserver, until the primary's next heartbeat (rule 52).
    fn is_paused(&self, set: KeySet) -> bool {
        let state = self.state;
        let is_intact = |it: &Configuration| {
            it.members().all(|member| state.is_up(member))
                || self.repair.is_primary_vouched_for(state, set)
        };
        let is_recent = |at| state.now.since(at) < state.options.timing.stuck();
        !self.is_open(set)
            && state.ledger.configuration(set).is_some_and(is_intact)
            && state.detector.last_open(set).is_some_and(is_recent)
    }

    /// The target replicas that are missing or down, and the substitutes of stopping servers,
    /// grouped by server and by the next action.
    fn shortages(&self) -> Vec<ReplicaShortage> {
        let mut found: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let is_served =
            |row: &&SetRow| matches!(row.state, SetState::Available | SetState::Unavailable);
        for row in self.state.ledger.sets().filter(is_served) {
            for &server in &row.target {
                let mut members = row.configuration.iter().flat_map(|it| it.members());
                if !members.any(|it| it.server == server && self.state.is_up(it)) {
                    found.entry((server, self.next_action(row, server))).or_default().push(row.set);
                }
            }
            let substitute = self.repair.running_substitute(self.state, row.set);
            let is_receiving = |&server: &ServerId| {
                self.state.is_outsider(row.set, server) && self.state.available(server).is_some()
            };
            if let Some(server) = substitute.filter(is_receiving) {
                found.entry((server, ShortageAction::Copied)).or_default().push(row.set);
            }
        }
        found
            .into_iter()
            .map(|((server, next), sets)| ReplicaShortage { server, sets, next })
            .collect()
    }

    fn next_action(&self, row: &SetRow, server: ServerId) -> ShortageAction {
        let state = self.state;
        if !state.has_member_up(row) {
            ShortageAction::Waited
        } else if state.available(server).is_some() {
            ShortageAction::Copied
        } else if !state.in_grace_period() && !self.has_receivers(row) {
            ShortageAction::NoRoom
        } else if !self.placement.vacates(state, row.set, server) {
            let within =
                Span(state.options.replace_after.0.saturating_sub(state.downtime(server).0));
            let within = state.stop_timeout(row.set, server).map_or(within, |it| it.min(within));
            ShortageAction::Replaced { within }
        } else if state.in_grace_period() {
            // Placement has not looked for other servers yet.
            ShortageAction::Replaced { within: state.detector.grace_ends().since(state.now) }
        } else {
            ShortageAction::NoRoom
        }
    }

    /// Whether each target replica that is down has its own receiver: a running server with space
    /// that has no replica of the key set yet.
    fn has_receivers(&self, row: &SetRow) -> bool {
        let state = self.state;
        let receivers = state.registry.listed().filter(|&server| {
            !row.target.contains(&server)
                && state.is_eligible(server)
                && state.available(server).is_some()
                && self.placement.usage().level(server) < SpaceLevel::High
        });
        let missing = row.target.iter().filter(|&&server| state.available(server).is_none());
        receivers.count() >= missing.count()
    }
}

fn server_status(state: ClusterStateRef, id: ServerId) -> ServerStatus {
    let mut status = ServerStatus {
        id,
        incarnation: Incarnation::UNREGISTERED,
        state: ServerState::Expected,
        primary_of: 0,
        secondary_of: 0,
        learner_of: 0,
        process: 0,
    };
    let Some(row) = state.ledger.server(id) else { return status };
    let member = row.entry.member();
    status.incarnation = member.incarnation;
    status.process = row.process;
    status.state = if row.dead {
        ServerState::Dead
    } else if state.is_suspected(member) {
        ServerState::Suspected
    } else if row.leaving || !state.is_eligible(id) {
        ServerState::Leaving
    } else {
        ServerState::Up
    };
    for configuration in state.ledger.sets().filter_map(|row| row.configuration.as_ref()) {
        status.primary_of += u16::from(configuration.primary == member);
        status.secondary_of += u16::from(configuration.secondaries.contains(&member));
    }
    // A server stops reporting a copy that it has deleted.
    let is_learner = |it: &ReplicaHeartbeat| {
        matches!(it.activity, ReplicaActivity::Learner { .. })
            && state.report(member, it.set).is_some()
    };
    status.learner_of = saturating_u16(state.detector.last_reports(id).filter(is_learner).count());
    status
}

fn server_details(
    state: ClusterStateRef,
    id: ServerId,
    reported: Option<&ProcessLocation>,
) -> ServerDetails {
    let listed = state.ledger.current_settings().and_then(|it| it.settings.servers.get(&id));
    ServerDetails {
        id,
        workers: state.ledger.server(id).map(|row| row.entry.workers.clone()).unwrap_or_default(),
        zone: listed.cloned().flatten().or_else(|| reported?.zone.clone()),
        downtime: state.downtime(id),
        is_port_closed: state.detector.is_port_closed(id),
        activity: None,
    }
}
