//! Hosts the production `Coordinator` on a client's session (rules 36 to 41), or a
//! `StagingCoordinator`.
//!
//! The host can crash, pause or cancel between any two steps of a coordinator. Each call of the
//! coordinator is an ordinary operation, and is checked as one.

use std::collections::{BTreeSet, VecDeque};

use tandem_protocol::Machine;
use tandem_protocol::message::{Batch, ScriptCall, SizeLimits, StepAction, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_session::coordinator::{
    Coordinator, CoordinatorCall, CoordinatorEffect, CoordinatorInput, TransactionLimits,
    TransactionOutcome, TransactionSettings,
};
use tandem_session::session::{CallId, SessionCallOutcome, SessionInput, SessionMachine};

use super::ClientMachine;
use super::operations::OperationMode;
use super::staging::{StagingCoordinator, StagingPlan};
use crate::oracle::{Fact, OperationId, TransactionStep};
use crate::stats::counts::Count;
use crate::world::node::Input;
use crate::world::{Event, World};
use crate::{ClientId, Node};

/// The longest pause of a coordinator. It exceeds the timeouts of its first two attempts.
const PAUSE_MAX: Span = Span::from_millis(1_500);

/// The faults of a coordinator's host, each per million steps.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostFaults {
    pub crash_ppm: u64,
    pub pause_ppm: u64,
    pub cancel_ppm: u64,
}

/// A coordinator, and the steps that it has yet to take.
#[derive(Clone, Debug)]
pub struct RunningTransaction {
    pub client: ClientId,
    pub batch: Batch,
    /// The application has the outcome.
    pub is_reported: bool,
    is_cancelled: bool,
    coordinator: HostedCoordinator,
    faults: HostFaults,
    inputs: VecDeque<CoordinatorInput>,
    effects: VecDeque<CoordinatorEffect>,
    paused_until: Time,
}

#[derive(Clone, Debug)]
enum HostedCoordinator {
    TwoPhase(Box<Coordinator>),
    Staging(Box<StagingCoordinator>),
}

impl HostedCoordinator {
    fn machine(
        &mut self,
    ) -> &mut dyn Machine<Input = CoordinatorInput, Effect = CoordinatorEffect> {
        match self {
            HostedCoordinator::TwoPhase(coordinator) => &mut **coordinator,
            HostedCoordinator::Staging(coordinator) => &mut **coordinator,
        }
    }

    fn is_finished(&self) -> bool {
        match self {
            HostedCoordinator::TwoPhase(coordinator) => coordinator.is_finished(),
            HostedCoordinator::Staging(coordinator) => coordinator.is_finished(),
        }
    }

    fn wants_withdrawal(&self) -> bool {
        matches!(self, HostedCoordinator::TwoPhase(coordinator) if coordinator.wants_withdrawal())
    }
}

impl World {
    /// Starts a transaction on any keys. The timeout is measured by the client's clock.
    ///
    /// # Panics
    /// If the client has no production session.
    pub fn transact(
        &mut self,
        client: ClientId,
        batch: Batch,
        timeout: Span,
        faults: HostFaults,
    ) -> OperationId {
        self.transact_within(client, batch, None, TransactionLimits::default(), timeout, faults)
    }

    /// Like `transact`, with limits. `script` supplies the steps, if there is one.
    pub fn transact_within(
        &mut self,
        client: ClientId,
        batch: Batch,
        script: Option<ScriptCall>,
        limits: TransactionLimits,
        timeout: Span,
        faults: HostFaults,
    ) -> OperationId {
        self.host(client, batch, timeout, faults, |batch, settings, session, now| {
            let coordinator = Coordinator::new(batch, settings, |set| session.base(set));
            let coordinator = coordinator.with_limits(now, limits).with_script(script);
            HostedCoordinator::TwoPhase(Box::new(coordinator))
        })
    }

    /// Like `transact`, for a transaction that writes and is staged (rule 61).
    pub fn transact_staged(
        &mut self,
        client: ClientId,
        mut batch: Batch,
        plan: StagingPlan,
        timeout: Span,
        faults: HostFaults,
    ) -> OperationId {
        batch.steps.retain(|step| !matches!(step.action, StepAction::Merged(_)));
        self.host(client, batch, timeout, faults, |batch, settings, _, _| {
            HostedCoordinator::Staging(Box::new(StagingCoordinator::new(batch, plan, settings)))
        })
    }

    fn host(
        &mut self,
        client: ClientId,
        batch: Batch,
        timeout: Span,
        faults: HostFaults,
        create: impl FnOnce(Batch, TransactionSettings, &SessionMachine, Time) -> HostedCoordinator,
    ) -> OperationId {
        self.operation_last += 1;
        let id = OperationId(self.operation_last);
        self.record(Fact::Transacted { transaction: id, step: TransactionStep::Began(&batch) });
        let node = &self.clients[&client];
        let ClientMachine::Session(session) = &node.running.machine else {
            panic!("a coordinator needs a session");
        };
        let (key_bytes_max, value_bytes_max) =
            (self.settings.limits.key_bytes_max, self.settings.limits.value_bytes_max);
        let now = node.host.clock.read(self.events.now());
        let settings = TransactionSettings {
            nonce: TransactionNonce(u128::from(self.rng.next_u64() >> 32) << 32 | u128::from(id.0)),
            partitioner: self.settings.key_sets.into(),
            sizes: SizeLimits { key_bytes_max, value_bytes_max },
            deadline: now + timeout,
        };
        let transaction = RunningTransaction {
            client,
            coordinator: create(batch.clone(), settings, session, now),
            batch,
            is_reported: false,
            is_cancelled: false,
            faults,
            inputs: VecDeque::new(),
            effects: VecDeque::new(),
            paused_until: Time(0),
        };
        self.transactions.insert(id, transaction);
        self.events.schedule(self.now(), Event::Coordinate { transaction: id });
        id
    }

    /// Queues the outcome of a call for its coordinator, if that still runs.
    pub(super) fn coordinator_call_ended(
        &mut self,
        (transaction, call): (OperationId, CoordinatorCall),
        outcome: SessionCallOutcome,
    ) {
        if let Some(running) = self.transactions.get_mut(&transaction) {
            running.inputs.push_back(CoordinatorInput::Completed { call, outcome });
            self.events.schedule(self.now(), Event::Coordinate { transaction });
        }
    }

    /// Runs a coordinator until it waits, pauses or ends.
    pub(crate) fn coordinate(&mut self, id: OperationId) {
        let now = self.now();
        while let Some(it) = self.transactions.get_mut(&id).filter(|it| it.paused_until <= now) {
            let (client, clock) = (it.client, self.clients[&it.client].host.clock);
            let due = it.coordinator.machine().deadline().map(|deadline| clock.when(deadline));
            if it.effects.is_empty() && it.inputs.is_empty() && due.is_none_or(|due| due > now) {
                if it.coordinator.is_finished() {
                    self.transactions.remove(&id);
                } else if let Some(due) = due {
                    self.events.schedule(due, Event::Coordinate { transaction: id });
                }
                return;
            }
            if self.rng.chance(it.faults.crash_ppm) {
                return self.crash_coordinator(id);
            }
            if self.rng.chance(it.faults.pause_ppm) {
                let longest = PAUSE_MAX.scaled(1, 1 << self.rng.below(6));
                it.paused_until = now + self.rng.span(Span::from_micros(1), longest);
                self.events.schedule(it.paused_until, Event::Coordinate { transaction: id });
                return self.counts.add(Count::CoordinatorPauses, 1);
            }
            if self.rng.chance(it.faults.cancel_ppm) {
                it.inputs.push_back(CoordinatorInput::Cancel);
            }
            if let Some(effect) = it.effects.pop_front() {
                self.trace.log(now, || format!("    c{} {id:?} {effect:?}", client.0));
                self.perform_coordinator(id, client, effect);
            } else {
                let input = it.inputs.pop_front().unwrap_or(CoordinatorInput::Tick);
                self.trace.step(now, Node::Client(client), &input);
                let mut effects = Vec::new();
                it.coordinator.machine().handle(clock.read(now), input, &mut effects);
                it.effects.extend(effects);
                if it.coordinator.wants_withdrawal() {
                    self.withdraw_calls(id, client);
                }
            }
        }
    }

    /// Aborts a transaction, unless it is already committing.
    pub(super) fn cancel_transaction(&mut self, id: OperationId) {
        if let Some(transaction) = self.transactions.get_mut(&id)
            && !std::mem::replace(&mut transaction.is_cancelled, true)
        {
            transaction.inputs.push_back(CoordinatorInput::Cancel);
            self.events.schedule(self.now(), Event::Coordinate { transaction: id });
        }
    }

    /// Ends the calls of a transaction that no server can have applied.
    fn withdraw_calls(&mut self, id: OperationId, client: ClientId) {
        let Some(running) = self.clients.get_mut(&client).map(|node| &mut node.running) else {
            return;
        };
        let ClientMachine::Session(session) = &mut running.machine else { return };
        let (process, mut effects) = (running.number, Vec::new());
        for (operation, in_flight) in &running.in_flight {
            if in_flight.coordinator.is_some_and(|(owner, _)| owner == id) {
                session.withdraw(CallId(operation.0), &mut effects);
            }
        }
        self.perform_client_effects(client, effects);
        self.deliver_input(Node::Client(client), process, Input::Client(SessionInput::Tick));
    }

    /// Drops a coordinator. Its calls in flight continue, as they do when an application drops it.
    pub fn crash_coordinator(&mut self, id: OperationId) {
        let Some(transaction) = self.transactions.remove(&id) else { return };
        self.trace.log(self.events.now(), || format!("*** the coordinator of {id:?} crashes"));
        self.counts.add(Count::CoordinatorCrashes, 1);
        if !transaction.is_reported {
            self.record(Fact::Transacted { transaction: id, step: TransactionStep::Ended(None) });
            self.schedule_next_operation(transaction.client);
        }
    }

    fn perform_coordinator(
        &mut self,
        id: OperationId,
        client: ClientId,
        effect: CoordinatorEffect,
    ) {
        let now = self.clients[&client].host.clock.read(self.now());
        match effect {
            CoordinatorEffect::Submit { call, command, deadline } => {
                let (mode, timeout) = (OperationMode::Strict, deadline.since(now));
                self.submit_for(client, command, mode, timeout, Some((id, call)));
            }
            CoordinatorEffect::Resolve { command, deadline } => {
                self.submit_unrecorded(client, command, deadline);
            }
            CoordinatorEffect::Complete(outcome) => self.report_transaction(id, client, outcome),
        }
    }

    fn report_transaction(
        &mut self,
        id: OperationId,
        client: ClientId,
        outcome: TransactionOutcome,
    ) {
        let step = TransactionStep::Ended(Some(&outcome));
        self.record(Fact::Transacted { transaction: id, step });
        let Some(transaction) = self.transactions.get_mut(&id) else { return };
        transaction.is_reported = true;
        let sets: BTreeSet<_> =
            transaction.batch.keys().map(|key| self.truth.key_set(key)).collect();
        let is_cross_shard = sets.len() > 1;
        let count = match outcome {
            TransactionOutcome::Committed { position: None, .. } => Some(Count::CrossShardReads),
            TransactionOutcome::ConditionFailed { .. } => Some(Count::CrossShardFailedConditions),
            TransactionOutcome::Unknown(_) => Some(Count::CrossShardUnknownOutcomes),
            TransactionOutcome::Committed { .. }
            | TransactionOutcome::Script(_)
            | TransactionOutcome::NotDone(_) => None,
        };
        count.into_iter().for_each(|count| self.counts.add(count, is_cross_shard.into()));
        if let Some(node) = self.clients.get_mut(&client).filter(|it| it.running.workload.is_none())
        {
            node.running.transaction_outcomes.insert(id, outcome);
        }
        self.schedule_next_operation(client);
    }
}
