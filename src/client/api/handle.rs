//! The handles that applications use: `Client` and `Session`.

use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::limits::KEY_SETS_MAX;
use tandem_protocol::message::{
    CertificateId, ClusterAnswer, ClusterRefusal, ClusterRequest, ClusterRequestTarget, Command,
    Expect, Refusal, WorkerAddress, WriteStatus,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, Position, SessionId, Value};
use tandem_protocol::view::View;
use tandem_protocol::wire::Limits;
use tandem_session::session::{NotDoneReason, SessionCallOutcome, SessionSettings};
use tokio::sync::{Semaphore, oneshot};

use super::answers::{CasAnswer, Count, Deleted, ErrorContext, Read, Write};
use super::error::Result;
use super::scan::{Scan, ScanOptions};
use super::snapshot::Snapshot;
use crate::compat::ttl_list::list_ttls;
use crate::compat::{MetaAnswer, MetaRequest, NotDone};
use crate::connect::pool::SessionSlot;
use crate::engine::Recipient;
use crate::engine::pipeline::PipelineBatch;
use crate::engine::{Engine, MemoryShare};
use crate::runtime::cluster_requests::AskError;
use crate::runtime::mailbox::{
    self, ClusterRequestRoute, ConsistencyOptions, EventLoopMailbox, SessionPurpose,
};
use crate::runtime::slots::SLOTS_MAX;

/// Each lease or lock waiter has at most one request in flight in the background.
const BACKGROUND_OUTSTANDING_MAX: usize = 1 << 20;

/// A handle to a cluster. Run operations on a [`Session`] from [`Client::session`].
///
/// Clones are cheap and share the same connections. The client shuts down when the last clone and
/// the last session are dropped.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<SharedClientState>,
}

/// The state that all handles of a client share.
pub(crate) struct SharedClientState {
    pub(crate) mailbox: Arc<EventLoopMailbox>,
    /// The random upper bits of all session IDs, which make them unique across clients.
    pub(crate) origin: u128,
    /// The number of sessions that were opened.
    pub(crate) sessions: AtomicU64,
    pub(crate) unique_ids: AtomicU64,
    /// The session for `SessionPurpose::Background`, which is opened on first use.
    pub(crate) background_slot: OnceLock<SessionSlot>,
    pub(crate) timeout: Span,
    pub(crate) outstanding_max: usize,
}

impl Drop for SharedClientState {
    fn drop(&mut self) {
        self.mailbox.post(mailbox::EventLoopMessage::Stop { done: None });
    }
}

impl Client {
    /// Opens a new session. This does not contact the cluster.
    ///
    /// # Panics
    /// Panics if the client has more than about 16 million sessions open at once.
    #[must_use]
    pub fn session(&self) -> Session {
        self.open(SessionPurpose::Operations)
    }

    pub(crate) fn open(&self, used_for: SessionPurpose) -> Session {
        self.handle_to(self.open_slot(used_for))
    }

    pub(crate) fn open_slot(&self, used_for: SessionPurpose) -> SessionSlot {
        let vacant = self.shared.mailbox.slots().take();
        let Some(vacant) = vacant else {
            // A closed client releases no slots, and fails the operations of every slot.
            assert!(self.has_stopped(), "a client has at most {SLOTS_MAX} open sessions");
            return SessionSlot(0);
        };
        let number = self.shared.sessions.fetch_add(1, Ordering::Relaxed);
        let id = SessionId(self.shared.origin.wrapping_add(number.into()));
        let mut settings = SessionSettings::new(id, (id.0 ^ (id.0 >> 64)) as u64);
        settings.outstanding_max = match used_for {
            SessionPurpose::Operations => self.shared.outstanding_max,
            SessionPurpose::Watch => KEY_SETS_MAX.into(),
            SessionPurpose::Background => BACKGROUND_OUTSTANDING_MAX,
        };
        self.shared.mailbox.post(mailbox::EventLoopMessage::Open { vacant, settings, used_for });
        vacant.slot
    }

    pub(crate) fn handle_to(&self, slot: SessionSlot) -> Session {
        let batch_permits = Semaphore::new((self.shared.outstanding_max / 2).max(1));
        let open = Arc::new(SessionGuard { client: self.clone(), slot, batch_permits });
        let timeout = self.shared.timeout;
        let terms = ConsistencyOptions::default();
        Session { open, timeout, commit_timeout: None, recipients: None, memory_share: None, terms }
    }

    /// Returns the cluster's maximum key and value sizes. A client without a `cluster.toml` gets
    /// them with its first [`view`](Self::view), and assumes the highest limits until then. A
    /// client from a [`ClientBuilder`](crate::ClientBuilder) follows later changes.
    #[inline]
    #[must_use]
    pub fn limits(&self) -> Limits {
        let rows = self.row_limits();
        let paged = &self.shared.mailbox.paged_bytes_max;
        Limits { value_bytes_max: rows.value_bytes_max.max(paged.load(Ordering::Relaxed)), ..rows }
    }

    /// The limits of one request. A longer value is stored in pages (rule 63).
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn row_limits(&self) -> Limits {
        self.shared.mailbox.size_limits()
    }

    /// Sets the limit on values that are stored in pages.
    #[doc(hidden)]
    pub fn set_paged_bytes_max(&self, bytes_max: u32) {
        self.shared.mailbox.paged_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Returns the latest cluster topology known to the client, and fetches it if none is cached.
    ///
    /// # Errors
    /// No endpoint responded within `timeout`. The message describes the last failure.
    pub async fn view(&self, timeout: Duration) -> std::result::Result<View, String> {
        let (reply, answer) = oneshot::channel();
        self.shared.mailbox.post(mailbox::EventLoopMessage::View { by: by(timeout.into()), reply });
        answer.await.unwrap_or_else(|_| Err("the client was closed".to_owned()))
    }

    /// Sends a status or administrative request to the metaserver. [`Client::request`] supports
    /// more request types.
    ///
    /// # Errors
    /// The metaserver did not respond within `timeout`. A refusal is returned as `Ok`.
    pub async fn ask(
        &self,
        request: MetaRequest,
        timeout: Duration,
    ) -> std::result::Result<MetaAnswer, AskError> {
        let answer = MetaAnswer::of(self.request(request.into(), timeout).await?);
        answer.ok_or_else(|| AskError::Unknown { reason: "unexpected type of response".to_owned() })
    }

    /// Sends any status or administrative request to the metaserver. Later versions add response
    /// variants, so a `match` needs a wildcard arm.
    ///
    /// # Errors
    /// See [`Client::ask`].
    pub async fn request(
        &self,
        request: ClusterRequest,
        timeout: Duration,
    ) -> std::result::Result<ClusterAnswer, AskError> {
        if let ClusterRequest::Lifetimes { set } = request {
            return list_ttls(&self.session().with_timeout(timeout), set).await;
        }
        let route = match request.target() {
            ClusterRequestTarget::Primary(set) => ClusterRequestRoute::Primary(set),
            _ => ClusterRequestRoute::Metaserver,
        };
        self.send_request(request, route, timeout).await
    }

    /// Checks that a worker responds. The ping is sent before the future is polled.
    #[doc(hidden)]
    pub fn ping(
        &self,
        worker: WorkerAddress,
        timeout: Duration,
    ) -> impl Future<Output = std::result::Result<ClusterAnswer, AskError>> + use<> {
        self.send_request(ClusterRequest::Ping, ClusterRequestRoute::Worker(worker), timeout)
    }

    pub(crate) fn send_request(
        &self,
        request: ClusterRequest,
        route: ClusterRequestRoute,
        timeout: Duration,
    ) -> impl Future<Output = std::result::Result<ClusterAnswer, AskError>> + use<> {
        let (reply, answer) = oneshot::channel();
        self.shared.mailbox.post(mailbox::EventLoopMessage::ClusterRequest {
            request,
            route,
            by: by(timeout.into()),
            reply,
        });
        let closed = || Err(AskError::Unknown { reason: "the client was closed".to_owned() });
        async move { answer.await.unwrap_or_else(|_| closed()) }
    }

    /// Returns the most recent connection error, if any. Use it to diagnose an operation that timed
    /// out while connecting. If the client has stopped itself, this returns the reason.
    #[must_use]
    pub fn last_failure(&self) -> Option<String> {
        self.shared.mailbox.failure()
    }

    /// Returns the cluster's message if this client's certificate is revoked or its identity was
    /// removed. Operations then fail immediately, and
    /// [`Error::is_forbidden`](crate::Error::is_forbidden) returns true. The next successful
    /// connection clears the message.
    #[must_use]
    pub fn revocation(&self) -> Option<String> {
        self.shared.mailbox.revocation()
    }

    /// Returns the ID of the certificate that the metaserver presented on the latest connection.
    #[must_use]
    pub fn metaserver_certificate(&self) -> Option<CertificateId> {
        self.shared.mailbox.metaserver_certificate()
    }

    /// Waits until the client has stopped, and returns the reason.
    ///
    /// A client stops itself only if the cluster was re-created, because revisions, locks and watch
    /// positions from the old cluster are invalid in the new cluster. All operations then fail with
    /// [`Error::Closed`](crate::Error::Closed).
    pub async fn stopped(&self) -> String {
        self.shared.mailbox.closed().await;
        self.last_failure().unwrap_or_else(|| "the client was closed".to_owned())
    }

    /// Whether the client has stopped.
    #[doc(hidden)]
    pub fn has_stopped(&self) -> bool {
        self.shared.mailbox.is_closed()
    }

    /// Closes the client, its clones and its connections. Operations in flight fail with
    /// [`Error::Closed`](crate::Error::Closed). Transactions and abandoned lock waiters first
    /// release their locks, which takes at most half a second.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        self.shared.mailbox.post(mailbox::EventLoopMessage::Stop { done: Some(done) });
        // The event loop signals by dropping the sender.
        let _ = closed.await;
    }
}

/// Converts a timeout to a deadline.
fn by(timeout: Span) -> Time {
    clock::now() + timeout
}

/// Converts a TTL to milliseconds, at least 1, because servers refuse zero.
pub(crate) fn milliseconds(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Closes the session in the event loop when the last handle is dropped.
struct SessionGuard {
    client: Client,
    slot: SessionSlot,
    /// Limits the batches of all handles to half of the session's operations in flight. The other
    /// half is reserved for single operations.
    batch_permits: Semaphore,
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let shared = &self.client.shared;
        if shared.background_slot.get() != Some(&self.slot) {
            shared.mailbox.post(mailbox::EventLoopMessage::Close { slot: self.slot });
        }
    }
}

/// Runs operations on a cluster.
///
/// A session numbers its writes so that the servers can deduplicate retries. Clones, and the
/// handles returned by the `with_*` methods, belong to the same session. Concurrent operations are
/// not ordered: await an operation before starting another that depends on it.
///
/// # Cancellation
///
/// Dropping a future stops the retries of its operation. A write that was already sent, or that is
/// queued for a batch or for the first connection, may still be applied, even after a later write.
/// To prevent that, write with [`Session::cas`] and the revision that you read.
#[derive(Clone)]
pub struct Session {
    open: Arc<SessionGuard>,
    timeout: Span,
    /// See `with_commit_timeout`.
    pub(crate) commit_timeout: Option<Span>,
    /// See `with_recipients`.
    pub(crate) recipients: Option<Arc<[Recipient]>>,
    /// See `with_memory_share`.
    pub(crate) memory_share: Option<MemoryShare>,
    terms: ConsistencyOptions,
}

/// Selects which replicas serve single-key reads. See [`Session::with_reads`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum ReadFrom {
    /// Linearizable reads from the primary. This is the default.
    #[default]
    Primary,
    /// Follower reads: any replica may respond. The value is at most `age_max` stale, measured from
    /// the start of the call. With an `age_max` of zero, reads are linearizable. A session always
    /// has monotonic reads and reads its own writes. Scans and writes still go to the primary.
    Any { age_max: Duration },
    /// Reads from the primary, which first confirms its role with all other replicas. This costs an
    /// extra round trip and does not depend on clocks.
    Confirmed,
}

/// Selects when a write is acknowledged. See [`Session::with_writes`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WriteTo {
    /// After every replica has the write. This is the default. A `[[keys]]` rule with `ack =
    /// "primary"` overrides it for unconditional writes.
    #[default]
    Every,
    /// Primary-only acknowledgement: the write is replicated asynchronously, and is lost if the
    /// primary fails first. [`Session::write_status`] reports whether that happened.
    ///
    /// Reads from the primary see the write immediately. Scans and follower reads see it once every
    /// replica has it. Use this mode only for keys that tolerate loss: other clients' writes to the
    /// same key may be lost along with the write.
    Primary,
}

impl Session {
    /// The interface for Tandem's own programs, which may change in any release.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn engine(&self) -> Engine<'_> {
        Engine(self)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.open.client
    }

    pub(crate) fn batch_permits(&self) -> &Semaphore {
        &self.open.batch_permits
    }

    pub(crate) fn outstanding_max(&self) -> usize {
        self.open.client.shared.outstanding_max
    }

    pub(crate) fn mailbox(&self) -> &EventLoopMailbox {
        &self.open.client.shared.mailbox
    }

    pub(crate) fn slot(&self) -> SessionSlot {
        self.open.slot
    }

    /// Returns a handle to the same session with a different operation timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Session {
        Session { timeout: timeout.into(), ..self.clone() }
    }

    /// The timeout of this handle's operations.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout.into()
    }

    /// Returns an ID that is unique across all calls and clients.
    pub(crate) fn unique_id(&self) -> u128 {
        let calls = self.open.client.shared.unique_ids.fetch_add(1, Ordering::Relaxed);
        self.open.client.shared.origin.wrapping_add(calls.into())
    }

    /// Waits for `duration`, or until the client is closed. Needs no runtime.
    pub(crate) async fn sleep(&self, duration: Duration) {
        self.sleep_until(by(duration.into())).await;
    }

    /// Like `sleep`. Returns false if the client was closed.
    pub(crate) async fn sleep_until(&self, at: Time) -> bool {
        let (ring, rung) = oneshot::channel();
        self.mailbox().post(mailbox::EventLoopMessage::Alarm { at, ring });
        rung.await.is_ok()
    }

    /// Runs `task` with the event loop, until it completes or the client is closed.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.mailbox().post(mailbox::EventLoopMessage::Spawn { task: Box::pin(task) });
    }

    /// Returns a handle to the same session that sends single-key reads to the given replicas.
    #[must_use]
    pub fn with_reads(&self, from: ReadFrom) -> Session {
        Session { terms: ConsistencyOptions { reads: from, ..self.terms }, ..self.clone() }
    }

    /// Returns a handle to the same session with a different acknowledgement mode for writes.
    #[must_use]
    pub fn with_writes(&self, to: WriteTo) -> Session {
        Session { terms: ConsistencyOptions { writes: to, ..self.terms }, ..self.clone() }
    }

    /// Reports whether a write to `key` that was acknowledged under [`WriteTo::Primary`] has been
    /// replicated or lost. `write` is the position that the write returned.
    ///
    /// # Errors
    /// The key set had no primary within the timeout, or the server is too old for this request.
    pub async fn write_status(
        &self,
        key: impl Into<Key>,
        write: Position,
    ) -> std::result::Result<WriteStatus, AskError> {
        let key = key.into();
        let client = &self.open.client;
        let unanswered = |reason: String| AskError::Unanswered { reason };
        let deadline = by(self.timeout);
        loop {
            // This waits for a primary that serves reads, also after a failure.
            let left = deadline.since(clock::now()).into();
            let session = self.with_reads(ReadFrom::Primary).with_timeout(left);
            session.get(key.clone()).await.map_err(|error| unanswered(error.to_string()))?;
            let set = client.view(left).await.map_err(unanswered)?.spread().key_set(&key);
            match client.request(ClusterRequest::Fate { set, write }, left).await? {
                ClusterAnswer::Fate(fate) => return Ok(fate),
                ClusterAnswer::Refused(ClusterRefusal::Busy) => {}
                _ => {
                    return Err(unanswered(
                        "the server is too old to report write status".to_owned(),
                    ));
                }
            }
        }
    }

    /// Submits the command immediately. The future returns `None` if the client was closed.
    pub(crate) fn submit(
        &self,
        command: Command,
    ) -> impl Future<Output = Option<SessionCallOutcome>> + use<> {
        let (reply, outcome) = oneshot::channel();
        let by = by(self.timeout);
        let slot = self.open.slot;
        let terms = self.terms;
        self.open.client.shared.mailbox.post(mailbox::EventLoopMessage::Submit {
            slot,
            command,
            terms,
            by,
            reply,
        });
        async { outcome.await.ok() }
    }

    /// Reads the value of a key. A missing key is not an error.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Read> {
        let command = Command::Get { key: key.into() };
        let subject = ErrorContext::of(&command);
        subject.read(self.engine().submit_any_size(command).await?)
    }

    /// Sets the value of a key, and removes any TTL.
    ///
    /// # Errors
    /// See [`Error`](crate::Error).
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<Write> {
        let command = Command::Put { key: key.into(), value: value.into() };
        let subject = ErrorContext::of(&command);
        subject.write(self.engine().submit_any_size(command).await?)
    }

    /// Sets the value of a key that expires after `ttl`, as measured by the primary's clock. The
    /// TTL is rounded down to whole milliseconds, with a minimum of 1 ms.
    ///
    /// # Errors
    /// See [`Error`](crate::Error).
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Write> {
        let key = key.into();
        let value = value.into();
        let ttl_ms = milliseconds(ttl);
        let command = Command::PutWithTtl { key, value, ttl_ms };
        let subject = ErrorContext::of(&command);
        subject.write(self.engine().submit_any_size(command).await?)
    }

    /// Deletes a key. A missing key is not an error.
    ///
    /// # Errors
    /// See [`Error`](crate::Error).
    pub async fn delete(&self, key: impl Into<Key>) -> Result<Deleted> {
        let command = Command::Delete { key: key.into() };
        let subject = ErrorContext::of(&command);
        subject.deleted(self.submit(command).await)
    }

    /// Compare-and-swap: if the key matches `expect`, atomically sets it to `value`, or deletes it
    /// if `value` is `None`.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed comparison returns [`CasAnswer::Mismatch`], not an
    /// error.
    pub async fn cas(
        &self,
        key: impl Into<Key>,
        expect: Expect,
        value: Option<Value>,
    ) -> Result<CasAnswer> {
        let command = Command::Cas { key: key.into(), expect, value };
        let subject = ErrorContext::of(&command);
        subject.cas(self.engine().submit_any_size(command).await?)
    }

    /// Like [`Session::cas`], but the new value expires after `ttl`.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed comparison returns [`CasAnswer::Mismatch`], not an
    /// error.
    pub async fn cas_with_ttl(
        &self,
        key: impl Into<Key>,
        expect: Expect,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<CasAnswer> {
        let key = key.into();
        let value = value.into();
        let ttl_ms = milliseconds(ttl);
        let command = Command::CasWithTtl { key, expect, value, ttl_ms };
        let subject = ErrorContext::of(&command);
        subject.cas(self.engine().submit_any_size(command).await?)
    }

    /// Atomically adds `by` to a value that is a decimal integer. A missing key counts as 0. The
    /// key's TTL is preserved.
    ///
    /// # Errors
    /// [`Error::Rejected`](crate::Error::Rejected) if the value is not a 64-bit integer or the
    /// result would overflow. See also [`Error`](crate::Error).
    pub async fn incr(&self, key: impl Into<Key>, by: i64) -> Result<Count> {
        let command = Command::Incr { key: key.into(), by };
        let subject = ErrorContext::of(&command);
        subject.count(self.submit(command).await)
    }

    /// Submits a pipeline's operations.
    pub(crate) fn begin_all(&self, batch: PipelineBatch) {
        let slot = self.open.slot;
        let terms = self.terms;
        let by = by(self.timeout);
        self.open.client.shared.mailbox.post(mailbox::EventLoopMessage::Begin {
            slot,
            batch,
            terms,
            by,
        });
    }

    /// Iterates over all keys that start with `prefix`, in key order across all key sets.
    ///
    /// Each page is a linearizable read of one key set. The scan as a whole is not a snapshot.
    #[must_use]
    pub fn scan(&self, prefix: impl Into<Bytes>, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), prefix.into(), options, false)
    }

    /// Like [`Session::scan`], but does not transfer values. Each record has an empty value.
    #[must_use]
    pub fn scan_keys(&self, prefix: impl Into<Bytes>, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), prefix.into(), options, true)
    }

    /// Reads a consistent snapshot of one key set without blocking writes.
    #[must_use]
    pub fn snapshot(&self, set: KeySet) -> Snapshot {
        Snapshot::new(self.clone(), set)
    }

    /// Returns the number of key sets (shards) in the cluster.
    ///
    /// # Errors
    /// Neither a server nor the metaserver responded within the timeout.
    pub async fn key_sets(&self) -> Result<u16> {
        self.engine().spread().await.map(|it| it.count)
    }

    /// Returns the client's view. `what` names the operation in errors.
    pub(crate) async fn view(&self, what: &str) -> Result<View> {
        let client = &self.open.client;
        client.view(self.timeout.into()).await.map_err(|_| {
            let what = what.to_owned();
            if client.shared.mailbox.is_closed() {
                return crate::Error::Closed { what, sent: false };
            }
            if client.revocation().is_some() {
                return crate::Error::NotDone {
                    what,
                    why: NotDoneReason::Refused(Refusal::CertificateRevoked).into(),
                };
            }
            let waiting = tandem_session::session::Waiting::Primary;
            crate::Error::NotDone { what, why: NotDone::Deadline { waiting, refusal: None } }
        })
    }
}

/// Runs `future` to completion on the current thread. No async runtime is required.
pub fn block_on<F: Future>(future: F) -> F::Output {
    /// Wakes a parked thread.
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}
