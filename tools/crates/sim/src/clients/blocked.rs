//! Hosts the production `WaitQueues` on a session, as a sidecar does for `BLPOP` (rule 55).
//!
//! The polls and the pops are ordinary operations, and are checked as such.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::Machine;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::{Command, Outcome, Reply};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;
use tandem_session::blocking::{
    AttemptOutcome, WaitEffect, WaitInput, WaitInterest, WaitQueues, WaiterId, observation_of,
};
use tandem_session::session::SessionCallOutcome;

use super::collections::{list_step, standalone};
use crate::ClientId;
use crate::invariants::popped_once::popped_elements;
use crate::oracle::OperationId;
use crate::stats::counts::Count;
use crate::world::{Event, World};

/// Each blocked client pops another number of elements, because the simulator cannot tell equal
/// writes apart. So this is also the most clients.
const POP_COUNT_MAX: u64 = 4;

/// Shorter than in production, so that polls also time out in a short run.
pub const POLL_TIMEOUT: Span = Span::from_millis(2_000);

const CALL_TIMEOUT: Span = Span::from_millis(3_000);

/// The pause before the sidecar acts on a failed call.
const BACKOFF: Span = Span::from_millis(50);

/// A sidecar's blocked clients.
#[derive(Clone, Debug)]
pub struct BlockedClients {
    session: ClientId,
    queues: WaitQueues,
    last_id: u64,
    /// The number of elements that each client pops, and its deadline.
    clients: BTreeMap<WaiterId, (u64, Time)>,
    calls: BTreeMap<OperationId, BlockedCall>,
}

#[derive(Clone, Debug)]
enum BlockedCall {
    Poll(Key),
    Pop(WaiterId),
}

impl World {
    /// Adds the sidecar on which `block` waits.
    pub fn add_sidecar(&mut self) {
        self.blocked = Some(BlockedClients {
            session: self.add_client(None, None),
            queues: WaitQueues::default(),
            last_id: 0,
            clients: BTreeMap::new(),
            calls: BTreeMap::new(),
        });
    }

    /// Starts a blocking pop of `keys`, unless too many clients are blocked. After `timeout`, the
    /// client leaves at the next reply that the sidecar gets.
    pub fn block(&mut self, keys: BTreeSet<Key>, timeout: Span) {
        let deadline = self.now() + timeout;
        let Some(blocked) = &mut self.blocked else { return };
        let is_free = |count: &u64| blocked.clients.values().all(|it| it.0 != *count);
        let Some(count) = (1..=POP_COUNT_MAX).find(is_free) else { return };
        blocked.last_id += 1;
        let (id, kind) = (WaiterId(blocked.last_id), ValueKind::List);
        blocked.clients.insert(id, (count, deadline));
        self.wait_input(WaitInput::Join {
            id,
            keys,
            interest: WaitInterest::Elements { kind, count },
        });
    }

    #[must_use]
    pub fn blocked_clients(&self) -> usize {
        self.blocked.as_ref().map_or(0, |it| it.clients.len())
    }

    /// Whether the sidecar has no client, and no call in flight.
    #[must_use]
    pub fn is_sidecar_idle(&self) -> bool {
        self.blocked.as_ref().is_none_or(|it| it.clients.is_empty() && it.calls.is_empty())
    }

    /// Schedules the next input of the queues, if `operation` is one of their calls.
    pub(super) fn blocked_call_ended(
        &mut self,
        operation: OperationId,
        outcome: &SessionCallOutcome,
    ) {
        let Some(call) = self.blocked.as_mut().and_then(|it| it.calls.remove(&operation)) else {
            return;
        };
        let input = match (call, outcome) {
            (BlockedCall::Poll(key), SessionCallOutcome::Done(reply)) => {
                WaitInput::Observed { key, observation: observation_of(reply) }
            }
            (BlockedCall::Poll(key), _) => WaitInput::PollFailed { key },
            (BlockedCall::Pop(id), SessionCallOutcome::Done(reply)) => {
                let is_served = matches!(reply,
                    Reply::Executed { outcome: Outcome::Results(results), .. }
                        if popped_elements(results).next().is_some());
                self.counts.add(Count::BlockingPops, is_served.into());
                let outcome =
                    if is_served { AttemptOutcome::Served } else { AttemptOutcome::Empty };
                WaitInput::Attempted { id, outcome }
            }
            (BlockedCall::Pop(id), SessionCallOutcome::NotDone(_)) => {
                WaitInput::Attempted { id, outcome: AttemptOutcome::Failed }
            }
            (BlockedCall::Pop(id), SessionCallOutcome::Unknown(_)) => WaitInput::Leave { id },
        };
        let delay = if let SessionCallOutcome::Done(_) = outcome { Span::ZERO } else { BACKOFF };
        self.events.schedule(self.now() + delay, Event::Blocked(Box::new(input)));
    }

    /// Handles the end of a call. The clients that have timed out leave first.
    pub(crate) fn on_blocked_input(&mut self, input: WaitInput) {
        let (now, Some(blocked)) = (self.now(), &self.blocked) else { return };
        let expired = blocked.clients.iter().filter(|(_, it)| it.1 <= now).map(|(id, _)| *id);
        let is_popping =
            |id| blocked.calls.values().any(|it| matches!(it, BlockedCall::Pop(it) if *it == id));
        for id in Vec::from_iter(expired.filter(|id| !is_popping(*id))) {
            self.wait_input(WaitInput::Leave { id });
        }
        self.wait_input(input);
    }

    fn wait_input(&mut self, input: WaitInput) {
        let (now, Some(blocked)) = (self.now(), &mut self.blocked) else { return };
        if let WaitInput::Leave { id }
        | WaitInput::Attempted { id, outcome: AttemptOutcome::Served } = input
        {
            blocked.clients.remove(&id);
        }
        let mut effects = Vec::new();
        blocked.queues.handle(now, input, &mut effects);
        effects.into_iter().for_each(|effect| self.perform_wait_effect(effect));
    }

    fn perform_wait_effect(&mut self, effect: WaitEffect) {
        let operation = OperationId(self.next_operation());
        let Some(blocked) = &mut self.blocked else { return };
        let (call, command) = match effect {
            WaitEffect::Poll { key, mut command } => {
                if let Command::AwaitChange { timeout_ms, .. } = &mut command {
                    *timeout_ms = (POLL_TIMEOUT.as_millis() as u32).min(*timeout_ms);
                }
                (BlockedCall::Poll(key), command)
            }
            WaitEffect::Attempt { id, key } => {
                let pop = ListOperation::Pop { end: ListEnd::Left, count: blocked.clients[&id].0 };
                (BlockedCall::Pop(id), standalone(vec![list_step(&key, pop)]))
            }
        };
        blocked.calls.insert(operation, call);
        let session = blocked.session;
        self.submit(session, command, CALL_TIMEOUT);
    }
}
