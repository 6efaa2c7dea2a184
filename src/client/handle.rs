//! The handles that programs hold: `Client` and `Session`.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};

use super::answers::{CasAnswer, Count, Deleted, Read, Subject, Write};
use super::asks::AskError;
use super::error::Result;
use super::mailbox::{Command, Mailbox, SessionUse, Terms};
use super::pipeline::{Batch, Pipeline};
use super::pool::SessionSlot;
use super::scan::{Scan, ScanOptions};
use super::shell::SLOTS_MAX;
use super::snapshot::Snapshot;
use crate::clock;
use crate::protocol::limits::KEY_SETS_MAX;
use crate::protocol::message::{
    Answer, CertificateId, ClusterAnswer, ClusterRefusal, ClusterRequest, Expect, Fate, MetaAnswer,
    MetaRequest, Operation, Refusal,
};
use crate::protocol::placement::Spread;
use crate::protocol::session::{NotDone, Outcome, SessionSettings};
use crate::protocol::time::{Span, Time};
use crate::protocol::types::{Key, KeySet, Position, SessionId, Value};
use crate::protocol::view::View;

/// A connection to a cluster. Clones share it; it closes when the last handle is dropped.
#[derive(Clone)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
}

/// What all handles of a client share.
pub(super) struct Shared {
    pub(super) mailbox: Arc<Mailbox>,
    /// A random number: the upper part of all session ids, so that no two clients share one.
    pub(super) origin: u128,
    pub(super) sessions: AtomicU32,
    pub(super) timeout: Span,
    pub(super) outstanding_max: usize,
    pub(super) value_bytes_max: u32,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.mailbox.post(Command::Stop { done: None });
    }
}

impl Client {
    /// A new session.
    ///
    /// # Panics
    /// After 16 million sessions of one client.
    #[must_use]
    pub fn session(&self) -> Session {
        self.open(SessionUse::Operations)
    }

    fn open(&self, used_for: SessionUse) -> Session {
        let slot = self.shared.sessions.fetch_add(1, Ordering::Relaxed);
        assert!(slot < SLOTS_MAX, "a client opens at most {SLOTS_MAX} sessions in total");
        let id = SessionId(self.shared.origin | u128::from(slot));
        let mut settings = SessionSettings::new(id, (id.0 ^ (id.0 >> 64)) as u64);
        settings.outstanding_max = match used_for {
            SessionUse::Operations => self.shared.outstanding_max,
            SessionUse::Watch => KEY_SETS_MAX.into(),
        };
        let slot = SessionSlot(slot);
        self.shared.mailbox.post(Command::Open { slot, settings, used_for });
        let room = Semaphore::new((self.shared.outstanding_max / 2).max(1));
        let open = Arc::new(Open { client: self.clone(), slot, room });
        Session { open, timeout: self.shared.timeout, terms: Terms::default() }
    }

    /// The newest view that the client knows; asks for one if it knows none.
    ///
    /// # Errors
    /// No endpoint provided a view in time. The error says why the last one did not.
    pub async fn view(&self, timeout: Duration) -> std::result::Result<View, String> {
        let (reply, answer) = oneshot::channel();
        self.shared.mailbox.post(Command::View { by: by(timeout.into()), reply });
        answer.await.unwrap_or_else(|_| Err("the client was closed".to_owned()))
    }

    /// Asks the metaserver.
    ///
    /// # Errors
    /// The metaserver did not answer in time. A refusal is an answer.
    pub async fn ask(
        &self,
        request: MetaRequest,
        timeout: Duration,
    ) -> std::result::Result<MetaAnswer, AskError> {
        let answer = MetaAnswer::of(self.request(request.into(), timeout).await?);
        answer.ok_or_else(|| AskError::Unknown { reason: "unexpected type of response".to_owned() })
    }

    /// Like `ask`, for all requests. Later versions add variants, so a `match` needs a wildcard.
    ///
    /// # Errors
    /// As for `ask`.
    pub async fn request(
        &self,
        request: ClusterRequest,
        timeout: Duration,
    ) -> std::result::Result<ClusterAnswer, AskError> {
        self.ask_somebody(request, None, timeout).await
    }

    /// Which keys of a key set expire, and when.
    pub(crate) async fn lifetimes(
        &self,
        set: KeySet,
        timeout: Duration,
    ) -> std::result::Result<ClusterAnswer, AskError> {
        self.ask_somebody(ClusterRequest::Lifetimes { set }, Some(set), timeout).await
    }

    /// Asks the primary of `set`, or the metaserver.
    async fn ask_somebody(
        &self,
        request: ClusterRequest,
        set: Option<KeySet>,
        timeout: Duration,
    ) -> std::result::Result<ClusterAnswer, AskError> {
        let (reply, answer) = oneshot::channel();
        self.shared.mailbox.post(Command::Ask { request, set, by: by(timeout.into()), reply });
        let closed = || Err(AskError::Unknown { reason: "the client was closed".to_owned() });
        answer.await.unwrap_or_else(|_| closed())
    }

    /// Why the last dial failed, if one did. This is the reason if an operation timed out because
    /// it had no connection. After the client has stopped by itself, it is the reason for that.
    #[must_use]
    pub fn last_failure(&self) -> Option<String> {
        self.shared.mailbox.failure()
    }

    /// The cluster's explanation, if it refuses this client because its certificate is revoked or
    /// its identity was removed. Operations then fail without waiting for their timeout, and
    /// `Error::is_forbidden` is true. The next successful connection clears it.
    #[must_use]
    pub fn revocation(&self) -> Option<String> {
        self.shared.mailbox.revocation()
    }

    /// The ID of the certificate that the metaserver showed in the latest connection to it.
    #[must_use]
    pub fn metaserver_certificate(&self) -> Option<CertificateId> {
        self.shared.mailbox.metaserver_certificate()
    }

    /// Waits until the client has stopped, and returns why. A client stops by itself only if its
    /// cluster was re-created: revisions, locks and watch positions of the old cluster mean nothing
    /// in the new one. All its operations then fail with `Error::Closed`.
    pub async fn stopped(&self) -> String {
        self.shared.mailbox.closed().await;
        self.last_failure().unwrap_or_else(|| "the client was closed".to_owned())
    }

    /// Whether `stopped` returns at once.
    pub(crate) fn has_stopped(&self) -> bool {
        self.shared.mailbox.is_closed()
    }

    /// Closes the client and its connections; operations in flight end as `Error::Closed`.
    pub async fn close(self) {
        let (done, closed) = oneshot::channel();
        self.shared.mailbox.post(Command::Stop { done: Some(done) });
        // An error means the same: the loop has ended.
        let _ = closed.await;
    }
}

/// The deadline of something that may last for `timeout`.
fn by(timeout: Span) -> Time {
    clock::now() + timeout
}

/// A lifetime as it is sent: at least a millisecond, because zero has no meaning.
fn milliseconds(lifetime: Duration) -> u64 {
    u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// A session that the client's loop knows, until the last handle is dropped.
struct Open {
    client: Client,
    slot: SessionSlot,
    /// Half of the session's room for operations in flight, for the batches of all its handles. The
    /// other half is for single operations.
    room: Semaphore,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.client.shared.mailbox.post(Command::Close { slot: self.slot });
    }
}

/// A session identifies a writer to the cluster. Clones are the same session. Operations may run
/// concurrently; if one depends on another, the caller has to await that one first.
///
/// Dropping a future gives up its operation: it is not retried. If it is already on its way to a
/// server, or waits in a batch or for the first connection, it may still be done, even after a
/// later write. To rule that out, write with `cas` and the revision that was read.
#[derive(Clone)]
pub struct Session {
    open: Arc<Open>,
    timeout: Span,
    terms: Terms,
}

/// Which copies may answer the reads of a session's handle.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum ReadFrom {
    /// The primary only.
    #[default]
    Primary,
    /// Any copy. `get` then returns the state of a moment that is at most `age_max` before the call
    /// began; with an age of zero it is linearizable, as at the primary. A session never sees an
    /// older state than it has seen before, and always sees its own writes. Scans and writes go to
    /// the primary.
    Any { age_max: Duration },
    /// The primary, once all other copies have confirmed its role. `get` then relies on no clock,
    /// and takes one more round trip. Servers of earlier versions refuse it.
    Confirmed,
}

/// Which copies have a write when it is done.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WriteTo {
    /// Every copy, except for unconditional writes under a `[[keys]]` rule with `ack = "primary"`.
    #[default]
    Every,
    /// The primary only; the others get it a moment later. A write is lost if its server fails in
    /// that moment, and nothing else is: `Session::fate` tells. Reads of the key see the write at
    /// once, scans and reads at other copies once every copy has it. Write keys that may lose
    /// something in this way alone: what others store under the same key may be lost with it.
    Primary,
}

impl Session {
    /// The longest value that the client's options allow, in bytes.
    pub(super) fn value_bytes_max(&self) -> usize {
        self.open.client.shared.value_bytes_max as usize
    }

    /// The same session, whose operations end within `timeout`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Session {
        Session { timeout: timeout.into(), ..self.clone() }
    }

    /// The timeout of this handle's operations.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout.into()
    }

    /// A number that no other call returns, in any client.
    pub(super) fn unique_id(&self) -> u128 {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let calls = CALLS.fetch_add(1, Ordering::Relaxed);
        self.open.client.shared.origin.wrapping_add(calls.into())
    }

    /// Waits for `duration`, or until the client is closed. Needs no runtime.
    pub(super) async fn sleep(&self, duration: Duration) {
        let (ring, rung) = oneshot::channel();
        self.open.client.shared.mailbox.post(Command::Alarm { at: by(duration.into()), ring });
        // The loop rings by dropping the sender.
        let _ = rung.await;
    }

    /// Another session of the same client, for the queries of one watch.
    pub(super) fn for_watch(&self) -> Session {
        self.open.client.open(SessionUse::Watch)
    }

    /// The same session, whose single reads are answered by these copies.
    #[must_use]
    pub fn with_reads(&self, from: ReadFrom) -> Session {
        Session { terms: Terms { reads: from, ..self.terms }, ..self.clone() }
    }

    /// The same session, whose writes are done once these copies have them.
    #[must_use]
    pub fn with_writes(&self, to: WriteTo) -> Session {
        let early = to == WriteTo::Primary;
        Session { terms: Terms { early, ..self.terms }, ..self.clone() }
    }

    /// What became of a write to `key` that was done with `WriteTo::Primary`. `write` is the
    /// position of its answer.
    ///
    /// # Errors
    /// The key set has no primary in time, or its server has an earlier version.
    pub async fn fate(
        &self,
        key: impl Into<Key>,
        write: Position,
    ) -> std::result::Result<Fate, AskError> {
        let (key, client) = (key.into(), &self.open.client);
        let unanswered = |reason: String| AskError::Unanswered { reason };
        let deadline = by(self.timeout);
        loop {
            // This waits for a primary that serves reads, also after a failure.
            let left = deadline.since(clock::now()).into();
            let session = self.with_reads(ReadFrom::Primary).with_timeout(left);
            session.get(key.clone()).await.map_err(|error| unanswered(error.to_string()))?;
            let set = client.view(left).await.map_err(unanswered)?.spread().key_set(&key);
            match client.ask_somebody(ClusterRequest::Fate { set, write }, Some(set), left).await? {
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

    /// Submits the operation at once. The future waits for the outcome, none if the client was
    /// closed.
    fn submit(&self, operation: Operation) -> impl Future<Output = Option<Outcome>> + use<> {
        self.submit_marked(operation, None)
    }

    /// The same, for an operation that may mean something else than it says: see
    /// `Request::expiry_ms`.
    pub(super) fn submit_marked(
        &self,
        operation: Operation,
        mark: Option<u64>,
    ) -> impl Future<Output = Option<Outcome>> + use<> {
        let (reply, outcome) = oneshot::channel();
        let by = by(self.timeout);
        let (slot, terms) = (self.open.slot, Terms { mark, ..self.terms });
        let command = Command::Submit { slot, operation, terms, by, reply };
        self.open.client.shared.mailbox.post(command);
        async { outcome.await.ok() }
    }

    /// The value of a key.
    ///
    /// # Errors
    /// The read was surely not done; it changes nothing.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Read> {
        let operation = Operation::Get { key: key.into() };
        let subject = Subject::of(&operation);
        subject.read(self.submit(operation).await)
    }

    /// Stores a value.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn put(&self, key: impl Into<Key>, value: impl Into<Value>) -> Result<Write> {
        let operation = Operation::Put { key: key.into(), value: value.into() };
        let subject = Subject::of(&operation);
        subject.write(self.submit(operation).await)
    }

    /// Stores a value that is deleted again after `lifetime`, by the clock of the key's primary.
    /// Readers may see it for some tenths of a second more.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn put_for(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        lifetime: Duration,
    ) -> Result<Write> {
        let (key, value, lifetime_ms) = (key.into(), value.into(), milliseconds(lifetime));
        let operation = Operation::PutFor { key, value, lifetime_ms };
        let subject = Subject::of(&operation);
        subject.write(self.submit(operation).await)
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<Deleted> {
        let operation = Operation::Delete { key: key.into() };
        let subject = Subject::of(&operation);
        subject.deleted(self.submit(operation).await)
    }

    /// Stores `value` if the key is as expected, or deletes the key if `value` is none.
    ///
    /// # Errors
    /// See `Error`. A mismatch is not an error.
    pub async fn cas(
        &self,
        key: impl Into<Key>,
        expect: Expect,
        value: Option<Value>,
    ) -> Result<CasAnswer> {
        let operation = Operation::Cas { key: key.into(), expect, value };
        let subject = Subject::of(&operation);
        subject.cas(self.submit(operation).await)
    }

    /// Like `cas` with a value, which is deleted again after `lifetime`: for a lock that a dead
    /// client does not keep.
    ///
    /// # Errors
    /// See `Error`. A mismatch is not an error.
    pub async fn cas_for(
        &self,
        key: impl Into<Key>,
        expect: Expect,
        value: impl Into<Value>,
        lifetime: Duration,
    ) -> Result<CasAnswer> {
        let (key, value, lifetime_ms) = (key.into(), value.into(), milliseconds(lifetime));
        let operation = Operation::CasFor { key, expect, value, lifetime_ms };
        let subject = Subject::of(&operation);
        subject.cas(self.submit(operation).await)
    }

    /// Adds to a decimal number; an absent key counts as 0, and a key that expires keeps its time.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn incr(&self, key: impl Into<Key>, by: i64) -> Result<Count> {
        let operation = Operation::Incr { key: key.into(), by };
        let subject = Subject::of(&operation);
        subject.count(self.submit(operation).await)
    }

    /// Does many operations concurrently, in no order and not as a transaction. Returns a result
    /// for each, in the order given. Operations beyond the session's limit wait for earlier ones to
    /// end, also for those in batches of the session's other handles.
    pub async fn batch(&self, operations: Vec<Operation>) -> Vec<Result<Answer>> {
        let room = &self.open.room;
        let mut results: Vec<Option<Result<Answer>>> = operations.iter().map(|_| None).collect();
        let mut rest = (0..).zip(operations).peekable();
        let mut pipeline = self.pipeline();
        let mut ended = Vec::new();
        // The permits for what this batch has in flight. They are returned even if the future is
        // dropped.
        let mut held = room.try_acquire_many(0).expect("it is never closed");
        loop {
            while rest.peek().is_some()
                && let Ok(permit) = room.try_acquire()
            {
                held.merge(permit);
                rest.next().into_iter().for_each(|(tag, it)| pipeline.submit(it, tag));
            }
            if pipeline.in_flight() == 0 {
                let Some((tag, operation)) = rest.next() else { break };
                held.merge(room.acquire().await.expect("it is never closed"));
                pipeline.submit(operation, tag);
            }
            pipeline.next_batch(&mut ended).await;
            drop(held.split(ended.len()));
            for (number, result) in ended.drain(..) {
                results[number as usize] = Some(result);
            }
        }
        results.into_iter().map(|result| result.expect("every operation ends")).collect()
    }

    /// The cheapest way to keep many operations in flight from one task.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::new(self.clone())
    }

    /// Submits a pipeline's operations.
    pub(super) fn begin_all(&self, batch: Batch) {
        let (slot, terms, by) = (self.open.slot, self.terms, by(self.timeout));
        self.open.client.shared.mailbox.post(Command::Begin { slot, batch, terms, by });
    }

    /// Submits one operation at once, before the future is first polled. So a program can keep many
    /// in flight without tasks of its own.
    ///
    /// The future has the same errors as all operations: see `Error`.
    pub fn begin(&self, operation: Operation) -> impl Future<Output = Result<Answer>> + use<> {
        let subject = Subject::of(&operation);
        let outcome = self.submit(operation);
        async move { subject.answer(outcome.await) }
    }

    /// Reads all keys that start with `prefix`, in order over all key sets. Each page of a key
    /// set is linearizable; there is no snapshot over pages or key sets.
    #[must_use]
    pub fn scan(&self, prefix: impl Into<Bytes>, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), prefix.into(), options, false)
    }

    /// Like `scan`, but servers do not send the values: those of the records are empty.
    #[must_use]
    pub fn scan_keys(&self, prefix: impl Into<Bytes>, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), prefix.into(), options, true)
    }

    /// Reads one key set as it is at one position, while writes to it go on.
    #[must_use]
    pub fn snapshot(&self, set: KeySet) -> Snapshot {
        Snapshot::new(self.clone(), set)
    }

    /// How many key sets the cluster has.
    ///
    /// # Errors
    /// Neither the metaserver nor a server answers.
    pub async fn key_sets(&self) -> Result<u16> {
        self.spread().await.map(|it| it.count)
    }

    /// How the cluster spreads its keys.
    pub(crate) async fn spread(&self) -> Result<Spread> {
        Ok(self.view("scan").await?.spread())
    }

    /// The client's view, which the operation `what` needs.
    pub(super) async fn view(&self, what: &str) -> Result<View> {
        let client = &self.open.client;
        client.view(self.timeout.into()).await.map_err(|_| {
            let what = what.to_owned();
            if client.shared.mailbox.is_closed() {
                return super::Error::Closed { what, sent: false };
            }
            if client.revocation().is_some() {
                return super::Error::NotDone { what, why: NotDone::Refused(Refusal::FORBIDDEN) };
            }
            let waiting = crate::protocol::session::Waiting::Primary;
            super::Error::NotDone { what, why: NotDone::Deadline { waiting, refusal: None } }
        })
    }
}

/// Waits for `future` on this thread, without any runtime.
pub fn block_on<F: Future>(future: F) -> F::Output {
    /// Wakes a thread that parked.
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
