//! Test builds only: an event loop that hands a client's operations to the simulator, whose
//! sessions and coordinators run them.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use futures_util::future::BoxFuture;
use tandem_os::clock;
use tandem_protocol::message::{
    Batch, ClusterAnswer, ClusterRequest, Command, NamespaceRequest, ScriptCall, SidecarRequest,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_protocol::view::View;
use tandem_protocol::wire::Limits;
use tandem_session::coordinator::{TransactionLimits, TransactionOutcome};
use tandem_session::session::SessionCallOutcome;
use tokio::sync::oneshot;

use super::alarms::Alarms;
use super::mailbox::{ClusterRequestRoute, EventLoopMessage, MailboxCloseGuard};
use crate::engine::pipeline::{ActivePipelines, PipelineIndex, TaggedCommand};
use crate::{AskError, Client, ClientOptions, Endpoint, TIMEOUT};

/// Runs the operations of a client. It names each with a number that is never used again.
pub trait SimulatedSession {
    fn submit(&mut self, command: Command, timeout: Span) -> u64;

    fn transact(
        &mut self,
        batch: Batch,
        script: Option<ScriptCall>,
        limits: TransactionLimits,
        timeout: Span,
    ) -> u64;

    /// Sends a request to the metaserver. It fails if `reply` is dropped.
    fn ask(
        &mut self,
        request: SidecarRequest,
        reply: oneshot::Sender<Result<ClusterAnswer, AskError>>,
    );

    /// Like `ask`, for a request that a server answers.
    fn ask_server(
        &mut self,
        server: ServerId,
        request: NamespaceRequest,
        reply: oneshot::Sender<Result<ClusterAnswer, AskError>>,
    );

    /// The application no longer waits for the operation.
    fn abandon(&mut self, operation: u64);

    /// Runs a background task of the client.
    fn spawn(&mut self, task: BoxFuture<'static, ()>);
}

/// The destination of an operation's outcome.
enum Waiter {
    Command(oneshot::Sender<SessionCallOutcome>),
    Pipeline { pipe: PipelineIndex, tag: u64, command: Command },
    Transaction(oneshot::Sender<TransactionOutcome>),
}

pub struct SimulatedEventLoop {
    inbox: MailboxCloseGuard,
    view: View,
    waiters: BTreeMap<u64, Waiter>,
    pipelines: ActivePipelines,
    alarms: Alarms,
}

impl SimulatedEventLoop {
    /// Also returns the client, whose random ID is `random`.
    #[must_use]
    pub fn new(view: View, limits: Limits, random: u128) -> (Client, SimulatedEventLoop) {
        let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let options = ClientOptions {
            cluster: String::new(),
            metaserver: Endpoint::server("", ServerId(1), nowhere),
            endpoints: Vec::new(),
            authority: PathBuf::new(),
            certificate: PathBuf::new(),
            key: PathBuf::new(),
            limits,
            timeout: TIMEOUT,
            outstanding_max: 4_096,
            connections: 1,
        };
        let (client, inbox) = Client::new(&options, random).expect("the options are valid");
        inbox.0.partitioner.get_or_init(|| view.spread());
        let event_loop = SimulatedEventLoop {
            inbox,
            view,
            waiters: BTreeMap::new(),
            pipelines: ActivePipelines::default(),
            alarms: Alarms::default(),
        };
        (client, event_loop)
    }

    /// The operations that have no outcome yet.
    pub fn operations(&self) -> impl Iterator<Item = u64> {
        self.waiters.keys().copied()
    }

    #[must_use]
    pub fn awaits(&self, operation: u64) -> bool {
        self.waiters.contains_key(&operation)
    }

    /// Passes the client's new and dropped operations to `session`, and rings the alarms.
    pub fn run(&mut self, session: &mut impl SimulatedSession) {
        let now = clock::now();
        let mut messages = Vec::new();
        self.inbox.0.take(&mut messages);
        for message in messages {
            match message {
                EventLoopMessage::Submit { command, by, reply, .. } => {
                    let operation = session.submit(command, by.since(now));
                    self.waiters.insert(operation, Waiter::Command(reply));
                }
                EventLoopMessage::Begin { batch, by, .. } => {
                    let (queue, commands) = batch.open();
                    let pipe = self.pipelines.join(queue, commands.len());
                    for TaggedCommand { tag, command } in commands {
                        let operation = session.submit(command.clone(), by.since(now));
                        self.waiters.insert(operation, Waiter::Pipeline { pipe, tag, command });
                    }
                }
                EventLoopMessage::Transact { batch, script, limits, by, reply, .. } => {
                    let operation =
                        session.transact(batch, script.map(|it| *it), limits, by.since(now));
                    self.waiters.insert(operation, Waiter::Transaction(reply));
                }
                EventLoopMessage::ClusterRequest {
                    request: ClusterRequest::Sidecar(request),
                    reply,
                    ..
                } => session.ask(request, reply),
                EventLoopMessage::ClusterRequest {
                    request: ClusterRequest::Namespaces(request),
                    route: ClusterRequestRoute::Worker(worker),
                    reply,
                    ..
                } => session.ask_server(worker.server, request, reply),
                EventLoopMessage::View { reply, .. } => drop(reply.send(Ok(self.view.clone()))),
                EventLoopMessage::Alarm { at, ring } => self.alarms.add(at, ring),
                EventLoopMessage::Spawn { task } => session.spawn(task),
                // All sessions of the client share one, and administrative requests fail.
                _ => {}
            }
        }
        for (&operation, waiter) in &self.waiters {
            let is_wanted = match waiter {
                Waiter::Command(reply) => !reply.is_closed(),
                Waiter::Pipeline { pipe, .. } => self.pipelines.is_wanted(*pipe),
                Waiter::Transaction(reply) => !reply.is_closed(),
            };
            if !is_wanted {
                session.abandon(operation);
            }
        }
        self.alarms.on_time(now);
    }

    /// Reports the outcome of a command. Returns false if the client did not submit it.
    pub fn on_outcome(&mut self, operation: u64, outcome: SessionCallOutcome) -> bool {
        match self.waiters.remove(&operation) {
            Some(Waiter::Command(reply)) => drop(reply.send(outcome)),
            Some(Waiter::Pipeline { pipe, tag, command }) => {
                self.pipelines.end(pipe, tag, &command, Some(outcome));
                self.pipelines.deliver();
            }
            Some(Waiter::Transaction(_)) | None => return false,
        }
        true
    }

    pub fn on_transaction_outcome(&mut self, operation: u64, outcome: TransactionOutcome) {
        if let Some(Waiter::Transaction(reply)) = self.waiters.remove(&operation) {
            drop(reply.send(outcome));
        }
    }
}
