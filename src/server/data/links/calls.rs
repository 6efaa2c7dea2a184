//! Calls: the requests that one key set sends to the primary of another (rules 39, 40 and 45).
//!
//! ```text
//!   WorkerEffect::Call --+-- another server: a connection for calls --+--> WorkerInput::Request
//!                        +-- this server: the worker's `CallInbox` ---+            |
//!   WorkerInput::CallDone <---------------- the same way back ---------------------+
//! ```
//!
//! Delivery is best effort, because the state machine retries. A call is dropped if a queue is full
//! or its connection fails. A connection is dialled by the first call, and closed when it is idle,
//! so that its keepalives do not wake an idle cluster. It starts at the worker's own port, which
//! gives it the priority of a cluster member in the peer's admission queue.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};

use tandem_net::{CloseReason, FrameHandler, QuicConnection, StreamLane};
use tandem_os::clock;
use tandem_protocol::message::{Command, LinkPurpose, Reply, Request};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId, Member, RequestHandle, WorkerId};
use tandem_protocol::wire::{self, Frame};
use tandem_replication::effect::{CallToken, WorkerInput};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::super::client_usage::ClientSlot;
use super::super::request_observer::RequestArrival;
use super::super::thread::WorkerDriver;
use super::dial;

/// The limit of a worker's unanswered calls. Beyond it, the oldest is forgotten.
const UNANSWERED_MAX: usize = 16_384;

/// The limit of the messages in a `CallInbox`.
const INBOX_MESSAGES_MAX: usize = 16_384;

/// The limits of the calls that wait for a dial, and of the bytes that wait in a connection.
const DIAL_QUEUE_CALLS_MAX: usize = 1_024;
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// A connection is closed when it has sent no call for this long.
const IDLE_TIMEOUT: Span = Span::from_millis(5_000);

/// The pause after a failed dial.
const REDIAL_DELAY: Span = Span::from_millis(50);

/// The key set that waits for a reply, and its name for the call.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub set: KeySet,
    pub token: CallToken,
}

/// The worker that receives a call.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Callee {
    pub member: Member,
    pub address: SocketAddr,
}

/// The calls that one worker has made.
#[derive(Default)]
pub struct OutboundCalls {
    /// By request ID, which increases.
    unanswered: BTreeMap<u64, Caller>,
    last_id: u64,
    links: BTreeMap<Callee, CallLink>,
}

struct CallLink {
    state: CallLinkState,
    last_used: Time,
}

enum CallLinkState {
    Dialling { queued: Vec<(u64, Request)> },
    Up(QuicConnection),
}

impl OutboundCalls {
    /// Registers a call, and returns its request ID.
    pub fn register(&mut self, caller: Caller) -> u64 {
        if self.unanswered.len() >= UNANSWERED_MAX {
            self.unanswered.pop_first();
        }
        self.last_id += 1;
        self.unanswered.insert(self.last_id, caller);
        self.last_id
    }

    /// Sends a registered call to a worker of another server.
    pub fn send(&mut self, driver: &WorkerDriver, to: Callee, id: u64, command: Command) {
        let now = clock::now();
        let link = self.links.entry(to).or_insert_with(|| {
            spawn_local(run_link(driver.clone(), to));
            CallLink { state: CallLinkState::Dialling { queued: Vec::new() }, last_used: now }
        });
        link.last_used = now;
        let request = Request::new(command);
        match &mut link.state {
            CallLinkState::Up(connection) => send_request(connection, id, &request),
            CallLinkState::Dialling { queued } if queued.len() < DIAL_QUEUE_CALLS_MAX => {
                queued.push((id, request));
            }
            CallLinkState::Dialling { .. } => {}
        }
    }

    fn on_link_up(&mut self, to: Callee, connection: &QuicConnection) {
        let link = self.links.get_mut(&to).expect("only a link's task removes the link");
        let state = std::mem::replace(&mut link.state, CallLinkState::Up(connection.clone()));
        if let CallLinkState::Dialling { queued } = state {
            queued.iter().for_each(|(id, request)| send_request(connection, *id, request));
        }
    }
}

fn send_request(connection: &QuicConnection, id: u64, request: &Request) {
    if connection.queued_bytes() > QUEUE_BYTES_MAX {
        return;
    }
    let sent = connection.send(StreamLane::Control, |buffer, limits| {
        wire::encode_command(buffer, limits, id, request)
    });
    if let Err(error) = sent {
        tracing::debug!("cannot send a call: {error}");
    }
}

/// Passes a reply to the key set that made the call.
fn complete(driver: &WorkerDriver, id: u64, reply: Reply) {
    let caller = driver.with(|_, runtime| runtime.calls.unanswered.remove(&id));
    if let Some(Caller { set, token }) = caller {
        driver.input(WorkerInput::CallDone { set, token, reply });
    }
}

/// Dials `to` once, and runs the connection until it fails or is idle.
async fn run_link(driver: WorkerDriver, to: Callee) {
    match dial::dial_worker(&driver, to.member, to.address, LinkPurpose::Calls).await {
        Ok(connection) => {
            driver.with(|_, runtime| runtime.calls.on_link_up(to, &connection));
            tokio::select! {
                biased;
                reason = connection.clone().run(CallReplyReader(driver.clone())) => {
                    tracing::debug!(peer = %to.member, "call connection closed: {reason}");
                }
                () = until_idle(&driver, to) => connection.close(CloseReason::Done),
            }
        }
        Err(error) => {
            tracing::debug!(peer = %to.member, "cannot connect for a call: {error:#}");
            sleep(REDIAL_DELAY.into()).await;
        }
    }
    driver.with(|_, runtime| runtime.calls.links.remove(&to));
}

async fn until_idle(driver: &WorkerDriver, to: Callee) {
    loop {
        let due = driver.with(|_, runtime| runtime.calls.links[&to].last_used) + IDLE_TIMEOUT;
        let now = clock::now();
        if due <= now {
            return;
        }
        sleep(due.since(now).into()).await;
    }
}

/// Reads the replies on a connection for calls.
struct CallReplyReader(WorkerDriver);

impl FrameHandler for CallReplyReader {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        let id = frame.request;
        complete(&self.0, id, wire::decode_reply(frame).map_err(CloseReason::Wire)?);
        Ok(())
    }

    fn on_batch_end(&mut self) {
        self.0.settle();
    }
}

/// A message between two workers of one process, or from a worker to itself.
pub enum LocalCallMessage {
    Call { from: WorkerId, id: u64, command: Command },
    Reply { id: u64, reply: Reply },
}

/// A worker's queue of `LocalCallMessage`s. These bypass the network, because a server cannot
/// always reach its own advertised address, for example behind NAT.
pub struct CallInbox {
    sender: mpsc::Sender<LocalCallMessage>,
    /// Until the worker starts.
    receiver: Mutex<Option<mpsc::Receiver<LocalCallMessage>>>,
}

impl Default for CallInbox {
    fn default() -> CallInbox {
        let (sender, receiver) = mpsc::channel(INBOX_MESSAGES_MAX);
        CallInbox { sender, receiver: Mutex::new(Some(receiver)) }
    }
}

impl CallInbox {
    /// Queues a message, or drops it if the inbox is full or its worker has ended.
    pub fn post(&self, message: LocalCallMessage) {
        let _ = self.sender.try_send(message);
    }
}

/// The link on which the calls of a worker of this process arrive. Connections count up from 1.
fn local_link(worker: WorkerId) -> LinkId {
    LinkId(u64::MAX - u64::from(worker.0))
}

/// The inverse of `local_link`. Returns `None` for a connection.
pub fn local_caller(link: LinkId) -> Option<WorkerId> {
    u16::try_from(u64::MAX - link.0).ok().map(WorkerId)
}

/// Handles the messages in the worker's `CallInbox`, for the life of the worker.
pub async fn serve_inbox(driver: WorkerDriver) {
    let (receiver, metrics) = driver.with(|_, runtime| {
        let inbox = &runtime.context().call_inboxes[usize::from(runtime.worker().0)];
        let receiver = inbox.receiver.lock().unwrap_or_else(PoisonError::into_inner).take();
        (receiver, runtime.metrics.clone())
    });
    let mut receiver = receiver.expect("a worker starts once");
    while let Some(message) = receiver.recv().await {
        match message {
            LocalCallMessage::Call { from, id, command } => {
                let handle = RequestHandle { link: local_link(from), request: id };
                let arrival = RequestArrival { client: ClientSlot::SERVERS, at: clock::now() };
                metrics.on_request(arrival.client, &command);
                driver.with(|machine, runtime| {
                    let partitioner = machine.view().spread();
                    let set = (partitioner.count > 0).then(|| command.set_in(partitioner));
                    runtime.observer.on_dispatch(arrival, handle, set, &command);
                });
                driver.input(WorkerInput::Request { handle, request: Request::new(command) });
            }
            LocalCallMessage::Reply { id, reply } => complete(&driver, id, reply),
        }
        driver.settle();
    }
}
