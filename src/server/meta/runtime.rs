//! Performs the metaserver's effects: persisting records, sending messages and replies, and
//! spawning servers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tandem_metaserver::MetaServer;
use tandem_metaserver::effect::{MetaEffect, MetaInput, MetaNote};
use tandem_net::{CloseReason, Connection, Lane, LiveCredentials};
use tandem_os::clock;
use tandem_protocol::message::{
    Access, Delay, FEATURE_ACCESS, FEATURE_KEYS, FEATURE_SETTINGS, KeyRules, RegistrationRefusal,
    StopPhase, ToServer,
};
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{Epoch, LinkId, ServerId, WorkerId};
use tandem_protocol::wire;
use tokio::sync::mpsc as queue;
use tracing::Level;

use super::SharedView;
use super::clients::ReplySender;
use crate::driver::Runtime;
use crate::meta::settings::quotas::QuotaTracker;
use crate::meta::settings::size_limits::SizeLimitNegotiator;
use crate::meta::state::writer::RecordBatch;
use crate::summary;

/// The connections, channels and settings that the metaserver's effects act on.
pub struct MetaRuntime {
    pub view: SharedView,
    pub batches: queue::UnboundedSender<RecordBatch>,
    pub spawns: queue::UnboundedSender<ServerId>,
    /// At the end of a cluster shutdown, receives the servers that may still be running.
    pub ends: queue::UnboundedSender<Vec<ServerId>>,
    /// Servers' control links.
    pub servers: BTreeMap<LinkId, Connection>,
    pub size_limits: SizeLimitNegotiator,
    credentials: LiveCredentials,
    /// `[access]` of the cluster settings, for quotas and for older servers.
    access: Access,
    pub quotas: QuotaTracker,
    /// `[[keys]]` of the cluster settings, for older servers.
    key_rules: KeyRules,
    /// The reply channels of pending client requests, by ticket.
    pub waiting: BTreeMap<Ticket, ReplySender>,
    /// Counts server heartbeat timeouts.
    heartbeat_timeouts: Arc<AtomicU64>,
    links_last: u64,
}

impl MetaRuntime {
    pub fn new(
        view: SharedView,
        batches: queue::UnboundedSender<RecordBatch>,
        spawns: queue::UnboundedSender<ServerId>,
        ends: queue::UnboundedSender<Vec<ServerId>>,
        heartbeat_timeouts: Arc<AtomicU64>,
        credentials: LiveCredentials,
    ) -> MetaRuntime {
        MetaRuntime {
            view,
            batches,
            spawns,
            ends,
            servers: BTreeMap::new(),
            size_limits: SizeLimitNegotiator::default(),
            quotas: QuotaTracker::new(clock::now()),
            credentials,
            access: Access::default(),
            key_rules: KeyRules::default(),
            waiting: BTreeMap::new(),
            heartbeat_timeouts,
            links_last: 0,
        }
    }

    /// Puts the cluster settings into effect in this process, and on servers of older versions.
    pub fn enforce(&mut self, current: &VersionedSettings) {
        self.credentials.set_revocations(&current.revocations);
        self.access = current.settings.access.clone();
        self.key_rules = current.settings.key_rules();
        self.quotas.evaluate(clock::now(), &self.access);
        self.servers.keys().for_each(|link| self.send_rules(*link));
    }

    /// Sends the quota state, and the parts of the settings that an older server knows. The state
    /// machine sends the settings to current servers.
    pub fn send_rules(&self, link: LinkId) {
        let Some(hello) = self.servers.get(&link).map(Connection::hello) else { return };
        let has = |feature: u64| hello.features & feature != 0;
        let is_first_worker = hello.from_worker == WorkerId(0);
        if !has(FEATURE_SETTINGS) {
            if has(FEATURE_KEYS) {
                self.send(link, &ToServer::Keys(self.key_rules.clone()), false);
            }
            if is_first_worker && has(FEATURE_ACCESS) {
                self.send(link, &ToServer::Access(self.access.clone()), false);
            } else if let Some(server) = hello.from.filter(|_| is_first_worker)
                && self.access.grants.is_some()
            {
                tracing::warn!(%server, "server runs an older version that does not enforce \
                    [access]");
            }
        }
        self.send_quotas(link);
    }

    /// Sends a server the list of clients that are over quota.
    fn send_quotas(&self, link: LinkId) {
        let Some(hello) = self.servers.get(&link).map(Connection::hello) else { return };
        let listens = hello.from_worker == WorkerId(0) && hello.features & FEATURE_ACCESS != 0;
        if let Some(over) = self.quotas.over().filter(|_| listens) {
            self.send(link, &ToServer::OverQuota(over.clone()), false);
        }
    }

    /// Handles a worker's report of the bytes that each client has stored.
    pub fn on_stored(&mut self, link: LinkId, stored: BTreeMap<String, u64>) {
        self.quotas.report(link, stored);
        if self.quotas.evaluate(clock::now(), &self.access) {
            self.servers.keys().for_each(|link| self.send_quotas(*link));
        }
    }

    /// A connected server that lacks `feature`, if there is one.
    pub fn server_without(&self, feature: u64) -> Option<ServerId> {
        let hellos = self.servers.values().map(Connection::hello);
        hellos.filter(|it| it.features & feature == 0).find_map(|it| Some(it.from?.server))
    }

    /// A new link id. A process never uses one twice.
    pub fn next_link(&mut self) -> LinkId {
        self.links_last += 1;
        LinkId(self.links_last)
    }

    pub fn send(&self, link: LinkId, message: &ToServer, datagram: bool) {
        let Some(connection) = self.servers.get(&link) else { return };
        if !wire::compat::is_for_server(connection.hello().features, message) {
            return;
        }
        let sent = if datagram {
            connection
                .send_datagram(|buffer, limits| wire::encode_to_server(buffer, limits, message))
        } else {
            connection.send(Lane::Control, |buffer, limits| {
                wire::encode_to_server(buffer, limits, message)
            })
        };
        if let Err(error) = sent {
            tracing::debug!(%link, "cannot send a message to a server: {error}");
        }
    }
}

impl Runtime<MetaServer> for MetaRuntime {
    fn perform(&mut self, effect: MetaEffect, _: &mut VecDeque<MetaInput>) {
        match effect {
            // The journal thread exits only after reporting its error.
            MetaEffect::Persist { number, records } => drop(self.batches.send((number, records))),
            MetaEffect::Send { link, message } => self.send(link, &message, false),
            MetaEffect::SendDatagram { link, message } => self.send(link, &message, true),
            MetaEffect::CloseLink { link, reason } => {
                if let Some(connection) = self.servers.get(&link) {
                    connection.close(CloseReason::Misbehaved(reason));
                }
            }
            MetaEffect::Reply { ticket, answer } => {
                if let Some(reply) = self.waiting.remove(&ticket) {
                    // The client may be gone.
                    let _ = reply.send(answer);
                }
            }
            // The supervisor's task lives as long as this runtime.
            MetaEffect::Spawn { server } => drop(self.spawns.send(server)),
            // The control thread is waiting for this message.
            MetaEffect::MayExit { left } => drop(self.ends.send(left)),
            MetaEffect::ViewChanged { view } => self.view.store(Arc::new(view)),
            MetaEffect::SettingsChanged { settings } => self.enforce(&settings),
            MetaEffect::Note { note } => {
                #[cfg(feature = "hooks")]
                super::hooks::exit_at(&note);
                if let MetaNote::Suspected { .. } = note {
                    self.heartbeat_timeouts.fetch_add(1, Ordering::Relaxed);
                }
                log_note(note);
            }
        }
    }
}

fn log_note(note: MetaNote) {
    let changed = |set, epoch: Epoch, message| {
        summary::record(Level::INFO, set, message, format_args!(" epoch={epoch}"));
    };
    // The changes of a recovery step are logged before the line that ends the step.
    if matches!(
        note,
        MetaNote::RecoveryStep { .. }
            | MetaNote::RecoveryDone { .. }
            | MetaNote::StopEntered { .. }
    ) {
        summary::flush();
    }
    match note {
        MetaNote::Registered { member } => tracing::info!(%member, "server registered"),
        MetaNote::Suspected { member } => {
            tracing::warn!(%member, "server suspected: heartbeats timed out")
        }
        MetaNote::Heard { member } => tracing::info!(%member, "server heartbeats resumed"),
        MetaNote::Dead { member } => tracing::warn!(%member, "server confirmed dead"),
        MetaNote::Stopped { member } => tracing::info!(%member, "server stopped gracefully"),
        MetaNote::Promoted { set, epoch, primary } => {
            changed(set, epoch, format!("promoted {primary} to primary"));
        }
        MetaNote::Removed { set, epoch, member } => {
            changed(set, epoch, format!("removed the replicas on {member}"));
        }
        MetaNote::LetGo { set, epoch, member } => {
            changed(set, epoch, format!("released the surplus replicas on {member}"));
        }
        MetaNote::Added { set, epoch, member } => {
            changed(set, epoch, format!("added replicas on {member}"));
        }
        MetaNote::HandedOver { set, epoch, to } => {
            changed(set, epoch, format!("handed over the primary role to {to}"));
        }
        MetaNote::Moving { set, from, to } => {
            let message = format!("rebalancing: moving replicas from {from} to {to}");
            summary::record(Level::INFO, set, message, format_args!(""));
        }
        MetaNote::Replaced { server, sets } => {
            tracing::warn!(%server, sets, "server is down: re-replicating its key sets on other \
                servers");
        }
        MetaNote::Vacated { server, sets } => {
            tracing::info!(%server, sets, "draining server: moving its replicas to other servers");
        }
        MetaNote::Lost { set } => {
            let message = "key sets LOST: no current replica is left; `tandem status` lists the \
                           stale replicas and the recovery steps";
            summary::record(Level::ERROR, set, message.to_owned(), format_args!(""));
        }
        MetaNote::Raised { set, loss_epoch } => {
            let message = "raised the revisions for a restore".to_owned();
            summary::record(Level::INFO, set, message, format_args!(" loss_epoch={loss_epoch}"));
        }
        // Data loss is not summarized: each line records which writes of its key set are affected.
        MetaNote::TakenBack { set, from, copy, committed } => tracing::warn!(
            %set, %from, op = copy.op.0, committed = committed.0,
            "key set recovered from a stale replica: any writes after this op are lost"
        ),
        MetaNote::Gone { set, primary, gone } => tracing::error!(
            %set, %primary, after = gone.after.0, through = gone.through.0,
            "ACKNOWLEDGED WRITES WERE LOST: the replicas that had them are gone, and a surviving \
             disk was older than it reported. `tandem status` reports the loss until you run \
             `tandem admin accept-loss`"
        ),
        MetaNote::LostWrite { set, epoch, op } => {
            tracing::warn!(%set, %epoch, op = op.0, "a write with primary-only acknowledgement was \
                lost in a failover");
        }
        MetaNote::Decided { decision } => tracing::info!("{decision}"),
        MetaNote::SettingsChanged { version, cause, changes } => {
            crate::meta::settings::file_watcher::log_change(version, cause, &changes);
        }
        MetaNote::SettingsRejected { error } => {
            tracing::warn!(
                "cluster.toml was rejected; the cluster settings are unchanged: {error}"
            );
        }
        MetaNote::SettingsFileIgnored { changes } => {
            crate::meta::settings::file_watcher::log_ignored(&changes)
        }
        MetaNote::Born { sets } => tracing::info!(sets, "key sets created"),
        MetaNote::RecoveryStarted { recovery, failed } => {
            tracing::warn!(%recovery, %failed, "recovery started");
        }
        MetaNote::Failed { recovery, member } => {
            tracing::warn!(%recovery, failed = %member, "server failed");
        }
        MetaNote::PlannedStarted { recovery, server, cause } => {
            tracing::info!(%recovery, %server, cause = cause.name(), "planned work started");
        }
        MetaNote::RecoveryStep { recovery, step } => {
            tracing::info!(%recovery, ?step, "recovery entered the next step");
        }
        MetaNote::StopEntered { phase: StopPhase::Quiescing } => {
            tracing::info!("stopping the cluster: servers no longer accept requests");
        }
        MetaNote::StopEntered { phase: StopPhase::Ending } => {
            tracing::info!("stopping the cluster: servers are flushing their data and exiting");
        }
        MetaNote::StopEntered { phase: StopPhase::Over } => {
            tracing::info!("stopping the cluster: servers have exited")
        }
        MetaNote::RecoveryDone { recovery } => tracing::info!(%recovery, "recovery completed"),
        MetaNote::Unfit { server, reason: RegistrationRefusal::MetaserverEmpty } => {
            tracing::error!(
                %server,
                "this metaserver's state is empty, but a server of an existing cluster tried to \
                 register; that server continues without a metaserver. Stop this metaserver, then \
                 restore its state or run `tandem --role meta rebuild`"
            );
        }
        MetaNote::Unfit { server, reason } => tracing::warn!(
            %server,
            ?reason,
            "server continues without this metaserver until the metaserver's state is up to date"
        ),
        MetaNote::NeverIssued { member } => tracing::error!(
            %member,
            "this metaserver's state is stale: it has no record of this server's registration. The \
             metaserver makes no decisions until it has caught up from all servers. If you have \
             newer state, start a metaserver with that state"
        ),
        MetaNote::Delayed { server, delay: Delay::Alive { member } } => tracing::warn!(
            %server,
            "registration delayed: the server connected from another location while {member} may \
             still be running; waiting for the heartbeats of {member} to stop"
        ),
        MetaNote::Delayed { server, delay: Delay::Needed { member } } => tracing::warn!(
            %server,
            "registration delayed: the server lacks the data of {member}, and no reachable server \
             has all of that data; waiting for a server with another replica. If there is none, \
             start the server with its most recent state directory, or, as a last resort that can \
             lose writes, run `tandem admin fence {member}`, then `tandem admin recover`"
        ),
        MetaNote::WentBack { member } => tracing::error!(
            %member,
            "the server's disk was rolled back to an earlier state: the server must restart"
        ),
        MetaNote::Outdated { member, set, epoch } => tracing::error!(
            %member, %set, %epoch,
            "this metaserver's state is stale: a server reports a configuration that the \
             metaserver has no record of. The metaserver makes no decisions until it has caught up \
             from all servers. If you have newer state, start a metaserver with that state"
        ),
        MetaNote::StaysOutdated { gaps } => {
            for gap in gaps {
                tracing::error!("this metaserver's state is stale and cannot catch up yet: {gap}");
            }
        }
        MetaNote::CaughtUp { servers } => tracing::warn!(
            servers = servers.len(),
            "this metaserver's state has caught up from the reports of all servers"
        ),
        MetaNote::Misbehaved { link, reason } => {
            tracing::error!(%link, reason, "protocol violation by a server; closing the \
                connection");
        }
    }
}
