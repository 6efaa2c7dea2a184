//! Backs up a cluster at the cut of one instant (rule 42).
//!
//! ```text
//!   subscribe to all logs -> scan a few key sets at a time -> find the cut -> apply the intents
//!                            and read all logs meanwhile                      that have records
//! ```
//!
//! Pages are fuzzy. Invariant: in a key set's file, a page is followed by every change that was
//! received after the page was requested. The page reflects all earlier changes, so the file ends
//! in the state at its last change.
//!
//! Until the cut is read, all changes are before it, and go straight to the files. Memory holds the
//! resident rows, a `PageSet`, one page of each log, and the changes that arrive after that.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tandem_client::engine::{CommandPipeline, PageOrDamage};
use tandem_client::{Error, ErrorKind, block_on};
use tandem_os::clock;
use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{ChangeEvent, Command, Reply, SetRevision};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key, KeySet, Op, Position, Revision};
use tandem_session::cut::{CommitPointReader, Cut, HoldPolicy, ResidentState, RoundOutcome};

use super::file::BackupFileWriter;
use super::holds::HoldDriver;
use super::manifest::{ManifestKeySet, path_of};
use super::positions::{commit_points, unexpected_reply};
use super::row::{SavedRow, is_saved};
use super::system::SystemRows;
use super::take::{BackupJob, read_failure};
use super::{THREADS_MAX, in_parallel, runtime, threads_under_load};
use crate::page_check::{PageSet, keys_without_pages};
use crate::{BackupError, Omission, paged_id};

/// The size of a page. The server's limits may be lower. A key set that is being written gets one
/// page in two round trips, which is 50 MB/s if a round trip takes 10 ms.
const ITEMS_MAX: u32 = 16_384;
const BYTES_MAX: u32 = 1 << 20;

/// The size of a page of a log. All key sets are polled at once.
const POLL_BYTES_MAX: u32 = 256 << 10;

/// How often a backup starts again because it has missed changes, and the pause in between.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The limit on the rounds of holds, and the limit if a server cannot hold its commits.
const HOLD_ROUNDS_MAX: u32 = 12;

/// How often the logs are read between two such rounds.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// Why an attempt has failed.
enum CaptureError {
    /// Another attempt may succeed.
    Transient(BackupError),
    Fatal(BackupError),
}

impl From<BackupError> for CaptureError {
    fn from(failure: BackupError) -> CaptureError {
        CaptureError::Fatal(failure)
    }
}

impl CaptureError {
    fn of_read(set: KeySet, error: Error) -> CaptureError {
        match error.kind() == ErrorKind::HistoryCompacted {
            true => CaptureError::Transient(read_failure(set, error)),
            false => CaptureError::Fatal(read_failure(set, error)),
        }
    }

    fn transient(message: String) -> CaptureError {
        CaptureError::Transient(BackupError::unavailable(message))
    }
}

/// The finished files of a backup.
pub struct CapturedFiles {
    pub files: Vec<ManifestKeySet>,
    pub omitted: Vec<Omission>,
}

pub fn write_files(job: &BackupJob<'_>) -> Result<CapturedFiles, BackupError> {
    let mut attempts = 1;
    loop {
        match Capture::subscribe(job).and_then(Capture::run) {
            Ok(files) => return Ok(files),
            Err(CaptureError::Transient(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
            Err(CaptureError::Transient(failure) | CaptureError::Fatal(failure)) => {
                return Err(failure);
            }
        }
        job.remove_files()?;
        std::thread::sleep(RETRY_DELAY);
    }
}

/// The state of the scan of one key set.
enum ScanState {
    /// The scan has not started, or has ended.
    Idle,
    /// The page after this key is in flight.
    Reading { after: Option<Key> },
    /// The next page is requested when the log has caught up with the previous page.
    Paused { after: Option<Key> },
}

/// A long poll of a log.
#[derive(Clone, Copy)]
struct LogPoll {
    /// The log was known to have changes, so a timeout means that the key set is unavailable.
    expects_changes: bool,
}

struct KeySetCapture {
    set: KeySet,
    file: BackupFileWriter,
    scan: ScanState,
    /// The changes up to here were received.
    log: Position,
    /// The key set is known to have committed this op.
    committed: Op,
    poll: Option<LogPoll>,
    /// Changes that were received, but are not in the file yet.
    held: VecDeque<ChangeEvent>,
    ttl_origin: Option<Time>,
    /// The ranges that the scan has skipped.
    damaged: Vec<KeyRange>,
    /// Whether the file has a key whose value is in pages.
    has_paged_values: bool,
    pages: PageSet,
}

impl KeySetCapture {
    fn is_behind(&self) -> bool {
        self.log.op < self.committed
    }

    fn on_committed(&mut self, revision: Revision) -> Result<(), CaptureError> {
        if revision.loss_epoch != self.log.loss_epoch {
            let set = self.set;
            let message = format!("cannot back up key set {set}: it was revived or restored");
            return Err(CaptureError::transient(message));
        }
        self.committed = self.committed.max(revision.op);
        Ok(())
    }

    fn write(
        &mut self,
        changes: Vec<ChangeEvent>,
        resident: &mut ResidentState,
    ) -> Result<(), BackupError> {
        let elapsed_ms = elapsed_ms(self.ttl_origin);
        let rows = changes.into_iter().filter_map(|it| {
            let ttl_ms = it.ttl_ms.map(|ttl_ms| ttl_ms.saturating_add(elapsed_ms));
            resident.on_change(self.set, &it.key, it.value.as_ref());
            is_saved(&it.key).then(|| SavedRow::new(it.key, it.value, it.kind, ttl_ms, it.lease))
        });
        self.write_rows(Vec::from_iter(rows))
    }

    fn write_rows(&mut self, rows: Vec<SavedRow>) -> Result<(), BackupError> {
        let is_paged = |row: &SavedRow| {
            row.kind.is_collection() && row.value.as_ref().and_then(paged_id).is_some()
        };
        self.has_paged_values = self.has_paged_values || rows.iter().any(is_paged);
        rows.iter().for_each(|row| self.pages.on_row(row));
        self.file.write_rows(rows).map_err(|error| self.unwritable(&error))
    }

    /// Deletes the keys that lack pages from the file, and returns all that the file omits.
    fn omit_damage(&mut self) -> Result<Vec<Omission>, BackupError> {
        let keys = if self.has_paged_values {
            keys_without_pages(&mut self.file, &self.pages)?
        } else {
            Vec::new()
        };
        self.write_rows(keys.iter().cloned().map(SavedRow::delete).collect())?;
        let ranges = self.damaged.iter().map(|keys| Omission::range(self.set, keys));
        Ok(ranges.chain(keys.iter().map(|key| Omission::key(key))).collect())
    }

    fn unwritable(&self, error: &io::Error) -> BackupError {
        BackupError::unwritable(self.file.path(), error)
    }
}

/// One attempt of a backup.
struct Capture<'a> {
    job: &'a BackupJob<'a>,
    /// The tag of a poll is its key set. The tags of pages follow those of the polls.
    requests: CommandPipeline,
    sets: Vec<KeySetCapture>,
    resident: ResidentState,
    /// The key sets whose scans have not started.
    unscanned: std::ops::Range<u16>,
    scans_running: usize,
    scanned_bytes: usize,
    /// The latest reading of the TTL clock, and when it was received.
    ttl_clock: (Expiry, Time),
    /// The cut has been read, so later changes are held.
    has_cut: bool,
}

impl<'a> Capture<'a> {
    fn subscribe(job: &'a BackupJob<'a>) -> Result<Capture<'a>, CaptureError> {
        let mut sets = Vec::new();
        for (set, log) in (0..).map(KeySet).zip(read_commit_points(job)?) {
            let path = path_of(job.directory, set);
            let file = match job.options.is_compressed {
                true => BackupFileWriter::create_compressed(&path, set),
                false => BackupFileWriter::create(&path, set),
            };
            let file = file.map_err(|error| BackupError::unwritable(&path, &error))?;
            let scan = ScanState::Idle;
            let held = VecDeque::new();
            sets.push(KeySetCapture {
                set,
                file,
                scan,
                log,
                committed: log.op,
                poll: None,
                held,
                ttl_origin: job.options.ttl_origin,
                damaged: Vec::new(),
                has_paged_values: false,
                pages: PageSet::default(),
            });
        }
        let session = job.session.engine().for_watch().with_timeout(job.context.timeout);
        let requests = session.engine().command_pipeline();
        Ok(Capture {
            job,
            requests,
            sets,
            resident: ResidentState::default(),
            unscanned: 0..job.key_sets,
            scans_running: 0,
            scanned_bytes: 0,
            ttl_clock: (Expiry(0), clock::now()),
            has_cut: false,
        })
    }

    fn run(mut self) -> Result<CapturedFiles, CaptureError> {
        self.scan()?;
        let cut = self.read_instant()?;
        self.has_cut = true;
        self.read_logs_to(&cut)?;
        Ok(self.finish(&cut)?)
    }

    fn scan(&mut self) -> Result<(), CaptureError> {
        (0..self.job.key_sets).try_for_each(|set| self.proceed(KeySet(set)))?;
        let scans_max = threads_under_load(&self.job.context.limits);
        loop {
            while self.scans_running < scans_max
                && let Some(set) = self.unscanned.next()
            {
                self.scans_running += 1;
                self.sets[usize::from(set)].scan = ScanState::Paused { after: None };
                self.proceed(KeySet(set))?;
            }
            if self.scans_running == 0 {
                return Ok(());
            }
            self.receive()?;
        }
    }

    /// Reads the commit points of one instant, which contain everything that the files have.
    fn read_instant(&mut self) -> Result<Cut, CaptureError> {
        let BackupJob { session, key_sets, context, .. } = self.job;
        let runtime = runtime()?;
        let reader = CommitPointReader::new(*key_sets, HoldPolicy::BACKUP);
        let mut holds = HoldDriver::new(session, reader, context.timeout);
        for _ in 0..HOLD_ROUNDS_MAX {
            while !holds.reader.try_start(clock::now()) {
                std::thread::sleep(CATCH_UP_INTERVAL);
                self.catch_up()?;
            }
            let outcome = runtime.block_on(finish_round(&mut holds))?;
            if let Some(cut) = outcome.and_then(|outcome| outcome.instant) {
                return Ok(cut);
            }
        }
        let message = "cannot read all key sets at one instant: the servers do not answer within \
                       a second; retry from a machine closer to the servers";
        Err(BackupError::unavailable(message).into())
    }

    /// Reads the commit points, and the logs up to them.
    fn catch_up(&mut self) -> Result<(), CaptureError> {
        let cut = read_commit_points(self.job)?.iter().map(|it| it.revision()).collect();
        self.read_logs_to(&cut)
    }

    fn read_logs_to(&mut self, cut: &Cut) -> Result<(), CaptureError> {
        for SetRevision { set, revision } in cut.iter() {
            self.sets[usize::from(set.0)].on_committed(revision)?;
            self.proceed(set)?;
        }
        while self.sets.iter().any(|it| it.log.revision() < cut[it.set]) {
            self.receive()?;
        }
        Ok(())
    }

    /// Writes the changes of a key set that need not be held, and sends its next requests.
    fn proceed(&mut self, set: KeySet) -> Result<(), BackupError> {
        let capture = &mut self.sets[usize::from(set.0)];
        if matches!(capture.scan, ScanState::Reading { .. }) {
            return Ok(());
        }
        let is_scanning = !self.has_cut;
        let is_behind = capture.is_behind();
        if is_scanning {
            let changes = std::mem::take(&mut capture.held);
            capture.write(changes.into(), &mut self.resident)?;
        }
        if !is_behind && let ScanState::Paused { after } = &mut capture.scan {
            let after = after.take();
            let tag = u64::from(self.job.key_sets) + u64::from(set.0);
            self.requests.submit(page_after(set, after.clone()), tag);
            capture.scan = ScanState::Reading { after };
        }
        if capture.poll.is_none() && (is_scanning || is_behind) {
            let poll =
                Command::WatchRows { set, after: Some(capture.log), bytes_max: POLL_BYTES_MAX };
            self.requests.submit(poll, set.0.into());
            capture.poll = Some(LogPoll { expects_changes: is_behind });
        }
        Ok(())
    }

    /// Waits for at least one reply, and handles all that have arrived.
    fn receive(&mut self) -> Result<(), CaptureError> {
        self.job.check_cancelled()?;
        let mut results = Vec::new();
        block_on(self.requests.next_batch(&mut results));
        let key_sets = u64::from(self.job.key_sets);
        for (tag, result) in results {
            let set = KeySet((tag % key_sets) as u16);
            if tag < key_sets {
                self.on_poll(set, result)?;
            } else {
                match result {
                    Ok(page) => self.on_page(set, page)?,
                    Err(error) => self.on_page_failed(set, error)?,
                }
            }
            self.proceed(set)?;
        }
        Ok(())
    }

    fn on_poll(&mut self, set: KeySet, result: Result<Reply, Error>) -> Result<(), CaptureError> {
        let capture = &mut self.sets[usize::from(set.0)];
        let expects_changes = capture.poll.take().is_some_and(|it| it.expects_changes);
        let (position, events) = match result {
            Ok(Reply::Events { position, events, .. }) => (position, events),
            Ok(_) => return Err(CaptureError::of_read(set, unexpected_reply())),
            Err(error) if error.kind() == ErrorKind::TimedOut && !expects_changes => return Ok(()),
            Err(error) => return Err(CaptureError::of_read(set, error)),
        };
        capture.on_committed(position.revision())?;
        capture.log = position;
        capture.held.extend(events);
        Ok(())
    }

    /// Continues after a damaged range. An `Error` does not tell where it ends, so this asks again.
    fn on_page_failed(&mut self, set: KeySet, error: Error) -> Result<(), CaptureError> {
        let capture = &mut self.sets[usize::from(set.0)];
        let (ScanState::Reading { after }, ErrorKind::DataLost) = (&capture.scan, error.kind())
        else {
            return Err(CaptureError::of_read(set, error));
        };
        let page = block_on(self.job.session.engine().read_page(page_after(set, after.clone())));
        let through = match page.map_err(|error| CaptureError::of_read(set, error))? {
            PageOrDamage::Page(page) => return self.on_page(set, page),
            PageOrDamage::Damaged { resume_after } => resume_after,
        };
        KeyRange { after: after.clone(), through: through.clone() }.append_to(&mut capture.damaged);
        self.continue_scan(set, through);
        Ok(())
    }

    /// Pauses the scan of `set` after the key `through`, or ends it.
    fn continue_scan(&mut self, set: KeySet, through: Option<Key>) {
        self.sets[usize::from(set.0)].scan = if through.is_some() {
            ScanState::Paused { after: through }
        } else {
            self.scans_running -= 1;
            self.job.progress.advance(1);
            ScanState::Idle
        };
    }

    fn on_page(&mut self, set: KeySet, reply: Reply) -> Result<(), CaptureError> {
        if let Reply::Skipped { through, .. } = reply {
            self.continue_scan(set, Some(through));
            return Ok(());
        }
        let Reply::Rows { position, rows, more, ttl_clock } = reply else {
            return Err(CaptureError::of_read(set, unexpected_reply()));
        };
        self.ttl_clock = (ttl_clock, clock::now());
        self.sets[usize::from(set.0)].on_committed(position.revision())?;
        // Ending the scan here would silently omit keys.
        if more && rows.is_empty() {
            return Err(CaptureError::of_read(set, unexpected_reply()));
        }
        self.continue_scan(set, rows.last().filter(|_| more).map(|last| last.key.clone()));
        let bytes = |it: &ChangeEvent| it.key.len() + it.value.as_ref().map_or(0, |it| it.len());
        self.scanned_bytes += rows.iter().map(bytes).sum::<usize>();
        self.job.progress.set_status(format!("{} MiB", self.scanned_bytes >> 20));
        Ok(self.sets[usize::from(set.0)].write(rows, &mut self.resident)?)
    }

    /// Writes the changes up to `cut` and the committed intents, and syncs all files.
    fn finish(self, cut: &Cut) -> Result<CapturedFiles, BackupError> {
        let Capture { job, mut sets, mut resident, ttl_clock: (reading, received_at), .. } = self;
        for capture in &mut sets {
            let held = std::mem::take(&mut capture.held).into_iter();
            let changes = held.take_while(|it| it.revision <= cut[capture.set]).collect();
            capture.write(changes, &mut resident)?;
        }
        let elapsed = Duration::from(clock::now().since(received_at));
        let ttl_clock = Expiry(reading.0.saturating_add(elapsed.as_millis() as u64));
        let origin = Expiry(ttl_clock.0.saturating_sub(elapsed_ms(job.options.ttl_origin)));
        for (set, intent) in resident.committed_intents() {
            sets[usize::from(set.0)].write_rows(SavedRow::of_intent(intent, origin).collect())?;
        }
        let stored = SystemRows { resident, ttl_clock }.store(job.directory, cut);
        stored.map_err(|error| BackupError::unwritable(job.directory, &error))?;
        end_files(sets, cut)
    }
}

fn page_after(set: KeySet, after: Option<Key>) -> Command {
    Command::ScanRows { set, after, items_max: ITEMS_MAX, bytes_max: BYTES_MAX, may_skip: true }
}

fn elapsed_ms(since: Option<Time>) -> u64 {
    since.map_or(0, |time| clock::now().since(time).as_millis())
}

/// Waits for the outcome of a round. After a failed round it also waits for the late replies, so
/// that every key set takes part in the next one.
async fn finish_round(holds: &mut HoldDriver) -> Result<Option<RoundOutcome>, CaptureError> {
    let mut outcome = None;
    while !holds.is_idle() {
        let progress = holds.step().await;
        if let Some((set, error)) = progress.failures.into_iter().next() {
            return Err(CaptureError::of_read(set, error));
        }
        outcome = outcome.or(progress.outcome);
    }
    Ok(outcome)
}

fn read_commit_points(job: &BackupJob<'_>) -> Result<Vec<Position>, CaptureError> {
    job.check_cancelled()?;
    let points = (0..).zip(block_on(commit_points(&job.session, job.key_sets)));
    points.map(|(set, it)| it.map_err(|error| CaptureError::of_read(KeySet(set), error))).collect()
}

/// Ends the files in parallel, because each needs a sync.
fn end_files(sets: Vec<KeySetCapture>, cut: &Cut) -> Result<CapturedFiles, BackupError> {
    let ended = Mutex::new(BTreeMap::new());
    in_parallel(THREADS_MAX, sets, |mut capture| {
        let omitted = capture.omit_damage()?;
        let KeySetCapture { set, file, .. } = capture;
        let path = file.path().to_owned();
        let bytes = file.end(cut[set]);
        let bytes = bytes.map_err(|error| BackupError::unwritable(&path, &error))?;
        let mut ended = ended.lock().unwrap_or_else(PoisonError::into_inner);
        ended.insert(set, (ManifestKeySet::new(set, cut[set], bytes), omitted));
        Ok::<(), BackupError>(())
    })?;
    let ended = ended.into_inner().unwrap_or_else(PoisonError::into_inner);
    let (files, omitted): (_, Vec<_>) = ended.into_values().unzip();
    Ok(CapturedFiles { files, omitted: omitted.concat() })
}
