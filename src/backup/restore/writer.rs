//! Writes one key set of a backup, with a bounded number of keys in flight.
//!
//! After a failure or a signal, no further request is sent. Requests in flight get a grace period
//! to complete, so that the summary is accurate.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{self, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tandem_client::engine::{BatchOutcome, CommandPipeline, EngineError};
use tandem_client::{Error, Session};
use tandem_os::clock;
use tandem_protocol::row::ValueKind;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Expiry, Key, Value};

use super::collection::CollectionRestore;
use super::key::{ConflictPolicy, KeyRequest, KeyRestore, RestoreOutcome};
use super::leases::RestoredLeases;
use super::rate_limit::RateLimit;
use super::selection::{LatestKeyVersion, RestoreSelection};
use super::summary::{IncompleteRestore, RestoreSummary};
use crate::file::BackupBlock;
use crate::manifest::ManifestKeySet;
use crate::namespaces::quoted_key;
use crate::partial_index::PartialIndex;
use crate::row::SavedRow;
use crate::transfer::field_ttls::ClusterClock;
use crate::transfer::local::CollectionView;
use crate::transfer::spool::PageSpool;
use crate::transfer::upload::UploadError;
use crate::{BackupError, BackupErrorKind, Frontend, KeyFailure, Progress, SignalCheck};

/// The limits on the keys in flight for each key set, and on their bytes. A single key may exceed
/// the byte limit.
const KEYS_MAX: usize = 64;
const BYTES_MAX: usize = 1 << 20;

/// How often a waiting writer checks for a signal.
pub(super) const POLL: Span = Span::from_millis(50);

/// How long requests in flight may take after a failure or a signal.
const GRACE: Span = Span::from_millis(2_000);

/// The same for a collection, which may have to be deleted after its write in flight.
const COLLECTION_GRACE: Span = Span::from_millis(20_000);

/// The state that the writers of all key sets share.
pub(super) struct SharedRestoreState {
    pub(super) policy: ConflictPolicy,
    pub(super) rate_limit: RateLimit,
    /// The TTL clock at the recovery point.
    pub(super) saved_at: Expiry,
    pub(super) clock: ClusterClock,
    pub(super) frontend: &'static dyn Frontend,
    pub(super) signals: SignalCheck,
    /// The first failure.
    pub(super) failure: Mutex<Option<BackupError>>,
    pub(super) failed: AtomicBool,
    pub(super) summary: Mutex<RestoreSummary>,
}

/// The restore ends early; `SharedRestoreState` has the reason.
pub(super) struct RestoreAborted;

impl SharedRestoreState {
    pub(super) fn fail(&self, failure: BackupError) -> RestoreAborted {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(failure);
        self.failed.store(true, Ordering::Relaxed);
        RestoreAborted
    }

    /// Like `fail`, but warns of a failure that is not the first, because it may name an
    /// incomplete collection.
    fn fail_and_report(&self, failure: BackupError) {
        match &mut *self.failure.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(_) => self.frontend.warn(&failure.message),
            first @ None => *first = Some(failure),
        }
        self.failed.store(true, Ordering::Relaxed);
    }

    pub(super) fn proceed(&self) -> Result<(), RestoreAborted> {
        if self.failed.load(Ordering::Relaxed) {
            return Err(RestoreAborted);
        }
        (self.signals)().map_err(|interruption| self.fail(interruption))
    }

    pub(super) fn finish(self) -> Result<RestoreSummary, IncompleteRestore> {
        let failure = self.failure.into_inner().unwrap_or_else(PoisonError::into_inner);
        let summary = self.summary.into_inner().unwrap_or_else(PoisonError::into_inner);
        failure.map(|cause| summary.incomplete(cause)).map_or(Ok(summary), Err)
    }
}

type PendingAttach<'a> = Pin<Box<dyn Future<Output = Result<BatchOutcome, EngineError>> + 'a>>;

/// The restore of a collection that has started.
struct PendingCollection<'a> {
    key: Key,
    /// The size of the key and the entries.
    bytes: usize,
    outcome: Pin<Box<dyn Future<Output = Result<RestoreOutcome, UploadError>> + 'a>>,
}

pub(super) struct RestoreWriter<'a> {
    session: &'a Session,
    leases: &'a RestoredLeases,
    shared: &'a SharedRestoreState,
    pipeline: CommandPipeline,
    /// The transactions that attach keys to leases, with their tags.
    attaches: Vec<(u64, PendingAttach<'a>)>,
    collections: Vec<PendingCollection<'a>>,
    waker: Waker,
    /// By the tag of their request.
    in_flight: BTreeMap<u64, KeyRestore>,
    bytes: usize,
    next_tag: u64,
    summary: RestoreSummary,
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<ThreadWaker>) {
        self.0.unpark();
    }
}

impl<'a> RestoreWriter<'a> {
    pub(super) fn new(
        session: &'a Session,
        leases: &'a RestoredLeases,
        shared: &'a SharedRestoreState,
    ) -> RestoreWriter<'a> {
        RestoreWriter {
            session,
            leases,
            shared,
            attaches: Vec::new(),
            collections: Vec::new(),
            pipeline: session.engine().command_pipeline(),
            waker: Arc::new(ThreadWaker(thread::current())).into(),
            in_flight: BTreeMap::new(),
            bytes: 0,
            next_tag: 0,
            summary: RestoreSummary::default(),
        }
    }

    /// Restores the selected keys of a key set, and adds their outcomes to the shared summary.
    pub(super) fn restore(
        mut self,
        selection: &RestoreSelection<'_>,
        file: &ManifestKeySet,
        progress: &Progress,
    ) -> Result<(), RestoreAborted> {
        let outcome = self.write_all(selection, file, progress);
        let stopped_at = clock::now();
        while self.keys_in_flight() > 0 && clock::now().since(stopped_at) < self.grace() {
            self.poll(POLL);
        }
        let unanswered = self.in_flight.values().filter(|it| it.is_writing() || it.is_in_doubt());
        self.summary.unknown += unanswered.count() as u64;
        for PendingCollection { key, .. } in &self.collections {
            self.summary.unknown += 1;
            self.shared.frontend.warn(&format!("{} may be incomplete", quoted_key(key)));
        }
        self.shared.summary.lock().unwrap_or_else(PoisonError::into_inner).merge(self.summary);
        // The failure of the last key in flight is noticed only here.
        outcome.and_then(|()| match self.shared.failed.load(Ordering::Relaxed) {
            true => Err(RestoreAborted),
            false => Ok(()),
        })
    }

    fn write_all(
        &mut self,
        selection: &RestoreSelection<'_>,
        file: &ManifestKeySet,
        progress: &Progress,
    ) -> Result<(), RestoreAborted> {
        let shared = self.shared;
        shared.proceed()?;
        for part in selection.index_parts(file) {
            let index = part.map_err(|failure| shared.fail(failure))?;
            self.start_part(selection, file, index, progress)?;
            // Nothing polls the requests while the next part is read.
            self.wait_while(|writer| writer.keys_in_flight() > 0)?;
        }
        Ok(())
    }

    /// Reads the key set, and starts the keys of `index`.
    fn start_part(
        &mut self,
        selection: &RestoreSelection<'_>,
        file: &ManifestKeySet,
        mut index: PartialIndex<LatestKeyVersion>,
        progress: &Progress,
    ) -> Result<(), RestoreAborted> {
        let shared = self.shared;
        let fail = |failure| shared.fail(failure);
        let pages = Rc::new(selection.pages(file, index.entries()).map_err(fail)?);
        let mut source = selection.point.source(file).map_err(fail)?;
        for number in 0.. {
            shared.proceed()?;
            let (block, bytes) = source.next().map_err(fail)?;
            if matches!(block, BackupBlock::End { .. }) {
                break;
            }
            let mut rows = block.into_rows().peekable();
            // Every part reads the block, but only one counts it.
            let is_counted = index.covers(rows.peek().map_or(&Key::new(), |row| &row.key));
            for SavedRow { key, value, .. } in rows {
                let version = index.entries().get(&key).filter(|it| it.block == number);
                let Some((value, version)) = value.zip(version) else { continue };
                let kind = version.kind;
                let saved = version.expiration;
                index.remove(&key);
                let value = match kind {
                    ValueKind::PagedString => CollectionView { kind, header: value, pages: &pages }
                        .string()
                        .map_err(|error| fail(error.of_key(&key)))?,
                    _ => value,
                };
                if kind.visible().is_collection() {
                    let ttl_ms = self.leases.ttl_ms(saved);
                    self.start_collection(key, kind, value, ttl_ms, pages.clone())?;
                } else if let Some(expiration) = self.leases.expiration(&key, saved) {
                    self.start(KeyRestore::new(key, value, expiration, shared.policy))?;
                }
            }
            // Sends the started requests before the next block is read.
            self.poll(Span::ZERO);
            progress.advance(if is_counted { bytes } else { 0 });
        }
        Ok(())
    }

    fn grace(&self) -> Span {
        if self.collections.is_empty() { GRACE } else { COLLECTION_GRACE }
    }

    fn keys_in_flight(&self) -> usize {
        self.in_flight.len() + self.collections.len()
    }

    fn wait_for_window(&mut self, bytes: usize) -> Result<(), RestoreAborted> {
        self.wait_while(|writer| {
            let count = writer.keys_in_flight();
            count >= KEYS_MAX || count > 0 && writer.bytes + bytes > BYTES_MAX
        })
    }

    /// Waits for space in the window. The next `poll` sends the first request.
    fn start_collection(
        &mut self,
        key: Key,
        kind: ValueKind,
        header: Value,
        ttl_ms: Option<u64>,
        pages: Rc<PageSpool>,
    ) -> Result<(), RestoreAborted> {
        let bytes =
            key.len() + CollectionView { kind, header: header.clone(), pages: &pages }.bytes();
        self.wait_for_window(bytes)?;
        let session = self.session;
        let shared = self.shared;
        let own_key = key.clone();
        let outcome = Box::pin(async move {
            let key = &own_key;
            let collection = &CollectionView { kind, header, pages: &pages };
            CollectionRestore { session, shared, key, collection, ttl_ms }.run().await
        });
        self.bytes += bytes;
        self.collections.push(PendingCollection { key, bytes, outcome });
        Ok(())
    }

    /// Advances the collections, and returns whether any has ended.
    fn poll_collections(&mut self) -> bool {
        let mut context = task::Context::from_waker(&self.waker);
        let before = self.collections.len();
        self.collections.retain_mut(|PendingCollection { key, bytes, outcome }| {
            match outcome.as_mut().poll(&mut context) {
                Poll::Pending => return true,
                Poll::Ready(Ok(outcome)) => self.summary.count(key, *bytes, outcome),
                // The restore has already failed, and the key is unchanged.
                Poll::Ready(Err(UploadError::Cancelled(_))) => {}
                Poll::Ready(Err(UploadError::Failed(failure))) => {
                    self.summary.unknown +=
                        u64::from(failure.kind == BackupErrorKind::UnknownOutcome);
                    self.shared.fail_and_report(failure);
                }
            }
            self.bytes -= *bytes;
            false
        });
        self.collections.len() < before
    }

    /// Waits for space in the window and for the rate limit, and sends the key's first request.
    fn start(&mut self, key: KeyRestore) -> Result<(), RestoreAborted> {
        let bytes = key.bytes();
        self.wait_for_window(bytes)?;
        if !self.shared.policy.dry_run {
            let mut now = clock::now();
            let deadline = now + self.shared.rate_limit.take(now, bytes);
            while now < deadline {
                self.poll(deadline.since(now).min(POLL));
                self.shared.proceed()?;
                now = clock::now();
            }
        }
        self.advance(key);
        Ok(())
    }

    /// Counts a key that is done, or sends its next request.
    fn advance(&mut self, key: KeyRestore) {
        let request = match key.next() {
            ControlFlow::Break(outcome) => {
                return self.summary.count(&key.key, key.bytes(), outcome);
            }
            ControlFlow::Continue(request) => request,
        };
        if self.shared.proceed().is_err() {
            self.summary.unknown += u64::from(key.is_in_doubt());
            return;
        }
        self.next_tag += 1;
        self.bytes += key.bytes();
        self.in_flight.insert(self.next_tag, key);
        match request {
            KeyRequest::Command(command) => self.pipeline.submit(command, self.next_tag),
            KeyRequest::Attach(batch) => {
                let attach = self.session.engine().execute_batch_of_any_size(batch);
                self.attaches.push((self.next_tag, Box::pin(attach)));
            }
        }
    }

    fn wait_while(
        &mut self,
        is_busy: impl Fn(&RestoreWriter<'_>) -> bool,
    ) -> Result<(), RestoreAborted> {
        while is_busy(self) {
            self.shared.proceed()?;
            self.poll(POLL);
        }
        Ok(())
    }

    /// Sends the submitted requests, and handles results. Waits up to `timeout` if there are none.
    fn poll(&mut self, timeout: Span) {
        let has_ended = self.poll_collections();
        let mut context = task::Context::from_waker(&self.waker);
        let mut results = Vec::new();
        let mut attached = Vec::new();
        let _ = self.pipeline.poll_done(&mut context, &mut results);
        self.attaches.retain_mut(|(tag, attach)| {
            let Poll::Ready(result) = attach.as_mut().poll(&mut context) else { return true };
            attached.push((*tag, result));
            false
        });
        if results.is_empty() && attached.is_empty() && !has_ended {
            thread::park_timeout(timeout.into());
        }
        for (tag, result) in results {
            self.complete(tag, |key| key.on_result(result));
        }
        for (tag, result) in attached {
            self.complete(tag, |key| key.on_attached(result.map_err(Error::from)));
        }
    }

    fn complete(&mut self, tag: u64, on_result: impl FnOnce(&mut KeyRestore) -> Result<(), Error>) {
        let Some(mut key) = self.in_flight.remove(&tag) else { return };
        self.bytes -= key.bytes();
        if let Err(error) = on_result(&mut key) {
            self.shared.fail(error.into());
        }
        self.advance(key);
    }
}
