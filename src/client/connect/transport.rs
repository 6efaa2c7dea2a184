//! The interface between the client's event loop and the network.
//!
//! A transport belongs to one thread. Its tasks push into `Events`, and the event loop drains all
//! events in each turn, so that one wakeup serves many responses.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::message::{self, CertificateId, ClusterAnswer, ClusterRequest, Reply};
use tandem_protocol::types::{ClusterId, KeySet, LinkId, Member, Revision, ServerId};
use tokio::sync::Notify;

use super::learned::ClusterLimits;
use crate::compat::{self, Answer, MetaAnswer, MetaRequest, Request};
use crate::overload::detector::OverloadDetector;
use crate::overload::queueing_delay::QueueingDelay;

/// A network address, and the identity that the peer at that address must present.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Endpoint {
    /// The identity expected in the peer's certificate.
    pub identity: Identity,
    /// The UDP address.
    pub address: SocketAddr,
}

impl Endpoint {
    /// Returns the endpoint of a worker of server `id` in the cluster named `cluster`.
    #[must_use]
    pub fn server(cluster: &str, id: ServerId, address: SocketAddr) -> Endpoint {
        let id = id.0.to_string();
        let identity = Identity { cluster: cluster.to_owned(), role: IdentityRole::Server, id };
        Endpoint { identity, address }
    }
}

/// The client's network layer. Implement this only to replace QUIC, for example in tests; see
/// [`Client::start`](crate::Client::start). No method may block.
pub trait Transport {
    /// Starts connecting to `endpoint`, and reports [`Event::Up`] or [`Event::Down`] within a
    /// bounded time. `peer` is the expected server, if any. If a different incarnation of that
    /// server responds, `Event::Up` names that incarnation.
    fn dial(&mut self, link: LinkId, endpoint: &Endpoint, peer: Option<Member>);

    /// Sends a request. The response is reported as [`Event::Answer`] with the same `id`. Requests
    /// from one iteration of the event loop are sent together. If the link is not up, this does
    /// nothing, and [`Event::Down`] reports the failure.
    fn send(&mut self, link: LinkId, id: u64, request: &Request);

    /// Like [`Transport::send`], for a typed request. The client calls only this method.
    ///
    /// # Errors
    /// The server cannot execute the request, and nothing was sent.
    #[doc(hidden)]
    fn send_command(
        &mut self,
        link: LinkId,
        id: u64,
        request: &message::Request,
    ) -> Result<(), message::Refusal> {
        compat::transport::downgrade(request).map(|request| self.send(link, id, &request))
    }

    /// Like [`Transport::send`], for a request to the metaserver or a topology request to any
    /// server.
    fn ask(&mut self, link: LinkId, id: u64, request: &MetaRequest);

    /// Like [`Transport::ask`], for any request type. The default implementation drops requests
    /// that `ask` cannot represent.
    fn request(&mut self, link: LinkId, id: u64, request: &ClusterRequest) {
        if let Some(request) = MetaRequest::of(request.clone()) {
            self.ask(link, id, &request);
        }
    }

    /// Closes all links, and waits briefly so that the peers are notified.
    fn shutdown(&mut self) -> impl Future<Output = ()>;
}

/// An event that a [`Transport`] reports to the client.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// The connection was established. `peer` identifies the server, if the peer is a server.
    /// `bases` are the key set revisions from its handshake.
    Up { link: LinkId, peer: Option<Member>, bases: Vec<(KeySet, Revision)> },
    /// The connection attempt failed or the connection was lost. This is the last event for the
    /// link.
    Down { link: LinkId, reason: String },
    /// The response to [`Transport::send`].
    Answer { link: LinkId, id: u64, answer: Answer },
    /// The response to [`Transport::ask`].
    MetaAnswer { link: LinkId, id: u64, answer: MetaAnswer },
}

/// An entry in `Events`. Replies and events share one queue, so that a link's replies precede its
/// `Event::Down`.
#[derive(Debug)]
pub(crate) enum QueuedTransportEvent {
    Event(Event),
    /// The response to `Transport::send_command` from a server with `FEATURE_COMMANDS`.
    Reply {
        link: LinkId,
        id: u64,
        reply: Reply,
    },
}

/// The queue through which a [`Transport`] reports events to the client's event loop.
#[derive(Clone, Debug, Default)]
pub struct Events {
    queue: Rc<(RefCell<Vec<QueuedTransportEvent>>, Notify)>,
    rejection: Rc<RefCell<Option<String>>>,
    answers: Rc<RefCell<Vec<(LinkId, u64, ClusterAnswer)>>>,
    silence: Rc<Cell<bool>>,
    revocation: Rc<RefCell<Option<String>>>,
    role_refusals: Rc<RefCell<Vec<LinkId>>>,
    is_refresh_due: Rc<Cell<bool>>,
    /// The metaserver's certificate on a new connection, until the event loop takes it.
    pub(crate) metaserver_certificate: Rc<Cell<Option<CertificateId>>>,
    size_limits: Rc<Cell<Option<ClusterLimits>>>,
    /// The servers that other clients of the same builder know, until the event loop starts.
    pub(crate) known_servers: Rc<RefCell<Vec<(ServerId, SocketAddr)>>>,
    /// The cluster of the client's first view.
    pub(crate) cluster: Rc<Cell<Option<ClusterId>>>,
    /// The transport feeds these two, and the event loop reads them.
    pub(crate) overload: Rc<RefCell<OverloadDetector>>,
    pub(crate) queueing: Rc<RefCell<QueueingDelay>>,
}

impl Events {
    /// Queues an event and wakes the event loop.
    pub fn push(&self, event: Event) {
        self.report(QueuedTransportEvent::Event(event));
    }

    #[inline]
    pub(crate) fn report(&self, report: QueuedTransportEvent) {
        let (queue, notify) = &*self.queue;
        let mut queue = queue.borrow_mut();
        if queue.is_empty() {
            notify.notify_one();
        }
        queue.push(report);
    }

    /// Queues the response to [`Transport::request`] and wakes the event loop.
    pub fn answer(&self, link: LinkId, id: u64, answer: ClusterAnswer) {
        self.answers.borrow_mut().push((link, id, answer));
        self.queue.1.notify_one();
    }

    pub(crate) fn take_answers(&self) -> Vec<(LinkId, u64, ClusterAnswer)> {
        self.answers.take()
    }

    /// Reports that a server rejected a dial, which will be retried. `Client::last_failure` returns
    /// the reason.
    pub(crate) fn on_dial_rejected(&self, reason: String) {
        *self.rejection.borrow_mut() = Some(reason);
        self.queue.1.notify_one();
    }

    pub(crate) fn take_rejection(&self) -> Option<String> {
        self.rejection.borrow_mut().take()
    }

    /// Reports that a dial was refused because this client is revoked. Its `Event::Down` follows.
    pub(crate) fn on_revoked(&self, reason: String) {
        *self.revocation.borrow_mut() = Some(reason);
    }

    pub(crate) fn take_revocation(&self) -> Option<String> {
        self.revocation.borrow_mut().take()
    }

    /// Reports that a server has refused a dial with a node's certificate. Its `Event::Down`
    /// follows.
    pub(crate) fn on_role_refused(&self, link: LinkId) {
        self.role_refusals.borrow_mut().push(link);
    }

    pub(crate) fn take_role_refusals(&self) -> Vec<LinkId> {
        self.role_refusals.take()
    }

    /// Reports the limits that the client uses from now on.
    pub(crate) fn on_size_limits(&self, limits: ClusterLimits) {
        self.size_limits.set(Some(limits));
        self.queue.1.notify_one();
    }

    pub(crate) fn take_size_limits(&self) -> Option<ClusterLimits> {
        self.size_limits.take()
    }

    /// Makes the event loop contact the metaserver, which refreshes the `LearnedCluster`.
    pub(crate) fn request_refresh(&self) {
        self.is_refresh_due.set(true);
        self.queue.1.notify_one();
    }

    pub(crate) fn take_refresh_request(&self) -> bool {
        self.is_refresh_due.take()
    }

    /// Reports that a link with outstanding requests has stopped responding to pings.
    pub(crate) fn on_silence(&self) {
        self.silence.set(true);
        self.queue.1.notify_one();
    }

    pub(crate) fn take_silence(&self) -> bool {
        self.silence.take()
    }

    /// Moves all events, oldest first, into `into`, which must be empty.
    pub(crate) fn take(&self, into: &mut Vec<QueuedTransportEvent>) {
        std::mem::swap(&mut *self.queue.0.borrow_mut(), into);
    }

    pub(crate) async fn wait(&self) {
        self.queue.1.notified().await;
    }
}
