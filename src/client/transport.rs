//! What the client library needs of the network: dial, send, and events that come back.
//!
//! One thread owns a transport. Its tasks report into `Events`, and the client's loop takes all
//! events since its last turn, so that one wake-up serves many answers.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use tokio::sync::Notify;

use super::restraint::Restraint;
use crate::identity::{Identity, PartyRole};
use crate::protocol::message::{
    Answer, CertificateId, ClusterAnswer, ClusterRequest, MetaAnswer, MetaRequest, Request,
};
use crate::protocol::types::{ClusterId, KeySet, LinkId, Member, Revision, ServerId};

/// An address to dial, and the identity that must answer there.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Endpoint {
    pub identity: Identity,
    pub address: SocketAddr,
}

impl Endpoint {
    /// A worker of server `id` in the cluster called `cluster`.
    #[must_use]
    pub fn server(cluster: &str, id: ServerId, address: SocketAddr) -> Endpoint {
        let id = id.0.to_string();
        let identity = Identity { cluster: cluster.to_owned(), role: PartyRole::Server, id };
        Endpoint { identity, address }
    }
}

/// Connections to servers and the metaserver. Only `shutdown` waits.
pub trait Transport {
    /// Dials `endpoint`. This ends with `Event::Up` or `Event::Down`, in bounded time. `peer` is
    /// given if a server is meant. If another incarnation of it answers, `Event::Up` names that
    /// one.
    fn dial(&mut self, link: LinkId, endpoint: &Endpoint, peer: Option<Member>);

    /// Sends a request. Its answer comes as `Event::Answer` with the same `id`. Requests of one
    /// turn leave together. On a link that is not up this does nothing: `Event::Down` reports that.
    fn send(&mut self, link: LinkId, id: u64, request: &Request);

    /// Like `send`, for a question to the metaserver, or for a question for the view to any server.
    fn ask(&mut self, link: LinkId, id: u64, request: &MetaRequest);

    /// Like `ask`, for any request. By default, one that `ask` cannot carry stays unanswered.
    fn request(&mut self, link: LinkId, id: u64, request: &ClusterRequest) {
        if let Some(request) = MetaRequest::of(request.clone()) {
            self.ask(link, id, &request);
        }
    }

    /// Closes all links, and waits a short time for the other sides to learn of it.
    fn shutdown(&mut self) -> impl Future<Output = ()>;
}

/// What the network reports.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Event {
    /// The dial succeeded. `peer` is the server that answered, if it is one, and `bases` are those
    /// that it named.
    Up {
        link: LinkId,
        peer: Option<Member>,
        bases: Vec<(KeySet, Revision)>,
    },
    /// The dial failed or the link is gone, for the reason given; the last event of its link.
    Down {
        link: LinkId,
        reason: String,
    },
    Answer {
        link: LinkId,
        id: u64,
        answer: Answer,
    },
    MetaAnswer {
        link: LinkId,
        id: u64,
        answer: MetaAnswer,
    },
}

/// The events that the client's loop has not taken yet.
#[derive(Clone, Debug, Default)]
pub struct Events {
    queue: Rc<(RefCell<Vec<Event>>, Notify)>,
    delay: Rc<RefCell<Option<String>>>,
    answers: Rc<RefCell<Vec<(LinkId, u64, ClusterAnswer)>>>,
    silence: Rc<Cell<bool>>,
    revocation: Rc<RefCell<Option<String>>>,
    /// The certificate of the metaserver in a new connection, until the client's loop takes it.
    pub(super) metaserver_certificate: Rc<Cell<Option<CertificateId>>>,
    /// The cluster of the client's first view.
    pub(super) cluster: Rc<Cell<Option<ClusterId>>>,
    pub(super) restraint: Restraint,
}

impl Events {
    /// Reports an event and wakes the client's loop.
    pub fn push(&self, event: Event) {
        let (queue, notify) = &*self.queue;
        let mut queue = queue.borrow_mut();
        if queue.is_empty() {
            notify.notify_one();
        }
        queue.push(event);
    }

    /// Reports the answer to a `Transport::request`, and wakes the client's loop.
    pub fn answer(&self, link: LinkId, id: u64, answer: ClusterAnswer) {
        self.answers.borrow_mut().push((link, id, answer));
        self.queue.1.notify_one();
    }

    pub(super) fn take_answers(&self) -> Vec<(LinkId, u64, ClusterAnswer)> {
        self.answers.take()
    }

    /// Reports why a dial takes longer. `Client::last_failure` shows the reason.
    pub(super) fn delay(&self, reason: String) {
        *self.delay.borrow_mut() = Some(reason);
        self.queue.1.notify_one();
    }

    pub(super) fn take_delay(&self) -> Option<String> {
        self.delay.borrow_mut().take()
    }

    /// Reports that a dial was refused because this client is revoked. Its `Event::Down` follows.
    pub(super) fn on_revoked(&self, reason: String) {
        *self.revocation.borrow_mut() = Some(reason);
    }

    pub(super) fn take_revocation(&self) -> Option<String> {
        self.revocation.borrow_mut().take()
    }

    /// Reports that a link has owed an answer for long, and is silent.
    pub(super) fn on_silence(&self) {
        self.silence.set(true);
        self.queue.1.notify_one();
    }

    pub(super) fn take_silence(&self) -> bool {
        self.silence.take()
    }

    /// Takes all events, oldest first, into an empty `into`.
    pub(super) fn take(&self, into: &mut Vec<Event>) {
        std::mem::swap(&mut *self.queue.0.borrow_mut(), into);
    }

    pub(super) async fn wait(&self) {
        self.queue.1.notified().await;
    }
}
