//! Performs the metaserver's effects: persisting records, sending messages and replies, and
//! spawning servers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tandem_metaserver::MetaServer;
use tandem_metaserver::effect::{MetaEffect, MetaEvent, MetaInput};
use tandem_net::{CloseReason, LiveCredentials, QuicConnection, StreamLane};
use tandem_os::clock;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::message::{
    Access, ClusterAnswer, ClusterRefusal, FEATURE_FIELD_TTLS, FEATURE_SCRUB, NamespaceReport,
    ScrubRequest, ToServer,
};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::{NamespaceDirectory, VersionedSettings};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{ClusterId, LinkId, ServerId, WorkerId};
use tandem_protocol::wire;
use tokio::sync::mpsc as queue;

use super::SharedView;
use super::clients::ReplySender;
use super::event_log::log_note;
use super::namespaces::NamespaceTracker;
use crate::console::events::EventLog;
use crate::driver::EffectRuntime;
use crate::meta::servers::older::OlderServerFilter;
use crate::meta::settings::quotas::QuotaTracker;
use crate::meta::settings::size_limits::SizeLimitNegotiator;
use crate::meta::sidecars::SidecarRegistry;
use crate::meta::state::writer::MetaRecordBatch;

/// The connections, channels and settings that the metaserver's effects act on.
pub struct MetaRuntime {
    pub view: SharedView,
    pub batches: queue::UnboundedSender<MetaRecordBatch>,
    pub spawns: queue::UnboundedSender<ServerId>,
    /// At the end of a cluster shutdown, receives the servers that may still be running.
    pub ends: queue::UnboundedSender<Vec<ServerId>>,
    /// Servers' control links.
    pub servers: BTreeMap<LinkId, QuicConnection>,
    pub older_servers: OlderServerFilter,
    pub size_limits: SizeLimitNegotiator,
    credentials: LiveCredentials,
    /// `[access]` of the cluster settings, for quotas.
    access: Access,
    pub quotas: QuotaTracker,
    pub sidecars: SidecarRegistry,
    pub namespaces: NamespaceTracker,
    /// The replication factor, for the probes of servers.
    pub replicas: u16,
    /// The committed version of the voters, if the rows are in the majority store.
    pub voters: Option<VotersVersion>,
    /// The state machine's cluster, as of the last handshake.
    pub cluster: ClusterId,
    /// The reply channels of pending client requests, by request handle.
    pub waiting: BTreeMap<RequestHandle, ReplySender>,
    /// Counts server heartbeat timeouts.
    heartbeat_timeouts: Arc<AtomicU64>,
    event_log: EventLog,
    links_last: u64,
}

impl MetaRuntime {
    pub fn new(
        view: SharedView,
        batches: queue::UnboundedSender<MetaRecordBatch>,
        spawns: queue::UnboundedSender<ServerId>,
        ends: queue::UnboundedSender<Vec<ServerId>>,
        heartbeat_timeouts: Arc<AtomicU64>,
        event_log: EventLog,
        credentials: LiveCredentials,
    ) -> MetaRuntime {
        MetaRuntime {
            view,
            batches,
            spawns,
            ends,
            servers: BTreeMap::new(),
            older_servers: OlderServerFilter::default(),
            size_limits: SizeLimitNegotiator::default(),
            quotas: QuotaTracker::new(clock::now()),
            sidecars: SidecarRegistry::default(),
            namespaces: NamespaceTracker::default(),
            credentials,
            access: Access::default(),
            replicas: 0,
            voters: None,
            cluster: ClusterId::default(),
            waiting: BTreeMap::new(),
            heartbeat_timeouts,
            event_log,
            links_last: 0,
        }
    }

    /// Puts the cluster settings into effect in this process.
    pub fn enforce(&mut self, current: &VersionedSettings) {
        self.credentials.set_revocations(&current.revocations);
        let directory = Arc::new(NamespaceDirectory::new(current));
        self.sidecars.on_settings(current, directory.clone());
        self.namespaces.on_settings(clock::now(), directory);
        self.older_servers.had_field_ttls = current.namespaces.had_field_ttls;
        if current.namespaces.exclude_0_2_0() || current.settings.caches.have_policies() {
            self.older_servers.require_namespaces();
        }
        self.older_servers.retain_servers(|server| current.settings.servers.contains_key(server));
        self.access = current.settings.access.clone();
        self.quotas.evaluate(clock::now(), &self.access);
        self.servers.keys().for_each(|link| self.send_rules(*link));
    }

    /// Registers the connection of a server's worker.
    pub fn add_server(&mut self, server: ServerId, connection: QuicConnection) -> LinkId {
        let link = self.next_link();
        let has_changed = self.older_servers.on_connected(server, connection.hello().features);
        self.servers.insert(link, connection);
        let informed = self.servers.keys().filter(|other| has_changed || **other == link);
        informed.for_each(|link| self.send_rules(*link));
        link
    }

    /// Sends the servers' features, the replication factor, the version of the voters, and the
    /// quota state.
    pub fn send_rules(&self, link: LinkId) {
        let Some(hello) = self.servers.get(&link).map(QuicConnection::hello) else { return };
        if hello.features & FEATURE_FIELD_TTLS != 0 {
            self.send(link, &ToServer::CommonFeatures(self.older_servers.common_features()), false);
        }
        if hello.from_worker == WorkerId(0) {
            self.send(link, &ToServer::Replicas(self.replicas), false);
            // A metaserver that has lost its state must not fence the one that has it.
            let is_own = [ClusterId::default(), self.cluster].contains(&hello.cluster);
            if let Some(version) = self.voters.filter(|_| is_own) {
                self.send(link, &ToServer::Voters(version), false);
            }
        }
        self.send_quotas(link);
    }

    pub fn announce_voters(&mut self, version: Option<VotersVersion>) {
        self.voters = version;
        self.servers.keys().for_each(|link| self.send_rules(*link));
    }

    /// Sends the servers a new replication factor, if `records` contain one.
    fn announce_replicas(&mut self, records: &[MetaRecord]) {
        let replicas = records.iter().rev().find_map(|record| match record {
            MetaRecord::Cluster(row) => Some(row.replicas),
            _ => None,
        });
        if let Some(replicas) = replicas.filter(|&it| it != self.replicas) {
            self.replicas = replicas;
            self.servers.keys().for_each(|link| self.send_rules(*link));
        }
    }

    /// Sends a server the clients that are over quota, and the namespaces that are full.
    fn send_quotas(&self, link: LinkId) {
        let Some(hello) = self.servers.get(&link).map(QuicConnection::hello) else { return };
        let listens = hello.from_worker == WorkerId(0);
        if let Some(over) = self.quotas.over().filter(|_| listens) {
            self.send(link, &ToServer::OverQuota(over.clone()), false);
        }
        if let Some(full) = self.namespaces.full().filter(|_| listens) {
            self.send(link, &ToServer::FullNamespaces(full), false);
        }
    }

    pub fn on_namespace_sizes(&self, link: LinkId, sizes: NamespaceReport) {
        if self.namespaces.on_report(clock::now(), link, sizes) {
            self.servers.keys().for_each(|link| self.send_quotas(*link));
        }
        let excess = self.namespaces.take_excess(link);
        if !excess.is_empty() {
            self.send(link, &ToServer::NamespaceExcess(excess), false);
        }
    }

    /// A connected server that lacks `feature`.
    pub fn server_without(&self, feature: u64) -> Option<ServerId> {
        let hellos = self.servers.values().map(QuicConnection::hello);
        hellos.filter(|it| it.features & feature == 0).find_map(|it| Some(it.from?.server))
    }

    /// Handles a worker's report of the bytes that each client has stored.
    pub fn on_stored(&mut self, link: LinkId, stored: BTreeMap<String, u64>) {
        self.quotas.report(link, stored);
        // After a failover from a silent server, its successors report the same keys.
        let view = self.view.load();
        let configurations = || view.sets.iter().filter_map(|set| set.configuration.as_ref());
        self.quotas.retain_reports(clock::now(), |link| {
            let member = self.servers.get(&link).and_then(|connection| connection.hello().from);
            configurations().any(|it| Some(it.primary.server) == member.map(|it| it.server))
        });
        if self.quotas.evaluate(clock::now(), &self.access) {
            self.servers.keys().for_each(|link| self.send_quotas(*link));
        }
    }

    /// Sends an administrator's request to every connected worker.
    pub fn forward_scrub(&self, request: ScrubRequest) -> ClusterAnswer {
        // Servers of version 0.2.0 cannot decode the request.
        if let Some(server) = self.server_without(FEATURE_SCRUB) {
            return ClusterAnswer::Refused(ClusterRefusal::OlderServer(server));
        }
        self.servers.keys().for_each(|link| self.send(*link, &ToServer::Scrub(request), false));
        ClusterAnswer::Noted
    }

    /// A new link id. A process never uses one twice.
    pub fn next_link(&mut self) -> LinkId {
        self.links_last += 1;
        LinkId(self.links_last)
    }

    pub fn send(&self, link: LinkId, message: &ToServer, datagram: bool) {
        let Some(connection) = self.servers.get(&link) else { return };
        let sent = if datagram {
            connection
                .send_datagram(|buffer, limits| wire::encode_to_server(buffer, limits, message))
        } else {
            connection.send(StreamLane::Control, |buffer, limits| {
                wire::encode_to_server(buffer, limits, message)
            })
        };
        if let Err(error) = sent {
            tracing::debug!(%link, "cannot send a message to a server: {error}");
        }
    }
}

impl EffectRuntime<MetaServer> for MetaRuntime {
    fn perform(&mut self, effect: MetaEffect, _: &mut VecDeque<MetaInput>) {
        match effect {
            MetaEffect::Persist { number, records } => {
                self.announce_replicas(&records);
                // The journal thread exits only after reporting its error.
                drop(self.batches.send((number, records)));
            }
            MetaEffect::Send { link, message } => self.send(link, &message, false),
            MetaEffect::SendDatagram { link, message } => self.send(link, &message, true),
            MetaEffect::CloseLink { link, reason } => {
                if let Some(connection) = self.servers.get(&link) {
                    connection.close(CloseReason::ProtocolViolation(reason));
                }
            }
            MetaEffect::Reply { handle, answer } => {
                if let Some(reply) = self.waiting.remove(&handle) {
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
            MetaEffect::Log { note } => {
                #[cfg(feature = "hooks")]
                super::hooks::exit_at(&note);
                if let MetaEvent::Suspected { .. } = note {
                    self.heartbeat_timeouts.fetch_add(1, Ordering::Relaxed);
                }
                self.event_log.record(&note, clock::wall_clock().unix_timestamp());
                log_note(note);
            }
        }
    }
}
