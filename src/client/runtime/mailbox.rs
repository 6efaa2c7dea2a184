//! The queue of commands from the API's handles, on any thread, to the event loop.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use futures_util::future::BoxFuture;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{
    self, AckLevel, Batch, CertificateId, ClusterRequest, ReadConsistency, Request, ScriptCall,
    WorkerAddress,
};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;
use tandem_protocol::view::View;
use tandem_protocol::wire::Limits;
use tandem_session::coordinator::{TransactionLimits, TransactionOutcome};
use tandem_session::session::{SessionCallOutcome, SessionSettings};
use tokio::sync::{Notify, oneshot};

use crate::api::handle::{ReadFrom, WriteTo};
use crate::connect::pool::SessionSlot;
use crate::engine::MemoryPool;
use crate::engine::pipeline::PipelineBatch;
use crate::engine::reservation_clock::ReservationClock;
use crate::runtime::cluster_requests::ClusterAnswerSender;
use crate::runtime::slots::{SlotAllocator, VacantSlot};

/// The consistency options of a session handle.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ConsistencyOptions {
    pub(crate) reads: ReadFrom,
    pub(crate) writes: WriteTo,
}

impl ConsistencyOptions {
    /// Returns the request for `command`, with the options that apply to it.
    #[inline]
    pub(crate) fn request(self, command: message::Command) -> Request {
        let consistency = match self.reads {
            ReadFrom::Primary => ReadConsistency::Linearizable,
            ReadFrom::Any { age_max } => ReadConsistency::follower(age_max.into()),
            ReadFrom::Confirmed => ReadConsistency::Confirmed,
        };
        let ack_level = match self.writes {
            WriteTo::Every => AckLevel::Every,
            WriteTo::Primary => AckLevel::Primary,
        };
        Request::with_levels(command, consistency, ack_level)
    }
}

/// The purpose of a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum SessionPurpose {
    Operations,
    Watch,
    /// Renewals and long polls of all leases. This session lives as long as the client.
    Background,
}

/// The process that gets a cluster request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClusterRequestRoute {
    Metaserver,
    Primary(KeySet),
    Worker(WorkerAddress),
}

/// A command from a handle to the loop.
pub(crate) enum EventLoopMessage {
    Open {
        vacant: VacantSlot,
        settings: SessionSettings,
        used_for: SessionPurpose,
    },
    Submit {
        slot: SessionSlot,
        command: message::Command,
        terms: ConsistencyOptions,
        by: Time,
        reply: oneshot::Sender<SessionCallOutcome>,
    },
    /// Operations of a pipeline.
    Begin {
        slot: SessionSlot,
        batch: PipelineBatch,
        terms: ConsistencyOptions,
        by: Time,
    },
    /// A transaction on any keys. The client must have a view.
    Transact {
        slot: SessionSlot,
        batch: Batch,
        script: Option<Box<ScriptCall>>,
        limits: TransactionLimits,
        by: Time,
        reply: oneshot::Sender<TransactionOutcome>,
    },
    /// The future of one of the session's transactions was dropped.
    TransactionDropped {
        slot: SessionSlot,
    },
    Close {
        slot: SessionSlot,
    },
    ClusterRequest {
        request: ClusterRequest,
        route: ClusterRequestRoute,
        by: Time,
        reply: ClusterAnswerSender,
    },
    /// Returns the client's current view. Waits if the client has none yet.
    View {
        by: Time,
        reply: ViewSender,
    },
    /// A timer for handles, which have no runtime.
    Alarm {
        at: Time,
        ring: oneshot::Sender<()>,
    },
    /// Runs a task on the event loop's runtime, at most until the event loop exits.
    Spawn {
        task: BoxFuture<'static, ()>,
    },
    Stop {
        done: Option<oneshot::Sender<()>>,
    },
}

impl EventLoopMessage {
    /// The number of operations that the command starts.
    pub(crate) fn operations(&self) -> usize {
        match self {
            EventLoopMessage::Submit { .. } | EventLoopMessage::Transact { .. } => 1,
            EventLoopMessage::Begin { batch, .. } => batch.len(),
            EventLoopMessage::Open { .. }
            | EventLoopMessage::TransactionDropped { .. }
            | EventLoopMessage::Close { .. }
            | EventLoopMessage::ClusterRequest { .. }
            | EventLoopMessage::View { .. }
            | EventLoopMessage::Alarm { .. }
            | EventLoopMessage::Spawn { .. }
            | EventLoopMessage::Stop { .. } => 0,
        }
    }
}

/// A view, or why none was found.
pub(crate) type ViewSender = oneshot::Sender<Result<View, String>>;

/// The command queue, and the status that the event loop publishes to handles.
pub(crate) struct EventLoopMailbox {
    /// `None` once the event loop has exited. Later commands are dropped, which fails their
    /// replies.
    commands: Mutex<Option<Vec<EventLoopMessage>>>,
    pub(crate) notify: Notify,
    on_close: Notify,
    /// Handles take slots, and the event loop releases them.
    slots: Mutex<SlotAllocator>,
    /// Why the last dial failed.
    failure: Mutex<Option<String>>,
    /// Why the cluster refuses this client, if a dial was refused and none has succeeded since.
    revocation: Mutex<Option<String>>,
    metaserver_certificate: Mutex<Option<CertificateId>>,
    /// From the first view. It never changes.
    pub(crate) partitioner: OnceLock<Partitioner>,
    /// See `Client::share_memory`.
    pub(crate) memory: OnceLock<Arc<MemoryPool>>,
    pub(crate) reservation_clock: ReservationClock,
    /// See `Client::take_two_phase_commits`.
    pub(crate) two_phase_commits: Mutex<BTreeMap<Keyspace, u64>>,
    /// From the options, until a metaserver reports them.
    key_bytes_max: AtomicU32,
    value_bytes_max: AtomicU32,
    /// As in `ServerLimits`.
    pub(crate) paged_bytes_max: AtomicU32,
}

impl Default for EventLoopMailbox {
    fn default() -> EventLoopMailbox {
        EventLoopMailbox {
            commands: Mutex::new(Some(Vec::new())),
            notify: Notify::new(),
            on_close: Notify::new(),
            slots: Mutex::default(),
            failure: Mutex::default(),
            revocation: Mutex::default(),
            metaserver_certificate: Mutex::default(),
            partitioner: OnceLock::new(),
            memory: OnceLock::new(),
            key_bytes_max: AtomicU32::new(0),
            value_bytes_max: AtomicU32::new(0),
            paged_bytes_max: AtomicU32::new(0),
            reservation_clock: ReservationClock::default(),
            two_phase_commits: Mutex::default(),
        }
    }
}

/// Closes the mailbox when the event loop exits, panics or is dropped.
pub(crate) struct MailboxCloseGuard(pub(crate) Arc<EventLoopMailbox>);

impl Drop for MailboxCloseGuard {
    fn drop(&mut self) {
        let commands = &self.0.commands;
        let unread = commands.lock().unwrap_or_else(PoisonError::into_inner).take();
        // Dropped without the lock, because a command may own the last handle of something.
        drop(unread);
        self.0.on_close.notify_waiters();
    }
}

impl EventLoopMailbox {
    pub(crate) fn count_two_phase_commits(&self, keyspaces: impl IntoIterator<Item = Keyspace>) {
        let mut counts = self.two_phase_commits.lock().unwrap_or_else(PoisonError::into_inner);
        keyspaces.into_iter().for_each(|keyspace| *counts.entry(keyspace).or_default() += 1);
    }

    pub(crate) fn post(&self, command: EventLoopMessage) {
        let mut commands = self.commands.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(queue) = &mut *commands else {
            // Dropped without the lock, because the drop wakes the task that waits for the reply.
            drop(commands);
            drop(command);
            return;
        };
        if queue.is_empty() {
            self.notify.notify_one();
        }
        queue.push(command);
    }

    pub(crate) fn slots(&self) -> MutexGuard<'_, SlotAllocator> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.commands.lock().unwrap_or_else(PoisonError::into_inner).is_none()
    }

    /// Waits until the event loop has exited.
    pub(crate) async fn closed(&self) {
        let notified = self.on_close.notified();
        if !self.is_closed() {
            notified.await;
        }
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    pub(crate) fn revocation(&self) -> Option<String> {
        self.revocation.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_revocation(&self, reason: Option<String>) {
        *self.revocation.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }

    pub(crate) fn metaserver_certificate(&self) -> Option<CertificateId> {
        *self.metaserver_certificate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_metaserver_certificate(&self, id: CertificateId) {
        *self.metaserver_certificate.lock().unwrap_or_else(PoisonError::into_inner) = Some(id);
    }

    #[inline]
    pub(crate) fn size_limits(&self) -> Limits {
        Limits {
            key_bytes_max: self.key_bytes_max.load(Ordering::Relaxed),
            value_bytes_max: self.value_bytes_max.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn set_size_limits(&self, key_bytes_max: u32, value_bytes_max: u32) {
        self.key_bytes_max.store(key_bytes_max, Ordering::Relaxed);
        self.value_bytes_max.store(value_bytes_max, Ordering::Relaxed);
    }

    /// Moves all commands, oldest first, into `into`, which must be empty.
    pub(crate) fn take(&self, into: &mut Vec<EventLoopMessage>) {
        let mut commands = self.commands.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(commands) = &mut *commands {
            std::mem::swap(commands, into);
        }
    }
}
