//! Questions to the metaserver: the status of the cluster, and what only administrators may ask.
//!
//! A question that changes nothing is asked again until its deadline. One that changes the
//! cluster is sent at most once: if its answer does not come, its outcome is unknown.

use std::collections::BTreeMap;
use std::fmt;

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;
use tokio::sync::oneshot;

use crate::connect::pool::{Pool, Wish};
use crate::connect::transport::{Endpoint, Transport};

/// Pause between two dials to the metaserver.
const REDIAL: Span = Span::from_millis(100);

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

/// Where the answer goes.
pub(crate) type AskReply = oneshot::Sender<Result<ClusterAnswer, AskError>>;

#[derive(Debug)]
struct Ask {
    request: ClusterRequest,
    whom: Endpoint,
    deadline: Time,
    reply: AskReply,
    state: State,
    failure: String,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    /// Needs a link, which is dialled no earlier than `due`.
    Idle {
        due: Time,
    },
    Dialling(LinkId),
    /// A harmless question goes first: a quiet link may lead to a process that has ended.
    Testing(LinkId),
    Sent(LinkId),
}

/// All questions in flight.
#[derive(Debug)]
pub(crate) struct Asks {
    metaserver: Endpoint,
    asks: BTreeMap<u64, Ask>,
    last: u64,
}

impl Asks {
    pub(crate) fn new(metaserver: Endpoint) -> Asks {
        Asks { metaserver, asks: BTreeMap::new(), last: 0 }
    }

    /// Asks `whom`; none = the metaserver.
    pub(crate) fn add(
        &mut self,
        now: Time,
        (request, whom): (ClusterRequest, Option<Endpoint>),
        by: Time,
        reply: AskReply,
    ) {
        let whom = whom.unwrap_or_else(|| self.metaserver.clone());
        self.last += 1;
        let failure = "no connection could be established".to_owned();
        let state = State::Idle { due: now };
        self.asks.insert(self.last, Ask { request, whom, deadline: by, reply, state, failure });
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let due = |ask: &Ask| match ask.state {
            State::Idle { due } => due.min(ask.deadline),
            State::Dialling(_) | State::Testing(_) | State::Sent(_) => ask.deadline,
        };
        self.asks.values().map(due).min()
    }

    /// Ends overdue questions, and dials for waiting ones.
    pub(crate) fn step(&mut self, now: Time, pool: &mut Pool, transport: &mut impl Transport) {
        let overdue = self.asks.extract_if(.., |_, ask| ask.deadline <= now);
        for (_, ask) in overdue {
            let sent = matches!(ask.state, State::Sent(_));
            let reason =
                if sent { "the request timed out".to_owned() } else { ask.failure.clone() };
            ask.fail(reason);
        }
        for (&id, ask) in &mut self.asks {
            if !matches!(ask.state, State::Idle { due } if due <= now) {
                continue;
            }
            match pool.want_any(transport, &ask.whom) {
                Wish::Up(link) if !ask.request.is_idempotent() => {
                    ask.state = State::Testing(link);
                    transport.request(link, id, &ClusterRequest::View);
                }
                Wish::Up(link) => {
                    ask.state = State::Sent(link);
                    transport.request(link, id, &ask.request);
                }
                Wish::Dialling(link) => ask.state = State::Dialling(link),
            }
        }
    }

    pub(crate) fn on_up(&mut self, link: LinkId, transport: &mut impl Transport) {
        for (&id, ask) in &mut self.asks {
            if ask.state == State::Dialling(link) {
                ask.state = State::Sent(link);
                transport.request(link, id, &ask.request);
            }
        }
    }

    pub(crate) fn on_down(&mut self, now: Time, link: LinkId, reason: &str) {
        let hit = |ask: &Ask| ask.state == State::Sent(link) && ask.is_sent_once();
        for (_, ask) in self.asks.extract_if(.., |_, ask| hit(ask)) {
            ask.fail(reason.to_owned());
        }
        for ask in self.asks.values_mut() {
            if [State::Dialling(link), State::Testing(link), State::Sent(link)].contains(&ask.state)
            {
                reason.clone_into(&mut ask.failure);
                ask.state = State::Idle { due: now + REDIAL };
            }
        }
    }

    /// Ends the questions that have no link, because this client is revoked.
    pub(crate) fn on_revoked(&mut self, reason: &str) {
        let has_no_link = |ask: &Ask| matches!(ask.state, State::Idle { .. } | State::Dialling(_));
        for (_, ask) in self.asks.extract_if(.., |_, ask| has_no_link(ask)) {
            ask.fail(reason.to_owned());
        }
    }

    pub(crate) fn on_answer(
        &mut self,
        id: u64,
        answer: ClusterAnswer,
        transport: &mut impl Transport,
    ) {
        if let Some(ask) = self.asks.get_mut(&id)
            && let State::Testing(link) = ask.state
        {
            ask.state = State::Sent(link);
            transport.request(link, id, &ask.request);
        } else if let Some(ask) = self.asks.remove(&id) {
            // The caller may have dropped its future.
            let _ = ask.reply.send(Ok(answer));
        }
    }
}

impl Ask {
    fn is_sent_once(&self) -> bool {
        // A metaserver that does not know this question closes the link each time.
        !self.request.is_idempotent() || self.request == ClusterRequest::Credentials
    }

    fn fail(self, reason: String) {
        let unknown = !self.request.is_idempotent() && matches!(self.state, State::Sent(_));
        let error =
            if unknown { AskError::Unknown { reason } } else { AskError::Unanswered { reason } };
        let _ = self.reply.send(Err(error));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a link that died while it was quiet leaves no change unknown.
    //! Method: the link ends before, or after, its first answer.

    use tandem_protocol::types::ServerId;

    use super::*;
    use crate::connect::pool::tests::Dials;

    #[test]
    fn a_change_is_sent_only_on_a_link_that_answers() {
        for answers in [false, true] {
            let endpoint = Endpoint::server("demo", ServerId(1), ([127, 0, 0, 1], 1).into());
            let (mut pool, mut dials) = (Pool::new(1), Dials::default());
            pool.want_any(&mut dials, &endpoint);
            pool.up(LinkId(1), None, Vec::new());
            let (mut asks, (reply, mut outcome)) = (Asks::new(endpoint), oneshot::channel());
            let revive = ClusterRequest::Revive { sets: Vec::new() };
            asks.add(Time(0), (revive, None), Time(9), reply);
            asks.step(Time(0), &mut pool, &mut dials);
            if answers {
                asks.on_answer(1, ClusterAnswer::Noted, &mut dials);
            }
            asks.on_down(Time(1), LinkId(1), "reset");
            let unknown = Err(AskError::Unknown { reason: "reset".to_owned() });
            assert_eq!(outcome.try_recv().ok(), answers.then_some(unknown));
        }
    }
}
