//! Writes imported records with a bounded window of requests in flight, and counts the outcomes.

use std::collections::{HashSet, VecDeque};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use tandem_client::{Operation, Session, block_on};
use tandem_os::clock;
use tandem_protocol::message::Only;
use tandem_protocol::time::Time;
use tandem_server::process::inherited::SignalCatchGuard;
use tandem_server::{Exit, finish_logs, print_stderr};

use super::window::ImportWindow;
use crate::failure::CommandError;
use crate::import::item::{ImportCollection, ImportRecord};
use crate::transfer::local::CollectionView;
use crate::transfer::upload::CollectionUpload;

/// The maximum total size of the keys and values in flight. A larger record is sent alone.
const BYTES_MAX: usize = 8 << 20;

/// Only this many failures are printed individually.
const REPORTED_MAX: u64 = 10;

type PendingWriteReply = Pin<Box<dyn Future<Output = Result<(), CommandError>>>>;

/// The number of keys with each outcome.
#[derive(Debug)]
pub(super) struct ImportCounts {
    pub done: u64,
    pub not_done: u64,
    pub unknown: u64,
    /// Omitted on request.
    pub skipped: u64,
    /// The most severe exit code among the failures.
    pub exit: Option<Exit>,
    /// The time of the last successful write, or of the start.
    last_success: Time,
}

impl ImportCounts {
    pub fn new() -> ImportCounts {
        ImportCounts {
            done: 0,
            not_done: 0,
            unknown: 0,
            skipped: 0,
            exit: None,
            last_success: clock::now(),
        }
    }

    fn count(&mut self, progress: &ProgressBar, result: Result<(), CommandError>) {
        match result {
            Ok(()) => {
                self.done += 1;
                self.last_success = clock::now();
            }
            Err(CommandError { exit, message }) => {
                if exit == Exit::Unknown {
                    self.unknown += 1;
                } else {
                    self.not_done += 1;
                }
                self.fail(progress, exit, &message);
            }
        }
        progress.set_message(self.done.to_string());
    }

    /// Counts a record that could not be read.
    pub fn miss(&mut self, progress: &ProgressBar, message: &str) {
        self.not_done += 1;
        self.fail(progress, Exit::Usage, message);
    }

    fn fail(&mut self, progress: &ProgressBar, exit: Exit, message: &str) {
        if self.not_done + self.unknown <= REPORTED_MAX {
            warn(progress, message);
        }
        // An unknown outcome is the most severe, because the user has to check the keys.
        let weight = |exit: Exit| (exit == Exit::Unknown, exit);
        self.exit = self.exit.into_iter().chain([exit]).max_by_key(|&exit| weight(exit));
    }
}

/// Prints a message without garbling the progress bar.
pub(super) fn warn(progress: &ProgressBar, message: &str) {
    progress.suspend(|| {
        print_stderr(format_args!("tandem: {message}"));
        finish_logs();
    });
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
    /// The import stops if no write succeeds for this long.
    stall_timeout: Duration,
    ttl_start: TtlStart,
    progress: &'a ProgressBar,
    pub tally: ImportCounts,
    in_flight: VecDeque<PendingImportWrite>,
    keys: HashSet<Bytes>,
    bytes: usize,
}

impl<'a> ImportWriter<'a> {
    pub fn new(
        session: Session,
        outstanding_max: usize,
        stall_timeout: Duration,
        ttl_start: TtlStart,
        progress: &'a ProgressBar,
    ) -> ImportWriter<'a> {
        let (in_flight, keys) = (VecDeque::new(), HashSet::new());
        let tally = ImportCounts::new();
        ImportWriter {
            session,
            window: ImportWindow::new(outstanding_max, stall_timeout),
            stall_timeout,
            ttl_start,
            progress,
            tally,
            in_flight,
            keys,
            bytes: 0,
        }
    }

    pub fn put(&mut self, ImportRecord { key, value, ttl }: ImportRecord) {
        let (bytes, ttl_ms) = (key.len() + value.len(), self.ttl_start.remaining_ms(ttl));
        self.reserve(&key, bytes);
        let operation = match ttl_ms() {
            Some(lifetime_ms) => Operation::PutFor { key: key.clone(), value, lifetime_ms },
            None => Operation::Put { key: key.clone(), value },
        };
        let reply = self.session.begin(operation);
        let reply = async { reply.await.map(drop).map_err(CommandError::from) };
        let (sent, reply) = (clock::now(), Box::pin(reply));
        self.in_flight.push_back(PendingImportWrite { key, bytes, sent, reply });
    }

    /// # Errors
    /// The import must stop, because of a signal.
    pub fn put_collection(&mut self, collection: ImportCollection) -> Result<(), CommandError> {
        let ImportCollection { key, content, ttl } = collection;
        let ttl_ms = self.ttl_start.remaining_ms(ttl);
        let Some(view) = content.view() else { return Ok(()) };
        if view.is_large() {
            return self.put_large_collection(&key, &view, &ttl_ms);
        }
        let bytes = key.len() + view.bytes();
        self.reserve(&key, bytes);
        let (session, own_key) = (self.session.clone(), key.clone());
        let mut reply: PendingWriteReply = Box::pin(async move {
            let collection = &content.view().expect("the collection is not empty");
            let (session, key, ttl_ms) = (&session, &own_key, &ttl_ms);
            let upload =
                CollectionUpload { session, key, collection, ttl_ms, before_write: &|_| Ok(()) };
            upload.run(Only::Always).await.map(drop)
        });
        // The first poll sends the write.
        if let Poll::Ready(result) = reply.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            reply = Box::pin(std::future::ready(result));
        }
        self.in_flight.push_back(PendingImportWrite { key, bytes, sent: clock::now(), reply });
        Ok(())
    }

    /// Writes a collection that needs several writes. Signals are caught only meanwhile: at any
    /// other time, no key is incomplete, and the import may be blocked on its input.
    fn put_large_collection(
        &mut self,
        key: &Bytes,
        collection: &CollectionView<'_>,
        ttl_ms: &dyn Fn() -> Option<u64>,
    ) -> Result<(), CommandError> {
        while self.complete_oldest() {}
        let interrupts = SignalCatchGuard::catch()
            .map_err(|error| CommandError::usage(format!("cannot handle signals: {error}")))?;
        let proceed = || match interrupts.caught() {
            Some(signal) => Err(CommandError {
                exit: Exit::Command(signal.exit_code),
                message: format!("interrupted by {}", signal.name),
            }),
            None => Ok(()),
        };
        let session = &self.session;
        let upload =
            CollectionUpload { session, key, collection, ttl_ms, before_write: &|_| proceed() };
        let result = block_on(upload.run(Only::Always)).map(drop);
        // The message may name an incomplete key, so it is printed even after many failures.
        if let Err(failure) = &result
            && self.tally.not_done + self.tally.unknown >= REPORTED_MAX
        {
            warn(self.progress, &failure.message);
        }
        self.tally.count(self.progress, result);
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
        self.tally.count(self.progress, block_on(reply));
        self.window.on_completed(clock::now().since(sent).into());
        self.keys.remove(&key);
        self.bytes -= bytes;
        true
    }

    /// Whether the cluster is unavailable, and no write has succeeded within the stall timeout.
    pub fn is_stalled(&self) -> bool {
        let is_unavailable = matches!(self.tally.exit, Some(Exit::Unavailable | Exit::Unknown));
        is_unavailable
            && Duration::from(clock::now().since(self.tally.last_success)) >= self.stall_timeout
    }

    pub fn finish(mut self) -> ImportCounts {
        while self.complete_oldest() {}
        self.tally
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the most severe outcome determines the exit code, and extreme TTLs stay valid.
    //! Method: count several kinds of failure, and convert such TTLs.

    use tandem_client::Refusal;
    use tandem_client::{Error, NotDone, Unknown};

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
        let progress = ProgressBar::hidden();
        let mut tally = ImportCounts::new();
        let what = || "put \"a\"".to_owned();
        tally.miss(&progress, "cannot read b");
        assert_eq!(tally.exit, Some(Exit::Usage));
        tally
            .count(&progress, Err(Error::Unknown { what: what(), why: Unknown::Forgotten }.into()));
        let why = NotDone::Refused(Refusal::Lost);
        tally.count(&progress, Err(Error::NotDone { what: what(), why }.into()));
        assert_eq!((tally.done, tally.not_done, tally.unknown), (0, 2, 1));
        assert_eq!(tally.exit, Some(Exit::Unknown));
    }
}
