//! Performs the metaserver's effects: persists, sends, replies, spawns.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc as queue;

use super::SharedView;
use super::clients::Reply;
use super::journal::Batch;
use super::quotas::Quotas;
use super::sizes::Sizes;
use crate::clock;
use crate::driver::Shell;
use crate::net::{CloseReason, Connection, Lane, LiveCredentials};
use crate::protocol::effect::{MetaEffect, MetaInput, MetaNote, Ticket};
use crate::protocol::message::{
    Access, Delay, FEATURE_ACCESS, FEATURE_KEYS, FEATURE_SETTINGS, KeyRules, RegistrationRefusal,
    StopPhase, ToServer,
};
use crate::protocol::meta::MetaServer;
use crate::protocol::settings::VersionedSettings;
use crate::protocol::types::{LinkId, ServerId, WorkerId};
use crate::wire;

/// What the metaserver's effects need.
pub struct MetaShell {
    pub view: SharedView,
    pub batches: queue::UnboundedSender<Batch>,
    pub spawns: queue::UnboundedSender<ServerId>,
    /// Receives the servers that may still run, once, when the whole cluster was stopped.
    pub ends: queue::UnboundedSender<Vec<ServerId>>,
    /// Servers' control links.
    pub servers: BTreeMap<LinkId, Connection>,
    pub sizes: Sizes,
    credentials: LiveCredentials,
    /// `[access]` of the cluster settings, for quotas and for older servers.
    access: Access,
    pub quotas: Quotas,
    /// `[[keys]]` of the cluster settings, for older servers.
    key_rules: KeyRules,
    /// Where the answers to clients go, by ticket.
    pub waiting: BTreeMap<Ticket, Reply>,
    /// Counts how often a server fell silent.
    silences: Arc<AtomicU64>,
    links_last: u64,
}

impl MetaShell {
    pub fn new(
        view: SharedView,
        batches: queue::UnboundedSender<Batch>,
        spawns: queue::UnboundedSender<ServerId>,
        ends: queue::UnboundedSender<Vec<ServerId>>,
        silences: Arc<AtomicU64>,
        credentials: LiveCredentials,
    ) -> MetaShell {
        MetaShell {
            view,
            batches,
            spawns,
            ends,
            servers: BTreeMap::new(),
            sizes: Sizes::default(),
            quotas: Quotas::new(clock::now()),
            credentials,
            access: Access::default(),
            key_rules: KeyRules::default(),
            waiting: BTreeMap::new(),
            silences,
            links_last: 0,
        }
    }

    /// Puts the cluster settings into effect in this process, and on servers of older versions.
    pub fn enforce(&mut self, current: &VersionedSettings) {
        self.credentials.set_revocations(&current.revocations);
        self.access = current.settings.access.clone();
        self.key_rules = current.settings.key_rules();
        self.quotas.judge(clock::now(), &self.access);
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
                tracing::warn!(%server, "runs an older version that does not enforce [access]");
            }
        }
        self.tell_quotas(link);
    }

    /// Tells a server which clients may store nothing more.
    fn tell_quotas(&self, link: LinkId) {
        let Some(hello) = self.servers.get(&link).map(Connection::hello) else { return };
        let listens = hello.from_worker == WorkerId(0) && hello.features & FEATURE_ACCESS != 0;
        if let Some(over) = self.quotas.over().filter(|_| listens) {
            self.send(link, &ToServer::OverQuota(over.clone()), false);
        }
    }

    /// Takes in what clients have stored at the worker of `link`.
    pub fn on_stored(&mut self, link: LinkId, stored: BTreeMap<String, u64>) {
        self.quotas.report(link, stored);
        if self.quotas.judge(clock::now(), &self.access) {
            self.servers.keys().for_each(|link| self.tell_quotas(*link));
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
        if !wire::is_for_server(connection.hello().features, message) {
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
            tracing::debug!(%link, "a message to a server was not sent: {error}");
        }
    }
}

impl Shell<MetaServer> for MetaShell {
    fn perform(&mut self, effect: MetaEffect, _: &mut VecDeque<MetaInput>) {
        match effect {
            // The journal's thread ends only after it reported why.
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
            // The spawner's task lives as long as this shell.
            MetaEffect::Spawn { server } => drop(self.spawns.send(server)),
            // The control thread waits for exactly this.
            MetaEffect::MayExit { left } => drop(self.ends.send(left)),
            MetaEffect::ViewChanged { view } => self.view.store(Arc::new(view)),
            MetaEffect::SettingsChanged { settings } => self.enforce(&settings),
            MetaEffect::Note { note } => {
                #[cfg(feature = "hooks")]
                super::hooks::exit_at(&note);
                if let MetaNote::Suspected { .. } = note {
                    self.silences.fetch_add(1, Ordering::Relaxed);
                }
                log_note(note);
            }
        }
    }
}

fn log_note(note: MetaNote) {
    match note {
        MetaNote::Registered { member } => tracing::info!(%member, "registered"),
        MetaNote::Suspected { member } => tracing::warn!(%member, "suspected: it fell silent"),
        MetaNote::Heard { member } => tracing::info!(%member, "heard again"),
        MetaNote::Dead { member } => tracing::warn!(%member, "proven dead"),
        MetaNote::Stopped { member } => tracing::info!(%member, "stopped gracefully"),
        MetaNote::Promoted { set, epoch, primary } => {
            tracing::info!(%set, %epoch, %primary, "promoted");
        }
        MetaNote::Removed { set, epoch, member } => {
            tracing::info!(%set, %epoch, %member, "removed");
        }
        MetaNote::LetGo { set, epoch, member } => {
            tracing::info!(%set, %epoch, %member, "let go: others hold the set");
        }
        MetaNote::Added { set, epoch, member } => tracing::info!(%set, %epoch, %member, "added"),
        MetaNote::HandedOver { set, epoch, to } => {
            tracing::info!(%set, %epoch, %to, "handed over");
        }
        MetaNote::Moving { set, from, to } => {
            tracing::info!(%set, %from, %to, "moves to a server that has less");
        }
        MetaNote::Replaced { server, sets } => {
            tracing::warn!(%server, sets, "gone: its key sets get copies on other servers");
        }
        MetaNote::Vacated { server, sets } => {
            tracing::info!(%server, sets, "draining: its replicas move to other servers");
        }
        MetaNote::Lost { set } => tracing::error!(
            %set,
            "LOST: all copies are gone; `tandem --role client status` names servers that hold an \
             old one, and what to do"
        ),
        MetaNote::Raised { set, loss_epoch } => {
            tracing::info!(%set, %loss_epoch, "revisions raised for a restore");
        }
        MetaNote::TakenBack { set, from, copy, committed } => tracing::warn!(
            %set, %from, op = copy.op.0, committed = committed.0,
            "taken back from an old copy: writes above this op are gone, where there were any"
        ),
        MetaNote::Gone { set, primary, gone } => tracing::error!(
            %set, %primary, after = gone.after.0, through = gone.through.0,
            "ACKNOWLEDGED WRITES ARE GONE: the copies that had them are no more, and a disk that \
             is left was older than it said; `status` says so until `admin accept-loss`"
        ),
        MetaNote::LostWrite { set, epoch, op } => {
            tracing::warn!(%set, %epoch, op = op.0, "an early write was lost in a failover");
        }
        MetaNote::Decided { decision } => tracing::info!("{decision}"),
        MetaNote::SettingsChanged { version, cause, changes } => {
            super::settings_file::log_change(version, cause, &changes);
        }
        MetaNote::SettingsRejected { error } => {
            tracing::warn!("cluster.toml is rejected, and the settings are unchanged: {error}");
        }
        MetaNote::SettingsFileIgnored { changes } => super::settings_file::log_ignored(&changes),
        MetaNote::Born { sets } => tracing::info!(sets, "key sets created"),
        MetaNote::RecoveryStarted { recovery, failed } => {
            tracing::warn!(%recovery, %failed, "recovery starts");
        }
        MetaNote::Failed { recovery, member } => {
            tracing::warn!(%recovery, failed = %member, "server failed");
        }
        MetaNote::PlannedStarted { recovery, server, cause } => {
            tracing::info!(%recovery, %server, cause = cause.name(), "planned work starts");
        }
        MetaNote::RecoveryStep { recovery, step } => {
            tracing::info!(%recovery, ?step, "recovery goes on");
        }
        MetaNote::StopEntered { phase: StopPhase::Quiescing } => {
            tracing::info!("the whole cluster is to stop: servers admit nothing more");
        }
        MetaNote::StopEntered { phase: StopPhase::Ending } => {
            tracing::info!("servers end, and keep what they hold");
        }
        MetaNote::StopEntered { phase: StopPhase::Over } => tracing::info!("servers have ended"),
        MetaNote::RecoveryDone { recovery } => tracing::info!(%recovery, "recovery done"),
        MetaNote::Unfit { server, reason: RegistrationRefusal::MetaserverEmpty } => {
            tracing::error!(
                %server,
                "this metaserver's state is empty, and a server of a cluster that exists asks for \
                 it: that one goes on alone. Stop this metaserver, and put its lost state back, or \
                 make it again with `tandem --role meta rebuild`"
            );
        }
        MetaNote::Unfit { server, reason } => tracing::warn!(
            %server,
            ?reason,
            "a server goes on without this metaserver until its state is brought up to date"
        ),
        MetaNote::NeverIssued { member } => tracing::error!(
            %member,
            "this metaserver's state is older than the cluster: a server was registered that it \
             does not know. It decides nothing until its state is brought up to date, for which \
             it asks all servers. If you have a newer state, start a metaserver with that"
        ),
        MetaNote::Delayed { server, delay: Delay::Alive { member } } => tracing::warn!(
            %server,
            "registers from another place while {member} may still run: it waits until that one \
             is silent"
        ),
        MetaNote::Delayed { server, delay: Delay::Needed { member } } => tracing::warn!(
            %server,
            "registers without the memory of {member}, and no server that answers has all that \
             this one had: it waits for a server with another copy. If there is none, start this \
             one with its newest state directory, or declare that lost with `admin fence`; what \
             this one still holds can then be taken back with `admin recover`"
        ),
        MetaNote::WentBack { member } => tracing::error!(
            %member,
            "runs on a disk that was put back in time: it has to start again"
        ),
        MetaNote::Outdated { member, set, epoch } => tracing::error!(
            %member, %set, %epoch,
            "this metaserver's state is older than the cluster: a server reports a configuration \
             that it never made. It decides nothing until its state is brought up to date, for \
             which it asks all servers. If you have a newer state, start a metaserver with that"
        ),
        MetaNote::StaysOutdated { gaps } => {
            for gap in gaps {
                tracing::error!("this metaserver's state stays older than the cluster: {gap}");
            }
        }
        MetaNote::CaughtUp { servers } => tracing::warn!(
            servers = servers.len(),
            "this metaserver's state was brought up to date from what all servers said"
        ),
        MetaNote::Misbehaved { link, reason } => {
            tracing::error!(%link, reason, "a server broke the protocol; its link is closed");
        }
    }
}
