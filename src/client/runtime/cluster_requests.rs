//! Status and administrative requests, for the metaserver or a key set's primary.
//!
//! An idempotent request is retried until its deadline. Any other request is sent at most once, and
//! its outcome is unknown if no response arrives.

use std::collections::BTreeMap;
use std::fmt;

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;
use tokio::sync::oneshot;

use crate::connect::pool::{LinkPool, LinkStatus};
use crate::connect::transport::{Endpoint, Transport};

/// The delay before a failed link is dialled again.
const REDIAL_DELAY: Span = Span::from_millis(100);

/// The error of a status or administrative request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum AskError {
    /// There was no response, and the request had no effect: it was read-only or was never sent.
    Unanswered { reason: String },
    /// A request that changes the cluster was sent, and its outcome is unknown.
    Unknown { reason: String },
}

impl std::error::Error for AskError {}

impl fmt::Display for AskError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AskError::Unanswered { reason } => {
                write!(f, "the metaserver does not answer: {reason}")
            }
            AskError::Unknown { reason } => write!(
                f,
                "the request was sent to the metaserver, but its outcome is unknown: {reason}; \
                 check `tandem status` before you retry"
            ),
        }
    }
}

/// Receives the result of a request.
pub(crate) type ClusterAnswerSender = oneshot::Sender<Result<ClusterAnswer, AskError>>;

#[derive(Debug)]
struct InFlightClusterRequest {
    request: ClusterRequest,
    target: Endpoint,
    deadline: Time,
    reply: ClusterAnswerSender,
    state: ClusterRequestState,
    failure: String,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ClusterRequestState {
    /// Needs a link, which is dialled no earlier than `due`.
    Idle {
        due: Time,
    },
    Dialling(LinkId),
    /// A read-only request tests the link first, because the peer of an idle link may have exited.
    Testing(LinkId),
    Sent(LinkId),
}

/// All cluster requests in flight.
#[derive(Debug)]
pub(crate) struct InFlightClusterRequests {
    metaserver: Endpoint,
    pending: BTreeMap<u64, InFlightClusterRequest>,
    last: u64,
}

impl InFlightClusterRequests {
    pub(crate) fn new(metaserver: Endpoint) -> InFlightClusterRequests {
        InFlightClusterRequests { metaserver, pending: BTreeMap::new(), last: 0 }
    }

    /// Adds a request for `target`, or for the metaserver if `target` is `None`.
    pub(crate) fn add(
        &mut self,
        now: Time,
        request: ClusterRequest,
        target: Option<Endpoint>,
        by: Time,
        reply: ClusterAnswerSender,
    ) {
        let target = target.unwrap_or_else(|| self.metaserver.clone());
        self.last += 1;
        let failure = "no connection could be established".to_owned();
        let state = ClusterRequestState::Idle { due: now };
        self.pending.insert(
            self.last,
            InFlightClusterRequest { request, target, deadline: by, reply, state, failure },
        );
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let due = |ask: &InFlightClusterRequest| match ask.state {
            ClusterRequestState::Idle { due } => due.min(ask.deadline),
            ClusterRequestState::Dialling(_)
            | ClusterRequestState::Testing(_)
            | ClusterRequestState::Sent(_) => ask.deadline,
        };
        self.pending.values().map(due).min()
    }

    /// Fails overdue requests, and finds links for waiting requests.
    pub(crate) fn step(&mut self, now: Time, pool: &mut LinkPool, transport: &mut impl Transport) {
        let overdue = self.pending.extract_if(.., |_, ask| ask.deadline <= now);
        for (_, ask) in overdue {
            let sent = matches!(ask.state, ClusterRequestState::Sent(_));
            let reason =
                if sent { "the request timed out".to_owned() } else { ask.failure.clone() };
            ask.fail(reason);
        }
        for (&id, ask) in &mut self.pending {
            if !matches!(ask.state, ClusterRequestState::Idle { due } if due <= now) {
                continue;
            }
            match pool.connect_any(transport, &ask.target) {
                LinkStatus::Up(link) if !ask.request.is_idempotent() => {
                    ask.state = ClusterRequestState::Testing(link);
                    transport.request(link, id, &ClusterRequest::View);
                }
                LinkStatus::Up(link) => {
                    ask.state = ClusterRequestState::Sent(link);
                    transport.request(link, id, &ask.request);
                }
                LinkStatus::Dialling(link) => ask.state = ClusterRequestState::Dialling(link),
            }
        }
    }

    pub(crate) fn on_up(&mut self, link: LinkId, transport: &mut impl Transport) {
        for (&id, ask) in &mut self.pending {
            if ask.state == ClusterRequestState::Dialling(link) {
                ask.state = ClusterRequestState::Sent(link);
                transport.request(link, id, &ask.request);
            }
        }
    }

    pub(crate) fn on_down(&mut self, now: Time, link: LinkId, reason: &str) {
        let hit = |ask: &InFlightClusterRequest| {
            ask.state == ClusterRequestState::Sent(link) && ask.is_sent_once()
        };
        for (_, ask) in self.pending.extract_if(.., |_, ask| hit(ask)) {
            ask.fail(reason.to_owned());
        }
        for ask in self.pending.values_mut() {
            if [
                ClusterRequestState::Dialling(link),
                ClusterRequestState::Testing(link),
                ClusterRequestState::Sent(link),
            ]
            .contains(&ask.state)
            {
                reason.clone_into(&mut ask.failure);
                ask.state = ClusterRequestState::Idle { due: now + REDIAL_DELAY };
            }
        }
    }

    /// Completes the pings that wait for `link`. A refusal also proves that the peer is reachable.
    pub(crate) fn on_role_refused(&mut self, link: LinkId) {
        let is_ping = |ask: &InFlightClusterRequest| {
            ask.state == ClusterRequestState::Dialling(link) && ask.request == ClusterRequest::Ping
        };
        for (_, ask) in self.pending.extract_if(.., |_, ask| is_ping(ask)) {
            // The caller may have dropped its future.
            let _ = ask.reply.send(Ok(ClusterAnswer::Noted));
        }
    }

    /// Fails the requests that have no link, because this client is revoked.
    pub(crate) fn on_revoked(&mut self, reason: &str) {
        let has_no_link = |ask: &InFlightClusterRequest| {
            matches!(ask.state, ClusterRequestState::Idle { .. } | ClusterRequestState::Dialling(_))
        };
        for (_, ask) in self.pending.extract_if(.., |_, ask| has_no_link(ask)) {
            ask.fail(reason.to_owned());
        }
    }

    pub(crate) fn on_answer(
        &mut self,
        id: u64,
        answer: ClusterAnswer,
        transport: &mut impl Transport,
    ) {
        if let Some(ask) = self.pending.get_mut(&id)
            && let ClusterRequestState::Testing(link) = ask.state
        {
            ask.state = ClusterRequestState::Sent(link);
            transport.request(link, id, &ask.request);
        } else if let Some(ask) = self.pending.remove(&id) {
            // The caller may have dropped its future.
            let _ = ask.reply.send(Ok(answer));
        }
    }
}

impl InFlightClusterRequest {
    fn is_sent_once(&self) -> bool {
        // A metaserver that does not support this request closes the link on every attempt.
        !self.request.is_idempotent() || self.request == ClusterRequest::Credentials
    }

    fn fail(self, reason: String) {
        let unknown =
            !self.request.is_idempotent() && matches!(self.state, ClusterRequestState::Sent(_));
        let error =
            if unknown { AskError::Unknown { reason } } else { AskError::Unanswered { reason } };
        let _ = self.reply.send(Err(error));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a link that died while idle does not cause an unknown outcome.
    //! Method: the link closes before or after its first response.

    use tandem_protocol::types::ServerId;

    use super::*;
    use crate::connect::pool::tests::CountingTransport;

    #[test]
    fn a_change_is_sent_only_on_a_responsive_link() {
        for answers in [false, true] {
            let endpoint = Endpoint::server("demo", ServerId(1), ([127, 0, 0, 1], 1).into());
            let (mut pool, mut dials) = (LinkPool::new(1), CountingTransport::default());
            pool.connect_any(&mut dials, &endpoint);
            pool.up(LinkId(1), None, Vec::new());
            let (mut requests, (reply, mut outcome)) =
                (InFlightClusterRequests::new(endpoint), oneshot::channel());
            let revive = ClusterRequest::Revive { sets: Vec::new() };
            requests.add(Time(0), revive, None, Time(9), reply);
            requests.step(Time(0), &mut pool, &mut dials);
            if answers {
                requests.on_answer(1, ClusterAnswer::Noted, &mut dials);
            }
            requests.on_down(Time(1), LinkId(1), "reset");
            let unknown = Err(AskError::Unknown { reason: "reset".to_owned() });
            assert_eq!(outcome.try_recv().ok(), answers.then_some(unknown));
        }
    }
}
