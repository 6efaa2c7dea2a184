//! Accepts the links that clients and other servers dial, and handles their frames.

use std::net::SocketAddr;
use std::sync::Arc;

use tandem_net::{self as net, Acceptor, CloseReason, Connection, FrameHandler};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{
    AckLevel, ClusterAnswer, ClusterRefusal, ClusterRequest, FEATURE_KEYS, Fate, Hello, HelloAck,
    PeerMessage, Purpose, Refusal, Reply, Target, ToMeta,
};
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{LinkId, Member};
use tandem_protocol::wire::{self, Frame, HelloRefusal, Kind, Local};
use tandem_replication::effect::WorkerInput;

use super::super::access::Pass;
use super::super::figures::Figures;
use super::super::turn::Turn;
use super::super::worker::Driver;
use crate::data::codec;

/// Admits connections according to the view, and hands them to the driver.
pub struct LinkAcceptor {
    driver: Driver,
}

impl LinkAcceptor {
    pub fn new(driver: Driver) -> LinkAcceptor {
        LinkAcceptor { driver }
    }

    fn on_peer(&self, connection: Connection, peer: Member) {
        let driver = self.driver.clone();
        tokio::task::spawn_local(async move {
            let link = driver.with(|_, shell| {
                // Only the newest link of a peer counts. An older one is closed: a peer that still
                // relies on it then dials again.
                if let Some(older) = shell.accepted_link(peer).and_then(|it| shell.peers.get(&it)) {
                    older.close(CloseReason::Done);
                }
                let link = shell.next_link();
                shell.peers.insert(link, connection.clone());
                link
            });
            driver.submit(WorkerInput::PeerAccepted { peer, link });
            let reader = PeerReader::new(driver.clone(), link);
            let reason = connection.run(reader).await;
            tracing::debug!(%peer, "inbound replication connection closed: {reason}");
            driver.with(|_, shell| shell.peers.remove(&link));
            driver.submit(WorkerInput::PeerDown { link });
        });
    }

    fn on_bulk(&self, connection: Connection, peer: Member) {
        let reader = BulkReader { driver: Some(self.driver.clone()), peer: Some(peer) };
        tokio::task::spawn_local(async move {
            let reason = connection.run(reader).await;
            tracing::debug!(%peer, "inbound bulk connection closed: {reason}");
        });
    }

    fn on_client(&self, connection: Connection) {
        let driver = self.driver.clone();
        tokio::task::spawn_local(async move {
            let (link, figures, pass) = driver.with(|_, shell| {
                let link = shell.next_link();
                shell.clients.insert(link, connection.clone());
                let pass = shell.plan().access.pass(connection.party());
                (link, shell.figures.clone(), pass)
            });
            let party = connection.party().to_string();
            let reader = ClientReader {
                driver: driver.clone(),
                figures,
                pass,
                link,
                connection: connection.clone(),
                turn: Turn::default(),
            };
            let reason = connection.run(reader).await;
            tracing::debug!(party, "client connection closed: {reason}");
            driver.with(|_, shell| {
                shell.clients.remove(&link);
                shell.failover_waiters.forget_link(link);
            });
            driver.submit(WorkerInput::ClientGone { link });
        });
    }
}

impl Acceptor for LinkAcceptor {
    fn judge(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        self.driver.with(|machine, shell| {
            let local = Local { cluster: shell.view.cluster, member: shell.member };
            let mut ack = local.admit(hello)?;
            if let Some(from) = hello.from
                && shell.view.is_dead(from)
            {
                return Err(HelloRefusal::Superseded { member: from });
            }
            if hello.purpose == Purpose::Client {
                ack.bases = machine.bases();
            }
            Ok(ack)
        })
    }

    /// An unregistered server cannot serve any connection.
    fn is_ready(&self) -> bool {
        self.driver.with(|_, shell| shell.member.is_some())
    }

    /// A server dials from the address on which it listens.
    fn knows(&self, remote: SocketAddr) -> bool {
        self.driver.with(|_, shell| {
            shell.view.servers.iter().any(|server| server.workers.contains(&remote))
        })
    }

    fn on_connection(&self, connection: Connection) {
        match (connection.hello().purpose, connection.hello().from) {
            (Purpose::Replication, Some(peer)) => self.on_peer(connection, peer),
            (Purpose::Bulk, Some(peer)) => self.on_bulk(connection, peer),
            (Purpose::Client, _) => self.on_client(connection),
            (Purpose::Control, _) | (Purpose::Replication | Purpose::Bulk, None) => {
                connection.close(CloseReason::Misbehaved("unsupported connection type"));
            }
        }
    }
}

/// Reads a replication link, dialled or accepted.
pub struct PeerReader {
    driver: Driver,
    link: LinkId,
    turn: Turn,
}

impl PeerReader {
    pub fn new(driver: Driver, link: LinkId) -> PeerReader {
        PeerReader { driver, link, turn: Turn::default() }
    }
}

impl FrameHandler for PeerReader {
    fn on_frame(&mut self, _: net::Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_peer(frame).map_err(CloseReason::Wire)?;
        let message = wire::compat::upgrade_peer(message);
        self.turn.push(WorkerInput::FromPeer { link: self.link, message });
        Ok(())
    }

    fn on_datagram(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.on_frame(net::Lane::Control, frame)
    }

    fn on_batch_end(&mut self) {
        self.turn.hand_over(&self.driver);
    }

    fn is_behind(&self) -> bool {
        self.turn.is_behind()
    }
}

/// Reads copy chunks. On the sending side of a bulk link, any message is an error.
pub struct BulkReader {
    driver: Option<Driver>,
    peer: Option<Member>,
}

impl BulkReader {
    pub fn sender() -> BulkReader {
        BulkReader { driver: None, peer: None }
    }
}

impl FrameHandler for BulkReader {
    fn on_frame(&mut self, _: net::Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let message = wire::decode_peer(frame).map_err(CloseReason::Wire)?;
        let (Some(driver), Some(peer)) = (&self.driver, self.peer) else {
            return Err(CloseReason::Misbehaved(
                "unexpected message to the sender of a bulk connection",
            ));
        };
        let is_chunk = |it: &PeerMessage| {
            matches!(it, PeerMessage::CopyChunk { .. } | PeerMessage::CopyChanges { .. })
        };
        if !is_chunk(&message) {
            return Err(CloseReason::Misbehaved("unexpected message on a bulk connection"));
        }
        // Without its replication link the copy has ended, and the chunk is dropped.
        if let Some(link) = driver.with(|_, shell| shell.accepted_link(peer)) {
            driver.input(WorkerInput::FromPeer { link, message });
        }
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::Misbehaved("unexpected datagram on a bulk connection"))
    }

    fn on_batch_end(&mut self) {
        if let Some(driver) = &self.driver {
            driver.settle();
        }
    }
}

/// Reads a client's requests.
struct ClientReader {
    driver: Driver,
    figures: Arc<Figures>,
    pass: Pass,
    link: LinkId,
    connection: Connection,
    turn: Turn,
}

impl ClientReader {
    /// A server answers requests for the view, and about key sets that it leads. All others need
    /// the metaserver.
    fn answer(&mut self, frame: Frame<'_>) -> Result<(), CloseReason> {
        let answer = match wire::decode_cluster_request(frame).map_err(CloseReason::Wire)? {
            ClusterRequest::AwaitFailover { after }
                if self.driver.with(|_, shell| {
                    shell.failover_waiters.hold(self.link, frame.request, after)
                }) =>
            {
                return Ok(());
            }
            ClusterRequest::Ping => ClusterAnswer::Noted,
            ClusterRequest::View | ClusterRequest::AwaitFailover { .. } => {
                let view = self.driver.with(|_, shell| shell.view.clone());
                ClusterAnswer::View((*view).clone())
            }
            ClusterRequest::Lifetimes { .. } if !self.pass.reads_everything() => {
                ClusterAnswer::Refused(ClusterRefusal::NotAdministrator)
            }
            ClusterRequest::Lifetimes { set } => {
                let now = clock::now();
                match self.driver.with(|machine, _| machine.lifetimes(now, set)) {
                    Some(lifetimes) => ClusterAnswer::Lifetimes(lifetimes),
                    None => ClusterAnswer::Refused(ClusterRefusal::Busy),
                }
            }
            ClusterRequest::Fate { set, write } => {
                let now = clock::now();
                let fate = self.driver.with(|machine, _| machine.fate(now, set, write));
                if fate == Some(Fate::Lost) {
                    self.driver
                        .with(|_, shell| shell.send_meta(&ToMeta::LostWrite { set, write }, false));
                }
                match fate {
                    Some(fate) => ClusterAnswer::Fate(fate),
                    None => ClusterAnswer::Refused(ClusterRefusal::Busy),
                }
            }
            request => {
                debug_assert_eq!(request.target(), Target::Metaserver);
                ClusterAnswer::Refused(ClusterRefusal::NotMetaserver)
            }
        };
        send_cluster_answer(&self.connection, frame.request, &answer);
        Ok(())
    }
}

pub fn send_cluster_answer(connection: &Connection, request: u64, answer: &ClusterAnswer) {
    let sent = connection.send(net::Lane::Control, |buffer, limits| {
        wire::encode_cluster_answer(buffer, limits, request, answer)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a response: {error}");
    }
}

impl ClientReader {
    /// Sends an answer that needs no replica; false if the connection has ended.
    fn send(&self, request: u64, answer: &Reply) -> bool {
        codec::send_reply(&self.connection, request, answer).is_ok()
    }

    /// Refuses a request before it reaches a replica.
    fn refuse(&self, ticket: Ticket, refusal: Refusal) {
        let reply = Reply::Refused(refusal);
        self.figures.on_answer(ticket, &reply);
        self.send(ticket.request, &reply);
    }
}

impl FrameHandler for ClientReader {
    fn on_frame(&mut self, lane: net::Lane, frame: Frame<'_>) -> Result<(), CloseReason> {
        if lane != net::Lane::Control {
            return Err(CloseReason::Misbehaved("client message on a replication stream"));
        }
        if frame.kind == Kind::ClusterRequest {
            return self.answer(frame);
        }
        let ticket = Ticket { link: self.link, request: frame.request };
        let mut request =
            match codec::decode_request(&self.connection, frame).map_err(CloseReason::Wire)? {
                Ok(request) => request,
                Err(refusal) => {
                    self.refuse(ticket, refusal);
                    return Ok(());
                }
            };
        if self.driver.with(|machine, _| machine.key_rules().early(&request.command).is_some())
            && self.connection.hello().features & FEATURE_KEYS != 0
        {
            request.ack_level = AckLevel::Primary;
        }
        self.figures.on_request(ticket, &request);
        tracing::debug!(request = self.connection.request_name(frame.request),
            operation = request.command.name(), from = %self.connection.party(), "received");
        if let Err(refusal) = self.pass.judge(&self.connection, &request) {
            self.refuse(ticket, refusal);
            return Ok(());
        }
        self.turn.push(WorkerInput::Request { ticket, request });
        Ok(())
    }

    /// A client may know a higher limit, which other servers accept already.
    fn on_too_long(&mut self, request: u64) -> bool {
        let bytes_max = self.driver.with(|machine, _| machine.accepts().value_bytes_max);
        self.send(request, &Reply::Refused(Refusal::ValueTooLarge { bytes_max }))
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::Misbehaved("unexpected datagram from a client"))
    }

    fn on_batch_end(&mut self) {
        self.turn.hand_over(&self.driver);
    }

    fn is_behind(&self) -> bool {
        self.turn.is_behind()
    }
}
