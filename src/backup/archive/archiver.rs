//! The loop of the archiver.
//!
//! A watch delivers all changes. About once a second the archiver takes a mark: the time, and then
//! the position of every key set. When the watch has passed a mark, the log has every change that
//! was committed before that time, and the archiver writes a checkpoint.
//!
//! While a base backup runs, changes go to both the current segment and the next one. So there is
//! no gap between two segments unless the watch was restarted.
//!
//! The watch includes the resident system rows, and each checkpoint has the cuts that respect the
//! order of writes (rule 42).

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, scope};
use std::time::Duration;

use tandem_client::engine::RowEvent;
use tandem_client::{self as client, ErrorKind, Session, View, Watch, WatchFrom, WatchPosition};
use tandem_os::clock;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;
use tandem_session::cut::SignedTime;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};

use super::backoff::FullDiskBackoff;
use super::cuts::CutTracker;
use super::limiter::SizeLimiter;
use crate::archive::directory::ArchiveDirectory;
use crate::archive::segment::{self, ArchiveSegment, SegmentState};
use crate::archive::survey::{self, SegmentScan};
use crate::archive::timeline::ClockReadings;
use crate::archive::writer::SegmentWriter;
use crate::archive::{RetentionPolicy, retention};
use crate::manifest::BackupManifest;
use crate::take::{BackupOptions, take_backup};
use crate::{BackupContext, BackupError, BackupErrorKind, Progress, Stage};
use crate::{format_time, now_ms, report_to_metaserver, require_complete};

/// The interval between marks. A mark costs a request to each key set, so a cluster with more than
/// 1,000 key sets gets one millisecond for each.
const MARK_INTERVAL_MS: u64 = 1_000;

/// How often an awaited mark is checked, and the pause between marks at shutdown.
const SHORT_PAUSE: Duration = Duration::from_millis(10);

/// The delay before a failed base backup is retried.
const RETRY_DELAY: Span = Span::from_millis(10_000);

/// The same for one that omits damaged keys, which only an administrator can change.
const INCOMPLETE_RETRY_DELAY: Span = Span::from_millis(3_600_000);

/// The delay before a key set that is lost is asked again.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How often the archive's progress is reported to the metaserver, for its metrics.
const REPORT_INTERVAL_MS: u64 = 60_000;

/// The time without a checkpoint after which a warning is logged.
const STALL_WARNING: Span = Span::from_millis(30_000);

/// Above the size limit, the archiver checks for an outage after this time without a checkpoint.
const OUTAGE_CHECK_DELAY: Span = Span::from_millis(3_000);

/// How long a shutdown waits for the final checkpoint.
const STOP_TIMEOUT: Span = Span::from_millis(8_000);

/// The checkpoints of a shutdown. The first has every write before the signal. Commit times are
/// estimates that can be late, so only the time of the second is after all of them.
const STOP_CHECKPOINTS: u32 = 2;

/// What outlasts an archiver that a full disk has stopped.
#[derive(Clone, Copy)]
pub struct ArchiverSetup<'a> {
    pub context: &'a BackupContext,
    pub runtime: &'a Runtime,
    pub directory: &'a ArchiveDirectory,
    pub policy: RetentionPolicy,
    pub started: ClockReadings,
    pub view: &'a View,
    pub limiter: &'a SizeLimiter<'a>,
}

pub struct ArchiverOutcome {
    /// After a shutdown: why the archive may lack writes from before it.
    pub incomplete: Result<Option<&'static str>, BackupError>,
    /// The last recovery point of this cluster.
    pub complete_ms: Option<u64>,
    pub was_backing_up: bool,
}

/// Archives until `shutdown` or a failure.
pub fn run(
    setup: ArchiverSetup<'_>,
    backoff: &mut FullDiskBackoff,
    shutdown: impl Future<Output = ()>,
) -> ArchiverOutcome {
    let ArchiverSetup { context, runtime, directory, policy, started, view, limiter } = setup;
    scope(|threads| {
        let (done, outcomes) = mpsc::unbounded_channel();
        let mut archiver = Archiver {
            context,
            directory,
            policy,
            started,
            limiter,
            cluster: view.cluster.to_string(),
            key_sets: view.spread().count,
            threads,
            done,
            outcomes,
            jobs: VecDeque::new(),
            running: None,
            backup_due: Some(clock::now()),
            backup_retry_at: backoff.backup_retry_at(),
            backoff,
            current: None,
            next: None,
            cuts: None,
            resumed_at: None,
            complete_ms: None,
            reported_ms: 0,
            progress: context.frontend.start(Stage::Archive, None),
        };
        let ended = runtime.block_on(archiver.follow(shutdown));
        archiver.cuts = None;
        let closed = archiver.close_segments();
        ArchiverOutcome {
            incomplete: ended.and_then(|incomplete| closed.map(|()| incomplete)),
            complete_ms: archiver.complete_ms,
            was_backing_up: archiver.backup_due.is_none(),
        }
    })
}

/// Work that runs on another thread, one job at a time.
enum ArchiverJob {
    /// Reads the base backup of the segment that was resumed.
    CheckBase(Box<ArchiveSegment>),
    Retention,
    Backup,
}

enum ArchiverJobResult {
    CheckBase(Result<(), BackupError>),
    Retention(Result<(), BackupError>),
    Backup(Result<BackupManifest, BackupError>),
}

/// Every change that was committed before `time` is at or before `position`.
struct TimedWatchPosition {
    time: Time,
    position: WatchPosition,
}

impl TimedWatchPosition {
    /// Whether a checkpoint can be written for it. A checkpoint never splits a transaction.
    fn is_reached(&self, watch: &Watch) -> bool {
        watch.position().is_past(&self.position) && !watch.is_in_transaction()
    }
}

/// A shutdown in progress.
struct PendingShutdown {
    requested: Time,
    checkpoints: u32,
}

struct Archiver<'scope, 'env> {
    context: &'env BackupContext,
    directory: &'env ArchiveDirectory,
    policy: RetentionPolicy,
    started: ClockReadings,
    limiter: &'env SizeLimiter<'env>,
    backoff: &'env mut FullDiskBackoff,
    cluster: String,
    key_sets: u16,
    threads: &'scope Scope<'scope, 'env>,
    done: mpsc::UnboundedSender<ArchiverJobResult>,
    outcomes: mpsc::UnboundedReceiver<ArchiverJobResult>,
    jobs: VecDeque<ArchiverJob>,
    /// Cancels the running job.
    running: Option<Arc<AtomicBool>>,
    /// None from when a base backup is queued until its segment is finished or abandoned.
    backup_due: Option<Time>,
    /// After a failure, a full log does not start a base backup before this time.
    backup_retry_at: Option<Time>,
    /// The finished segment that receives changes.
    current: Option<SegmentWriter>,
    /// The segment that waits for its base backup.
    next: Option<SegmentWriter>,
    /// Present once the watch has started.
    cuts: Option<CutTracker>,
    /// When the checkpoint was written from which the watch resumes, until the watch has started.
    resumed_at: Option<SignedTime>,
    complete_ms: Option<u64>,
    reported_ms: u64,
    progress: Progress,
}

impl Archiver<'_, '_> {
    /// Runs until `shutdown`. Returns the cause if the archive is not complete up to that time.
    async fn follow(
        &mut self,
        shutdown: impl Future<Output = ()>,
    ) -> Result<Option<&'static str>, BackupError> {
        let mut shutdown = pin!(shutdown);
        let session = self.context.session();
        let interval = Span::from_millis(MARK_INTERVAL_MS.max(self.key_sets.into()));
        let from = self.resume()?;
        self.backup_due = self.backup_due.max(self.backup_retry_at);
        let mut watch = watch_all(&session, from);
        let mut marking = Box::pin(mark(&session, Duration::ZERO));
        let mut awaited: Option<TimedWatchPosition> = None;
        let mut stop: Option<PendingShutdown> = None;
        let mut warn_at = Some(clock::now() + STALL_WARNING);
        let mut check_at = clock::now() + OUTAGE_CHECK_DELAY;
        let mut availability = Box::pin(await_availability(self.context, &session));
        loop {
            // A watch that always has an event must not starve timers and signals.
            consume_budget().await;
            let has_begun = watch.has_begun();
            if has_begun && self.cuts.is_none() {
                self.track_cuts(&session, watch.position())?;
            }
            if has_begun && (stop.is_none() || self.current.is_none()) {
                self.start_job()?;
            }
            let now = clock::now();
            if warn_at.take_if(|at| *at <= now).is_some() {
                self.context.frontend.warn(
                    "the archive is not advancing: a key set is unavailable, or changes \
                     arrive faster than they can be written; see `tandem status`",
                );
            }
            let deadline = stop.as_ref().map(|it| it.requested + STOP_TIMEOUT);
            let wake = deadline.or(warn_at).map(|at| at.since(now));
            if deadline.is_some_and(|at| at <= now) {
                return Ok(Some(match self.current {
                    Some(_) => "some key sets did not deliver their changes in time",
                    None => "its base backup was not finished",
                }));
            }
            // No segment can end during an outage, so its log would grow without bound.
            let is_paused = check_at <= now && self.limiter.is_overrun();
            let mut is_signalled = false;
            tokio::select! {
                biased;
                () = &mut shutdown, if stop.is_none() => is_signalled = true,
                Some(outcome) = self.outcomes.recv() => self.on_outcome(outcome)?,
                mark = &mut marking, if has_begun && awaited.is_none() => {
                    let mark = awaited.insert(mark?);
                    self.cuts.iter_mut().for_each(|it| it.on_mark(mark.time, &mark.position));
                }
                available = &mut availability, if is_paused => {
                    available?;
                    availability.set(await_availability(self.context, &session));
                    check_at = clock::now() + OUTAGE_CHECK_DELAY;
                }
                event = next_event(&mut watch), if !is_paused => match event? {
                    WatchProgress::Started => {}
                    WatchProgress::Changed(change) => self.append(&change)?,
                    WatchProgress::Restarted => {
                        self.on_gap(
                            "the change history is no longer available, or a key set was revived \
                             or restored",
                        )?;
                        watch = watch_all(&session, WatchFrom::Now);
                        // The new watch never passes a mark of an earlier loss epoch.
                        awaited = None;
                        marking.set(mark(&session, Duration::ZERO));
                    }
                },
                // The position can advance without an event.
                () = sleep(SHORT_PAUSE), if awaited.is_some() => {}
                () = sleep(wake.unwrap_or(Span::ZERO).into()), if wake.is_some() => {}
            }
            if is_signalled {
                stop = Some(PendingShutdown { requested: clock::now(), checkpoints: 0 });
                marking.set(mark(&session, Duration::ZERO));
            }
            let reached = awaited.take_if(|mark| mark.is_reached(&watch));
            let Some(TimedWatchPosition { time, .. }) = reached else { continue };
            self.checkpoint(time, watch.position())?;
            warn_at = Some(clock::now() + STALL_WARNING);
            check_at = clock::now() + OUTAGE_CHECK_DELAY;
            if let Some(stop) = &mut stop
                && time >= stop.requested
                && self.current.is_some()
            {
                stop.checkpoints += 1;
                let uncovered = self.cuts.as_ref().filter(|it| !it.covers(stop.requested));
                match uncovered {
                    Some(cuts) => cuts.request_round(),
                    None if stop.checkpoints >= STOP_CHECKPOINTS => return Ok(None),
                    None => {}
                }
            }
            let pause = (time + interval).since(clock::now()).into();
            let pause = if stop.is_some() { SHORT_PAUSE } else { pause };
            marking.set(mark(&session, pause));
        }
    }

    fn failed(&self, error: &io::Error) -> BackupError {
        BackupError::unwritable(&self.directory.path, error)
    }

    /// Continues the newest segment if it is intact and of this cluster. Otherwise that segment is
    /// left as it is, and a base backup stays due.
    fn resume(&mut self) -> Result<WatchFrom, BackupError> {
        let segments = self.directory.segments()?;
        let Some(newest) = survey::all(&segments).next_back() else { return Ok(WatchFrom::Now) };
        let resumable = match (&newest.checkpoint, newest.range) {
            (Some(checkpoint), Some(range)) => checkpoint.position.parse().ok().zip(Some(range)),
            _ => None,
        };
        let obstacle = self.obstacle(&newest);
        let (None, Some((position, range)), Some(checkpoint)) =
            (&obstacle, resumable, &newest.checkpoint)
        else {
            let cause = obstacle.unwrap_or("the saved watch position is invalid".to_owned());
            let warning = format!("{cause}; starting a new segment with a new base backup");
            self.context.frontend.warn(&warning);
            return Ok(WatchFrom::Now);
        };
        let segment = newest.segment.clone();
        self.limiter.set_current(Some(segment.number));
        self.jobs.push_back(ArchiverJob::CheckBase(Box::new(segment.clone())));
        let writer = SegmentWriter::resume(segment, checkpoint, range.to, ClockReadings::read());
        self.current = Some(writer.map_err(|error| self.failed(&error))?);
        self.complete_ms = Some(range.to);
        self.resumed_at = checkpoint.written_at.map(|at| ClockReadings::read().monotonic_at(at));
        let age = Duration::from_millis(now_ms().saturating_sub(range.from));
        self.backup_due = Some(clock::now() + self.policy.full_every.saturating_sub(age).into());
        Ok(WatchFrom::Position(position))
    }

    /// Why a segment must not be continued.
    fn obstacle(&self, survey: &SegmentScan<'_>) -> Option<String> {
        let name = survey.segment.name();
        let ours = &self.cluster;
        if survey.is_damaged() {
            return survey.problem().map(|problem| format!("the archive is damaged: {problem}"));
        }
        if let Some(theirs) = survey.segment.cluster().filter(|it| it != ours) {
            return Some(format!(
                "segment {name} belongs to cluster {theirs}, but the cluster ID is now {ours}: \
                 the cluster was re-created, or this is a different cluster"
            ));
        }
        if survey.manifest.as_ref().is_some_and(|it| it.format() == FormatVersion::V1) {
            return Some(format!("segment {name} is from a cluster of format 1"));
        }
        let is_owned = survey.segment.is_owned() && segment::is_file(&survey.segment.log());
        (!is_owned).then(|| format!("segment {name} is unmarked or behind a symbolic link"))
    }

    fn append(&mut self, change: &RowEvent) -> Result<(), BackupError> {
        self.cuts.iter_mut().for_each(|it| it.on_change(change));
        let now = ClockReadings::read();
        let mut writers = self.current.iter_mut().chain(&mut self.next);
        let appended = writers.try_for_each(|it| it.append(change.clone(), now));
        appended.map_err(|error| self.failed(&error))
    }

    fn checkpoint(&mut self, complete: Time, position: &WatchPosition) -> Result<(), BackupError> {
        let now = ClockReadings::read();
        let position = position.to_string();
        let cuts = self.cuts.as_mut().map(|it| it.take_cuts(complete));
        let written = self.current.iter_mut().chain(&mut self.next).try_for_each(|writer| {
            cuts.iter().try_for_each(|cuts| writer.append_cuts(cuts, now))?;
            writer.checkpoint(complete, &position, now)
        });
        written.map_err(|error| self.failed(&error))?;
        if let Some(finished) = self.next.take_if(|it| it.complete_ms().is_some()) {
            let number = finished.segment().number;
            if let Some(previous) = self.current.replace(finished) {
                previous.close(SegmentState::Superseded).map_err(|error| self.failed(&error))?;
            }
            self.limiter.set_current(Some(number));
            self.backoff.reset_backup_delay();
            self.backup_due = Some(clock::now() + self.policy.full_every.into());
            self.jobs.push_back(ArchiverJob::Retention);
        }
        let Some(current) = &self.current else { return Ok(()) };
        let soon = clock::now() + RETRY_DELAY;
        if current.has_clock_stepped() && self.backup_due.is_some_and(|due| due > soon) {
            self.context.frontend.warn("the wall clock has stepped; starting a new segment");
            self.backup_due = Some(clock::now());
        }
        if self.limiter.is_log_full() && self.backup_retry_at.is_none_or(|at| at <= now.monotonic) {
            self.backup_due = self.backup_due.map(|due| due.min(now.monotonic));
        }
        if self.backoff.backup_retry_at().is_none() {
            self.limiter.on_writable();
        }
        self.complete_ms = current.complete_ms();
        let Some(at) = self.complete_ms else { return Ok(()) };
        if at.abs_diff(self.reported_ms) >= REPORT_INTERVAL_MS {
            self.reported_ms = at;
            if current.segment().has_complete_base() {
                tokio::spawn(report_to_metaserver(self.context.client.clone(), at));
            }
        }
        self.progress.set_status(format!("complete up to {}; Ctrl-C stops", format_time(at)));
        Ok(())
    }

    /// The watch has missed changes, so no open segment can be continued.
    fn on_gap(&mut self, cause: &str) -> Result<(), BackupError> {
        let since =
            self.complete_ms.map(|at| format!(" from {}", format_time(at))).unwrap_or_default();
        self.context.frontend.warn(&format!(
            "{cause}: the archive has a gap{since} until its next base backup is complete"
        ));
        self.jobs.clear();
        (self.cuts, self.resumed_at) = (None, None);
        self.backup_due = Some(clock::now());
        self.close_segments()
    }

    /// Cancels the running job, closes the current segment, and abandons the next one.
    fn close_segments(&mut self) -> Result<(), BackupError> {
        if let Some(cancel) = &self.running {
            cancel.store(true, Ordering::Relaxed);
        }
        self.next = None;
        let closed = self.current.take().map_or(Ok(()), |it| it.close(SegmentState::Closed));
        self.limiter.set_current(None);
        closed.map_err(|error| self.failed(&error))
    }

    /// Abandons the next segment, and takes another base backup after `delay`.
    fn retry_backup(&mut self, delay: Span) {
        self.next = None;
        self.backup_due = Some(clock::now() + delay);
        self.backup_retry_at = self.backup_due;
    }

    fn start_job(&mut self) -> Result<(), BackupError> {
        if self.running.is_some() {
            return Ok(());
        }
        if self.jobs.is_empty() && self.backup_due.take_if(|due| *due <= clock::now()).is_some() {
            self.jobs.extend([ArchiverJob::Retention, ArchiverJob::Backup]);
        }
        let context = self.context;
        let directory = self.directory;
        match self.jobs.pop_front() {
            None => {}
            Some(ArchiverJob::CheckBase(segment)) => {
                self.spawn(move |cancel| {
                    ArchiverJobResult::CheckBase(retention::read_base(&segment, cancel))
                });
            }
            Some(ArchiverJob::Retention) => {
                let since = self.policy.since_ms(self.started, ClockReadings::read());
                self.spawn(move |cancel| {
                    let applied = retention::apply(directory, since, cancel, context.frontend);
                    ArchiverJobResult::Retention(applied)
                });
            }
            // The remaining space is of more use to the log. The limiter has warned.
            Some(ArchiverJob::Backup)
                if self.current.is_some() && self.limiter.lacks_room_for_base() =>
            {
                self.retry_backup(RETRY_DELAY);
            }
            Some(ArchiverJob::Backup) => {
                let writer =
                    SegmentWriter::create(&directory.path, &self.cluster, ClockReadings::read());
                let writer = writer.map_err(|error| self.failed(&error))?;
                let path = writer.segment().backup();
                self.next = Some(writer);
                self.spawn(move |cancel| {
                    let options = BackupOptions { ttl_origin: None, is_compressed: true };
                    ArchiverJobResult::Backup(take_backup(context, &path, options, cancel))
                });
            }
        }
        Ok(())
    }

    /// A base backup that omits keys starts a segment only if no complete one can be continued.
    /// Otherwise retention would delete what may be the last copy of those keys.
    fn on_base_backup(&mut self, manifest: &BackupManifest) {
        let frontend = self.context.frontend;
        if let Err(failure) = require_complete("base backup", &manifest.omitted, frontend) {
            if self.current.as_ref().is_some_and(|it| it.segment().has_complete_base()) {
                frontend.warn(&format!("{failure}; continuing the previous segment instead"));
                return self.retry_backup(INCOMPLETE_RETRY_DELAY);
            }
            frontend.warn(&failure.message);
        }
        self.next.iter_mut().for_each(|it| it.end_base(ClockReadings::read()));
    }

    fn on_outcome(&mut self, outcome: ArchiverJobResult) -> Result<(), BackupError> {
        self.running = None;
        match outcome {
            ArchiverJobResult::CheckBase(Ok(())) => {}
            ArchiverJobResult::CheckBase(Err(failure)) => {
                self.context.frontend.warn(&format!("{failure}; starting a new segment"));
                self.backup_due = Some(clock::now());
            }
            ArchiverJobResult::Retention(applied) => applied?,
            // A gap cancelled the backup, and another one is due.
            ArchiverJobResult::Backup(_) if self.next.is_none() => {}
            ArchiverJobResult::Backup(Ok(BackupManifest { cluster, .. }))
                if cluster != self.cluster =>
            {
                let message = format!(
                    "the cluster was re-created: its id changed from {} to {cluster}; restart the \
                     archiver to begin a new segment",
                    self.cluster
                );
                return Err(BackupError::refused(message));
            }
            ArchiverJobResult::Backup(Ok(manifest)) => self.on_base_backup(&manifest),
            // A retry alone cannot fix a problem of this machine.
            ArchiverJobResult::Backup(Err(failure))
                if matches!(failure.kind, BackupErrorKind::Local | BackupErrorKind::DiskFull) =>
            {
                return Err(failure);
            }
            ArchiverJobResult::Backup(Err(failure)) => {
                self.context.frontend.warn(&format!("a base backup failed: {failure}; retrying"));
                self.retry_backup(RETRY_DELAY);
            }
        }
        Ok(())
    }
}

impl<'scope> Archiver<'scope, '_> {
    fn track_cuts(&mut self, session: &Session, start: &WatchPosition) -> Result<(), BackupError> {
        let reached_by = self.resumed_at.take().unwrap_or_else(|| clock::now().into());
        self.cuts = Some(CutTracker::start(self.threads, session, start, reached_by)?);
        Ok(())
    }

    fn spawn(&mut self, job: impl FnOnce(&AtomicBool) -> ArchiverJobResult + Send + 'scope) {
        let cancel = Arc::new(AtomicBool::new(false));
        let done = self.done.clone();
        self.running = Some(cancel.clone());
        self.threads.spawn(move || {
            // The receiver is gone only when the command ends.
            let _ = done.send(job(&cancel));
        });
    }
}

enum WatchProgress {
    Started,
    Changed(RowEvent),
    Restarted,
}

async fn next_event(watch: &mut Watch) -> client::Result<WatchProgress> {
    retry_during_outage(async || match watch.has_begun() {
        true => {
            Ok(watch.next_row().await?.map_or(WatchProgress::Restarted, WatchProgress::Changed))
        }
        false => watch.ready().await.map(|()| WatchProgress::Started),
    })
    .await
}

/// Takes a mark after `pause`. During an outage it waits until every key set answers.
async fn mark(session: &Session, pause: Duration) -> client::Result<TimedWatchPosition> {
    sleep(pause).await;
    retry_during_outage(async || {
        let time = clock::now();
        Ok(TimedWatchPosition { time, position: session.row_watch_position().await? })
    })
    .await
}

/// Waits until every key set answers, and warns if that takes long.
async fn await_availability(context: &BackupContext, session: &Session) -> client::Result<()> {
    let mut marking = pin!(mark(session, Duration::ZERO));
    if let Ok(marked) = timeout(OUTAGE_CHECK_DELAY.into(), &mut marking).await {
        return marked.map(drop);
    }
    context.frontend.warn(
        "archiving is paused, because a key set is unavailable and the archive is at its size \
         limit; see `tandem status`",
    );
    marking.await.map(drop)
}

fn watch_all(session: &Session, from: WatchFrom) -> Watch {
    session.watch(Key::new(), from).with_precise_times().with_system_rows()
}

/// A lost key set is an outage: a replica may return, or an administrator may revive it.
async fn retry_during_outage<T>(
    mut attempt: impl AsyncFnMut() -> client::Result<T>,
) -> client::Result<T> {
    loop {
        match attempt().await {
            Err(error) if error.kind() == ErrorKind::DataLost => {
                sleep(OUTAGE_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
