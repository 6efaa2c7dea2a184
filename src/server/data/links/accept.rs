//! Accepts the links that clients and other servers dial, and handles their frames.

use std::net::SocketAddr;
use std::sync::Arc;

use tandem_net::{self as net, CloseReason, ConnectionHandler, FrameHandler, QuicConnection};
use tandem_os::clock;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::message::{
    AckLevel, ClusterAnswer, ClusterRefusal, ClusterRequest, ClusterRequestTarget,
    FEATURE_KEY_RULES, Fate, Hello, HelloAck, LinkPurpose, PeerMessage, Refusal, RepairMessage,
    Reply, Request, ToMeta,
};
use tandem_protocol::settings::ConnectionLogins;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{LinkId, Member};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal, Kind};
use tandem_replication::effect::WorkerInput;

use super::super::access::{Authorizer, SharedLogins};
use super::super::batch::InputBatch;
use super::super::client_usage::ClientSlot;
use super::super::metrics::WorkerMetrics;
use super::super::thread::WorkerDriver;
use crate::data::{codec, nonces};

/// Admits connections according to the view, and hands them to the driver.
pub struct LinkAcceptor {
    pub driver: WorkerDriver,
}

impl LinkAcceptor {
    fn on_peer(&self, connection: QuicConnection, peer: Member) {
        let driver = self.driver.clone();
        tokio::task::spawn_local(async move {
            let link = driver.with(|_, runtime| {
                // Only a peer's newest link is current. An older link is closed, so a peer that
                // still relies on it reconnects.
                if let Some(older) =
                    runtime.accepted_link(peer).and_then(|it| runtime.peers.get(&it))
                {
                    older.close(CloseReason::Done);
                }
                let link = runtime.next_link();
                runtime.peers.insert(link, connection.clone());
                link
            });
            driver.submit(WorkerInput::PeerAccepted { peer, link });
            let reader = PeerReader::new(driver.clone(), link);
            let reason = connection.run(reader).await;
            tracing::debug!(%peer, "inbound replication connection closed: {reason}");
            driver.with(|_, runtime| runtime.peers.remove(&link));
            driver.submit(WorkerInput::PeerDown { link });
        });
    }

    fn on_bulk(&self, connection: QuicConnection, peer: Member) {
        let reader = ResyncChunkReader { driver: Some(self.driver.clone()), peer: Some(peer) };
        tokio::task::spawn_local(async move {
            let reason = connection.run(reader).await;
            tracing::debug!(%peer, "inbound bulk connection closed: {reason}");
        });
    }

    fn on_client(&self, connection: QuicConnection) {
        let driver = self.driver.clone();
        tokio::task::spawn_local(async move {
            let (link, client, metrics, authorizer) = driver.with(|_, runtime| {
                let link = runtime.next_link();
                runtime.clients.insert(link, connection.clone());
                let is_admin = connection.identity().role == IdentityRole::Admin;
                let logins = SharedLogins::new(ConnectionLogins::new(is_admin).into());
                runtime.logins.insert(link, logins.clone());
                let authorizer = runtime.context().access.authorizer(connection.identity(), logins);
                let client = runtime.observer.on_connect(link, connection.identity());
                (link, client, runtime.metrics.clone(), authorizer)
            });
            let party = connection.identity().to_string();
            let reader = ClientReader {
                driver: driver.clone(),
                metrics,
                authorizer,
                link,
                connection: connection.clone(),
                client,
                batch: InputBatch::of_client(client),
            };
            let reason = connection.run(reader).await;
            tracing::debug!(party, "client connection closed: {reason}");
            driver.with(|_, runtime| {
                runtime.clients.remove(&link);
                runtime.logins.remove(&link);
                runtime.observer.on_disconnect(link);
                runtime.failover_waiters.forget_link(link);
            });
            driver.submit(WorkerInput::ClientDisconnected { link });
        });
    }
}

impl ConnectionHandler for LinkAcceptor {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        self.driver.with(|machine, runtime| {
            let local = AcceptingNode { cluster: runtime.view.cluster, member: runtime.member };
            let mut ack = local.admit(hello)?;
            if let Some(from) = hello.from
                && runtime.view.is_dead(from)
            {
                return Err(HelloRefusal::Superseded { member: from });
            }
            if hello.purpose == LinkPurpose::Client {
                ack.bases = machine.bases();
            } else {
                wire::check_version(hello.features)?;
            }
            Ok(ack)
        })
    }

    /// An unregistered server cannot serve any connection.
    fn is_ready(&self) -> bool {
        self.driver.with(|_, runtime| runtime.member.is_some())
    }

    /// A server dials from the address on which it listens.
    fn is_member(&self, remote: SocketAddr) -> bool {
        self.driver.with(|_, runtime| {
            runtime.view.servers.iter().any(|server| server.workers.contains(&remote))
        })
    }

    fn on_connection(&self, connection: QuicConnection) {
        match (connection.hello().purpose, connection.hello().from) {
            (LinkPurpose::Replication, Some(peer)) => self.on_peer(connection, peer),
            (LinkPurpose::Bulk, Some(peer)) => self.on_bulk(connection, peer),
            (LinkPurpose::Client, _) | (LinkPurpose::Calls, Some(_)) => self.on_client(connection),
            (LinkPurpose::Control | LinkPurpose::FencedControl(_) | LinkPurpose::Voters, _)
            | (LinkPurpose::Replication | LinkPurpose::Bulk | LinkPurpose::Calls, None) => {
                connection.close(CloseReason::ProtocolViolation("unsupported connection type"));
            }
        }
    }
}

/// Reads a replication link, dialled or accepted.
pub struct PeerReader {
    driver: WorkerDriver,
    link: LinkId,
    batch: InputBatch,
}

impl PeerReader {
    pub fn new(driver: WorkerDriver, link: LinkId) -> PeerReader {
        PeerReader { driver, link, batch: InputBatch::default() }
    }
}

impl FrameHandler for PeerReader {
    fn on_frame(&mut self, _: net::StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_peer(frame).map_err(CloseReason::Wire)?;
        let message = wire::compat::upgrade_peer(message);
        self.batch.push(WorkerInput::FromPeer { link: self.link, message });
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(net::StreamLane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.batch.dispatch(&self.driver);
    }

    fn is_behind(&self) -> bool {
        self.batch.is_behind()
    }
}

/// Reads resync chunks. On the sending side of a bulk connection, any message is an error.
pub struct ResyncChunkReader {
    driver: Option<WorkerDriver>,
    peer: Option<Member>,
}

impl ResyncChunkReader {
    pub fn sender() -> ResyncChunkReader {
        ResyncChunkReader { driver: None, peer: None }
    }
}

impl FrameHandler for ResyncChunkReader {
    fn on_frame(&mut self, _: net::StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_peer(frame).map_err(CloseReason::Wire)?;
        let message = wire::compat::upgrade_peer(message);
        let (Some(driver), Some(peer)) = (&self.driver, self.peer) else {
            return Err(CloseReason::ProtocolViolation(
                "unexpected message to the sender of a bulk connection",
            ));
        };
        let is_chunk = match &message {
            PeerMessage::CopyChunk { .. } | PeerMessage::CopyChanges { .. } => true,
            PeerMessage::Repair { message, .. } => {
                matches!(
                    **message,
                    RepairMessage::DamagedChunk { .. } | RepairMessage::DamagedKeys { .. }
                )
            }
            _ => false,
        };
        if !is_chunk {
            return Err(CloseReason::ProtocolViolation("unexpected message on a bulk connection"));
        }
        // Without its replication link the resync has ended, so the chunk is dropped.
        if let Some(link) = driver.with(|_, runtime| runtime.accepted_link(peer)) {
            driver.input(WorkerInput::FromPeer { link, message });
        }
        Ok(())
    }

    fn on_batch_end(&mut self) {
        if let Some(driver) = &self.driver {
            driver.settle();
        }
    }
}

/// Reads the requests of a client, or the calls of another server.
struct ClientReader {
    driver: WorkerDriver,
    metrics: Arc<WorkerMetrics>,
    authorizer: Authorizer,
    link: LinkId,
    connection: QuicConnection,
    client: ClientSlot,
    batch: InputBatch,
}

impl ClientReader {
    /// A server answers only requests for the view, about namespaces, and about the key sets that
    /// it leads. All others are for the metaserver.
    fn answer(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        let answer = match wire::decode_cluster_request(frame).map_err(CloseReason::Wire)? {
            ClusterRequest::AwaitFailover { after }
                if self.driver.with(|_, runtime| {
                    runtime.failover_waiters.hold(self.link, frame.request, after)
                }) =>
            {
                return Ok(());
            }
            ClusterRequest::Ping => ClusterAnswer::Noted,
            ClusterRequest::Namespaces(request) => self.authorizer.answer(&request),
            ClusterRequest::View | ClusterRequest::AwaitFailover { .. } => {
                let view = self.driver.with(|_, runtime| runtime.view.clone());
                ClusterAnswer::View((*view).clone())
            }
            // Only the backups of version 0.1.1 list the TTLs, and those would be incomplete.
            ClusterRequest::Lifetimes { .. } => wire::compat::answer_for(
                self.connection.hello().features,
                ClusterAnswer::Refused(ClusterRefusal::FormatFinalized),
            ),
            ClusterRequest::Fate { set, write } => {
                let now = clock::now();
                let fate = self.driver.with(|machine, _| machine.write_status(now, set, write));
                if fate == Some(Fate::Lost) {
                    self.driver.with(|_, runtime| {
                        runtime.send_meta(&ToMeta::LostWrite { set, write }, false)
                    });
                }
                match fate {
                    Some(fate) => ClusterAnswer::Fate(fate),
                    None => ClusterAnswer::Refused(ClusterRefusal::Busy),
                }
            }
            request => {
                debug_assert_eq!(request.target(), ClusterRequestTarget::Metaserver);
                ClusterAnswer::Refused(ClusterRefusal::NotMetaserver)
            }
        };
        send_cluster_answer(&self.connection, frame.request, &answer);
        Ok(())
    }

    /// Whether `request` could add an entry here. A retry of a logged write needs its reply even at
    /// the quota, and so may be redirected (rule 49).
    fn is_new_write(&self, request: &Request) -> bool {
        self.driver.with(|machine, _| {
            let partitioner = machine.view().spread();
            let set = (partitioner.count > 0).then(|| request.command.set_in(partitioner));
            let primary = set.and_then(|set| machine.replica(set)).filter(|it| it.is_primary());
            primary.is_some_and(|it| request.origin.is_none_or(|origin| !it.has_logged(&origin)))
        })
    }

    /// Sends a reply that needs no replica. Returns false if the connection is closed.
    fn send(&self, request: u64, answer: &Reply) -> bool {
        codec::send_reply(&self.connection, request, answer).is_ok()
    }

    /// Refuses a request before it reaches a replica.
    fn refuse(&self, handle: RequestHandle, refusal: Refusal) {
        let reply = Reply::Refused(refusal);
        self.metrics.on_answer(&reply);
        self.send(handle.request, &reply);
    }
}

impl FrameHandler for ClientReader {
    fn on_frame(&mut self, lane: net::StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        if lane != net::StreamLane::Control {
            return Err(CloseReason::ProtocolViolation("client message on a replication stream"));
        }
        if frame.kind == Kind::ClusterRequest {
            return self.answer(frame);
        }
        let handle = RequestHandle { link: self.link, request: frame.request };
        let mut request =
            match codec::decode_request(&self.connection, frame).map_err(CloseReason::Wire)? {
                Ok(request) => request,
                Err(refusal) => {
                    self.refuse(handle, refusal);
                    return Ok(());
                }
            };
        if self
            .driver
            .with(|machine, _| machine.key_rules().primary_only_rule(&request.command).is_some())
            && self.connection.hello().features & FEATURE_KEY_RULES != 0
        {
            request.ack_level = AckLevel::Primary;
        }
        self.metrics.on_request(self.client, &request.command);
        tracing::debug!(request = self.connection.request_name(frame.request),
            operation = request.command.name(), from = %self.connection.identity(), "received");
        let features = self.connection.hello().features;
        let authorized = match self.authorizer.check(&self.connection, &request) {
            Err(Refusal::QuotaExceeded) if !self.is_new_write(&request) => Ok(()),
            authorized => authorized,
        };
        let checked = authorized
            .and_then(|()| wire::compat::check_backup_command(&request.command, features));
        if let Err(refusal) = checked {
            self.refuse(handle, refusal);
            return Ok(());
        }
        if request.command.uses_system_rows()
            && self.connection.hello().purpose == LinkPurpose::Client
        {
            nonces::hash_nonces(&mut request.command);
        }
        self.batch.push(WorkerInput::Request { handle, request });
        Ok(())
    }

    /// The client may know a higher limit that other servers already accept.
    fn on_too_long(&mut self, request: u64) -> bool {
        let bytes_max = self.driver.with(|machine, _| machine.accepts().value_bytes_max);
        self.send(request, &Reply::Refused(Refusal::ValueTooLarge { bytes_max }))
    }

    fn on_batch_end(&mut self) {
        self.batch.dispatch(&self.driver);
    }

    fn is_behind(&self) -> bool {
        self.batch.is_behind()
    }
}

pub fn send_cluster_answer(connection: &QuicConnection, request: u64, answer: &ClusterAnswer) {
    let sent = connection.send(net::StreamLane::Control, |buffer, limits| {
        wire::encode_cluster_answer(buffer, limits, request, answer)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a response: {error}");
    }
}
