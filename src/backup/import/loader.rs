//! Writes imported records with a bounded window of requests in flight, and counts the outcomes.

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Operation, Session, block_on};
use tandem_os::clock;
use tandem_protocol::message::Only;
use tandem_protocol::time::Time;

use super::window::ImportWindow;
use crate::import::item::{ImportCollection, ImportRecord};
use crate::remote::clock::ServerClock;
use crate::transfer::field_ttls::{ClusterClock, field_delay_ms};
use crate::transfer::local::CollectionView;
use crate::transfer::upload::{CollectionUpload, UploadError};
use crate::{BackupContext, BackupError, BackupErrorKind, Progress};

/// The maximum total size of the keys and values in flight. A larger record is sent alone.
const BYTES_MAX: usize = 8 << 20;

/// Only this many failures are printed individually.
const REPORTED_MAX: u64 = 10;

type PendingWriteReply = Pin<Box<dyn Future<Output = Result<(), BackupError>>>>;

/// The number of keys with each outcome.
#[derive(Debug, Default)]
pub struct ImportCounts {
    pub done: u64,
    pub not_done: u64,
    pub unknown: u64,
    /// Omitted on request.
    pub skipped: u64,
    /// The most severe kind among the failures of keys.
    pub worst_failure: Option<BackupErrorKind>,
    /// Why the import ended before its input.
    pub stopped: Option<BackupError>,
}

impl ImportCounts {
    fn add_failure(&mut self, kind: BackupErrorKind) {
        match kind {
            BackupErrorKind::UnknownOutcome => self.unknown += 1,
            _ => self.not_done += 1,
        }
        self.worst_failure = self.worst_failure.max(Some(kind));
    }

    /// Whether the next failure is reported individually.
    fn reports_failure(&self) -> bool {
        self.not_done + self.unknown < REPORTED_MAX
    }
}

/// When the TTL of an item starts.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TtlStart {
    /// The source has an expiry time, so the TTL runs while the write waits.
    WhenRead,
    WhenStored,
}

impl TtlStart {
    /// Takes the TTL of an item that has just been read. The result computes the TTL to send.
    fn remaining_ms(self, ttl: Option<Duration>) -> impl Fn() -> Option<u64> + use<> {
        let read_at = (self == TtlStart::WhenRead).then(clock::now);
        move || {
            let waited = read_at.map_or(Duration::ZERO, |it| clock::now().since(it).into());
            let ttl = ttl?.saturating_sub(waited);
            Some(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1))
        }
    }
}

struct PendingImportWrite {
    key: Bytes,
    bytes: usize,
    sent: Time,
    reply: PendingWriteReply,
}

/// The writes in flight.
pub(super) struct ImportWriter<'a> {
    session: Session,
    window: ImportWindow,
    context: &'a BackupContext,
    ttl_start: TtlStart,
    clock: ClusterClock,
    progress: Progress,
    pub counts: ImportCounts,
    /// The time of the last successful write, or of the start.
    last_success: Time,
    in_flight: VecDeque<PendingImportWrite>,
    keys: HashSet<Bytes>,
    bytes: usize,
}

impl<'a> ImportWriter<'a> {
    pub fn new(
        context: &'a BackupContext,
        outstanding_max: usize,
        ttl_start: TtlStart,
        progress: Progress,
    ) -> ImportWriter<'a> {
        ImportWriter {
            session: context.session(),
            window: ImportWindow::new(outstanding_max, context.timeout),
            context,
            ttl_start,
            clock: ClusterClock::default(),
            progress,
            counts: ImportCounts::default(),
            last_success: clock::now(),
            in_flight: VecDeque::new(),
            keys: HashSet::new(),
            bytes: 0,
        }
    }

    /// Counts the outcome of a key.
    pub fn count(&mut self, result: Result<(), BackupError>) {
        match result {
            Ok(()) => {
                self.counts.done += 1;
                self.last_success = clock::now();
            }
            Err(failure) => {
                if self.counts.reports_failure() {
                    self.context.frontend.warn(&failure.message);
                }
                self.counts.add_failure(failure.kind);
            }
        }
        self.progress.set_status(self.counts.done.to_string());
    }

    pub fn put(&mut self, ImportRecord { key, value, ttl }: ImportRecord) {
        let bytes = key.len() + value.len();
        let ttl_ms = self.ttl_start.remaining_ms(ttl);
        self.reserve(&key, bytes);
        let operation = match ttl_ms() {
            Some(lifetime_ms) => Operation::PutFor { key: key.clone(), value, lifetime_ms },
            None => Operation::Put { key: key.clone(), value },
        };
        let reply = self.session.begin(operation);
        let reply = Box::pin(async { reply.await.map(drop).map_err(BackupError::from) });
        self.in_flight.push_back(PendingImportWrite { key, bytes, sent: clock::now(), reply });
    }

    /// # Errors
    /// The import must stop, because of a signal.
    pub fn put_collection(&mut self, collection: ImportCollection) -> Result<(), BackupError> {
        let ImportCollection { key, content, ttl, field_clock } = collection;
        let ttl_ms = self.ttl_start.remaining_ms(ttl);
        let Some(view) = content.view() else { return Ok(()) };
        let field_clock = field_clock.filter(|_| view.earliest_field_deadline().is_some());
        let field_delay_ms = self.field_delay(field_clock);
        if field_clock.is_some()
            && let Err(failure) = block_on(self.clock.refresh(&self.session, &key))
        {
            self.count(Err(failure));
            return Ok(());
        }
        if view.is_large() {
            return self.put_large_collection(&key, &view, &ttl_ms, &field_delay_ms);
        }
        let bytes = key.len() + view.bytes();
        self.reserve(&key, bytes);
        let (session, own_key) = (self.session.clone(), key.clone());
        let mut reply: PendingWriteReply = Box::pin(async move {
            let collection = &content.view().expect("the collection is not empty");
            let (session, key, ttl_ms) = (&session, &own_key, &ttl_ms);
            let (field_delay_ms, before_write) = (&field_delay_ms, &|_| Ok(()));
            let upload =
                CollectionUpload { session, key, collection, ttl_ms, field_delay_ms, before_write };
            upload.run(Only::Always).await.map(drop).map_err(UploadError::into_cause)
        });
        // The first poll sends the write.
        if let Poll::Ready(result) = reply.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            reply = Box::pin(std::future::ready(result));
        }
        self.in_flight.push_back(PendingImportWrite { key, bytes, sent: clock::now(), reply });
        Ok(())
    }

    /// Takes the clock of a hash that has just been read. The result computes the delay of its
    /// deadlines.
    fn field_delay(&self, source: Option<ServerClock>) -> impl Fn() -> i64 + use<> {
        let cluster = self.clock.clone();
        let read_at = (self.ttl_start == TtlStart::WhenStored).then(clock::now);
        move || {
            let waited_ms = read_at.map_or(0, |it| clock::now().since(it).as_millis());
            let delay_ms = source.map_or(0, |it| field_delay_ms(it.ahead_ms(), cluster.ahead_ms()));
            delay_ms.saturating_add_unsigned(waited_ms)
        }
    }

    /// Writes a collection that needs several writes. Signals are caught only meanwhile: at any
    /// other time, no key is incomplete, and the import may be blocked on its input.
    fn put_large_collection(
        &mut self,
        key: &Bytes,
        collection: &CollectionView<'_>,
        ttl_ms: &dyn Fn() -> Option<u64>,
        field_delay_ms: &dyn Fn() -> i64,
    ) -> Result<(), BackupError> {
        while self.complete_oldest() {}
        let proceed = self.context.frontend.catch_signals()?;
        let (session, before_write) = (&self.session, &|_| proceed());
        let upload =
            CollectionUpload { session, key, collection, ttl_ms, field_delay_ms, before_write };
        let result = block_on(upload.run(Only::Always)).map(drop).map_err(UploadError::into_cause);
        // The message may name an incomplete key, so it is printed even after many failures.
        if let Err(failure) = &result
            && !self.counts.reports_failure()
        {
            self.context.frontend.warn(&failure.message);
        }
        self.count(result);
        proceed()
    }

    /// Waits until the window has space. Writes to the same key are serialized, so the last record
    /// of a key wins.
    fn reserve(&mut self, key: &Bytes, bytes: usize) {
        while self.in_flight.len() >= self.window.writes()
            || self.bytes + bytes > BYTES_MAX
            || self.keys.contains(key)
        {
            if !self.complete_oldest() {
                break;
            }
        }
        self.keys.insert(key.clone());
        self.bytes += bytes;
    }

    /// Waits for the oldest write. Returns false if no write is in flight.
    fn complete_oldest(&mut self) -> bool {
        let Some(PendingImportWrite { key, bytes, sent, reply }) = self.in_flight.pop_front()
        else {
            return false;
        };
        self.count(block_on(reply));
        self.window.on_completed(clock::now().since(sent).into());
        self.keys.remove(&key);
        self.bytes -= bytes;
        true
    }

    /// Fails if the cluster is unavailable, and no write has succeeded within the timeout.
    pub fn check_stalled(&self) -> Result<(), BackupError> {
        use BackupErrorKind::{Unavailable, UnknownOutcome};
        if matches!(self.counts.worst_failure, Some(Unavailable | UnknownOutcome))
            && Duration::from(clock::now().since(self.last_success)) >= self.context.timeout
        {
            return Err(BackupError::unavailable("the cluster is not accepting writes"));
        }
        Ok(())
    }

    pub fn finish(mut self) -> ImportCounts {
        while self.complete_oldest() {}
        self.counts
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the most severe outcome determines the exit code, and extreme TTLs stay valid.
    //! Method: count several kinds of failure, and convert such TTLs.

    use super::*;

    #[test]
    fn extreme_ttls_are_clamped() {
        for start in [TtlStart::WhenRead, TtlStart::WhenStored] {
            let ttls = [None, Some(Duration::ZERO), Some(Duration::MAX)];
            assert_eq!(ttls.map(|it| start.remaining_ms(it)()), [None, Some(1), Some(u64::MAX)]);
        }
    }

    #[test]
    fn the_most_severe_outcome_determines_the_exit_code() {
        use BackupErrorKind::{Local, Refused, UnknownOutcome};
        let mut counts = ImportCounts::default();
        counts.add_failure(Local);
        assert_eq!(counts.worst_failure, Some(Local));
        counts.add_failure(UnknownOutcome);
        counts.add_failure(Refused);
        assert_eq!((counts.done, counts.not_done, counts.unknown), (0, 2, 1));
        assert_eq!(counts.worst_failure, Some(UnknownOutcome));
    }
}
