//! `admin archive`: keeps a backup and every change after it, so that any moment can be restored.
//!
//! A watch tells all changes. Beside it a backup is taken now and then. Once the changes are past
//! what the backup has, both together tell what the cluster was at any later moment.

pub(super) mod directory;
pub(super) mod log;
pub(super) mod segment;

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, scope};
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::sleep;

use self::directory::Directory;
use self::log::{Change, Logged, Reader, Writer};
use self::segment::Segment;
use super::super::{Context, Failure, Format, report};
use super::manifest::Manifest;
use super::moment::shown;
use super::take::take;
use super::{ms, now_ms, tell};
use crate::client::{Session, Watch, WatchEvent, WatchFrom, WatchPosition};
use crate::clock;
use crate::process::inherited;
use crate::protocol::placement::Spread;
use crate::protocol::time::{Span, Time};
use crate::protocol::types::{Key, KeySet};
use crate::roles::{Exit, say};

/// How often the archive becomes complete up to a new moment.
const COMPLETE_EVERY: Duration = Duration::from_secs(1);

/// Changes of a key set that are written at a time.
const CHANGES_MAX: usize = 1_024;

/// Pause after a backup that failed.
const AGAIN: Duration = Duration::from_secs(10);

/// How often the metaserver is told that the archive is up to date, in milliseconds.
const TOLD_EVERY_MS: u64 = 60_000;

/// How long the end may take.
const END_MAX: Duration = Duration::from_secs(5);

/// How much is kept.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keeping {
    /// Moments that are older can no longer be restored.
    pub keep: Duration,
    /// Between two backups.
    pub full_every: Duration,
}

pub(in super::super) fn run(
    context: &Context,
    folder: &Path,
    keeping: Keeping,
) -> Result<Exit, Failure> {
    inherited::keep_private();
    let directory = Directory::lock(folder)?;
    directory.mark()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let over = AtomicBool::new(false);
    scope(|threads| {
        let (told, taken) = mpsc::unbounded_channel();
        let mut archive = Archive {
            context,
            folder,
            directory: &directory,
            cluster: String::new(),
            keeping,
            threads,
            over: &over,
            told,
            taken,
            spread: Spread::from(1),
            segments: Vec::new(),
            gathered: (KeySet(0), Vec::new()),
            base: Base::DueAt(clock::now()),
            complete: None,
            told_at: 0,
            progress: ProgressBar::new_spinner(),
        };
        let ended = runtime.block_on(archive.keep());
        archive.progress.finish_and_clear();
        // The thread that takes a backup gives up.
        over.store(true, Ordering::Relaxed);
        ended?;
        let complete = archive.complete.map(shown);
        match context.format {
            Format::Json => report::print(&json!({ "complete": complete }))?,
            Format::People => match complete {
                Some(at) => report::line(format_args!("complete up to {at}"))?,
                None => report::line("the first backup was not finished")?,
            },
        }
        Ok(Exit::Done)
    })
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write {}: {error}", path.display()))
}

/// The segments that are not needed to restore any moment after `since_ms`.
fn outdated(segments: &[Segment], since_ms: u64) -> &[Segment] {
    let reaches = |it: &Segment| it.taken_ms.is_some_and(|it| it <= since_ms);
    &segments[..segments.iter().rposition(reaches).unwrap_or(0)]
}

/// What happens to the next backup.
enum Base {
    DueAt(Time),
    UnderWay,
    /// It is finished. It counts once everything before that is in the archive.
    Taken(u64),
}

struct Archive<'scope, 'env> {
    context: &'env Context,
    folder: &'env Path,
    directory: &'env Directory,
    cluster: String,
    keeping: Keeping,
    threads: &'scope Scope<'scope, 'env>,
    over: &'env AtomicBool,
    told: mpsc::UnboundedSender<Result<Manifest, Failure>>,
    taken: mpsc::UnboundedReceiver<Result<Manifest, Failure>>,
    spread: Spread,
    /// Where changes go: the last segment, and the one before it until the last has its backup.
    segments: Vec<(Segment, Writer)>,
    /// Changes of one key set that are not written yet.
    gathered: (KeySet, Vec<Change>),
    base: Base,
    /// Up to when everything is in the archive.
    complete: Option<u64>,
    /// When the metaserver was last told.
    told_at: u64,
    progress: ProgressBar,
}

impl<'scope, 'env> Archive<'scope, 'env> {
    /// Archives until it is interrupted.
    async fn keep(&mut self) -> Result<(), Failure> {
        let (mut terminated, mut interrupted) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        inherited::leave_signals_to_role();
        let session = self.context.session();
        self.spread = session.spread().await?;
        let view = self.context.client.view(self.context.timeout).await;
        let view = view.map_err(|words| Failure { exit: Exit::Unavailable, words })?;
        self.cluster = view.cluster.to_string();
        let mut watch = self.resume(&session)?;
        let (tell, mut marks) = mpsc::unbounded_channel();
        tokio::spawn(mark(session.clone(), tell));
        let mut awaited: VecDeque<(u64, WatchPosition)> = VecDeque::new();
        let mut ending: Option<(u64, Time)> = None;
        loop {
            // Marks come every second.
            if let Base::DueAt(at) = self.base
                && at <= clock::now()
                && ending.is_none()
                && watch.has_begun()
            {
                self.begin_backup()?;
            }
            let left = ending.map_or(Span(u64::MAX), |(_, until)| until.since(clock::now()));
            tokio::select! {
                biased;
                _ = terminated.recv(), if ending.is_none() => ending = Some(end()),
                _ = interrupted.recv(), if ending.is_none() => ending = Some(end()),
                Some(mark) = marks.recv() => awaited.push_back(mark),
                Some(outcome) = self.taken.recv() => self.on_taken(outcome)?,
                event = watch.next() => match event? {
                    WatchEvent::Changed { key, value, revision, at, lifetime } => {
                        let lifetime_ms = lifetime.map(|it| it.as_millis() as u64);
                        self.note(Change { key, value, revision, at: ms(at), lifetime_ms })?;
                    }
                    WatchEvent::Restarted | WatchEvent::Present { .. } => {
                        say("tandem: the servers do not know some changes any more: the archive \
                             goes on with a new backup, and has a gap before it");
                        watch = session.watch(Key::new(), WatchFrom::Now);
                        self.segments.clear();
                        awaited.clear();
                        if !matches!(self.base, Base::UnderWay) {
                            self.base = Base::DueAt(clock::now());
                        }
                    }
                },
                () = sleep(left.into()), if ending.is_some() => return Ok(()),
            }
            while awaited.front().is_some_and(|(_, position)| watch.position().is_past(position)) {
                let Some((at, _)) = awaited.pop_front() else { break };
                self.complete(at, watch.position())?;
                if ending.is_some_and(|(asked, _)| at >= asked) {
                    return Ok(());
                }
            }
        }
    }

    fn failed(&self, error: &io::Error) -> Failure {
        unwritable(self.folder, error)
    }

    /// Goes on with the newest backup, if there is one that is not too old.
    fn resume(&mut self, session: &Session) -> Result<Watch, Failure> {
        let last = self.directory.segments()?.into_iter().rfind(|it| !it.is_unfinished());
        if let Some(segment) = last
            && segment.is_owned()
            && let Some(taken_ms) = segment.taken_ms
        {
            let path = segment.log();
            let mut reader = Reader::open(&path)?;
            let mut end = None;
            while let Some(piece) = reader.next() {
                if let Logged::Complete { position, .. } = piece {
                    end = Some((position, reader.place()));
                }
            }
            if let Some((position, place)) = end
                && let Ok(position) = position.parse()
            {
                let log = Writer::reopen(&path, place).map_err(|error| self.failed(&error))?;
                let age = Duration::from_millis(now_ms().saturating_sub(taken_ms));
                let left = self.keeping.full_every.saturating_sub(age);
                self.base = Base::DueAt(clock::now() + left.into());
                self.segments.push((segment, log));
                return Ok(session.watch(Key::new(), WatchFrom::Position(position)));
            }
        }
        Ok(session.watch(Key::new(), WatchFrom::Now))
    }

    fn note(&mut self, change: Change) -> Result<(), Failure> {
        let set = self.spread.key_set(&change.key);
        if set != self.gathered.0 || self.gathered.1.len() >= CHANGES_MAX {
            self.write_gathered()?;
        }
        self.gathered.0 = set;
        self.gathered.1.push(change);
        Ok(())
    }

    fn write_gathered(&mut self) -> Result<(), Failure> {
        let changes = std::mem::take(&mut self.gathered.1);
        if changes.is_empty() {
            return Ok(());
        }
        self.append(&Logged::Changes { set: self.gathered.0, changes })
    }

    fn append(&mut self, piece: &Logged) -> Result<(), Failure> {
        let written = self.segments.iter_mut().try_for_each(|(_, log)| log.append(piece));
        written.map_err(|error| self.failed(&error))
    }

    /// The watch has told everything that was committed before `at`.
    fn complete(&mut self, at: u64, position: &WatchPosition) -> Result<(), Failure> {
        self.write_gathered()?;
        self.append(&Logged::Complete { at, position: position.to_string() })?;
        let synced = self.segments.iter_mut().try_for_each(|(_, log)| log.sync());
        synced.map_err(|error| self.failed(&error))?;
        if let Base::Taken(taken_ms) = self.base
            && at >= taken_ms
        {
            self.on_based(taken_ms)?;
        }
        if self.segments.iter().any(|(it, _)| it.taken_ms.is_some()) {
            self.complete = Some(at);
            if at >= self.told_at + TOLD_EVERY_MS {
                self.told_at = at;
                tokio::spawn(tell(self.context.client.clone(), at));
            }
            self.progress.set_message(format!("complete up to {}; Ctrl-C ends", shown(at)));
            self.progress.tick();
        }
        Ok(())
    }

    /// Begins a segment, and its backup on another thread.
    fn begin_backup(&mut self) -> Result<(), Failure> {
        self.write_gathered()?;
        // What an earlier run did not finish.
        for left in self.directory.segments()? {
            if left.is_unfinished() && self.directory.owns(&left) {
                left.delete().map_err(|error| self.failed(&error))?;
            }
        }
        let segment = Segment::create(self.folder, &self.cluster);
        let segment = segment.map_err(|error| self.failed(&error))?;
        let log = Writer::create(&segment.log());
        let log = log.map_err(|error| self.failed(&error))?;
        let (context, over, told) = (self.context, self.over, self.told.clone());
        let backup = segment.backup();
        self.threads.spawn(move || {
            // The receiver is gone only when the command ends.
            let _ = told.send(take(context, &backup, over));
        });
        self.segments.push((segment, log));
        self.base = Base::UnderWay;
        Ok(())
    }

    fn on_taken(&mut self, outcome: Result<Manifest, Failure>) -> Result<(), Failure> {
        match outcome {
            Ok(_) if self.segments.last().is_some_and(|(it, _)| it.taken_ms.is_none()) => {
                self.base = Base::Taken(now_ms());
            }
            // Its segment was given up meanwhile.
            Ok(_) => self.base = Base::DueAt(clock::now()),
            Err(failure) if failure.exit == Exit::Usage => return Err(failure),
            Err(failure) => {
                say(format_args!("tandem: a backup failed, and is taken again: {}", failure.words));
                self.segments.retain(|(it, _)| it.taken_ms.is_some());
                self.base = Base::DueAt(clock::now() + AGAIN.into());
            }
        }
        Ok(())
    }

    /// The newest backup counts: older ones are needed only for the moments before it.
    fn on_based(&mut self, taken_ms: u64) -> Result<(), Failure> {
        if let Some((mut segment, log)) = self.segments.pop() {
            segment.finish(taken_ms).map_err(|error| self.failed(&error))?;
            self.segments = vec![(segment, log)];
        }
        self.base = Base::DueAt(clock::now() + self.keeping.full_every.into());
        let since = now_ms().saturating_sub(self.keeping.keep.as_millis() as u64);
        for old in outdated(&self.directory.segments()?, since) {
            if self.directory.owns(old) {
                old.delete().map_err(|error| self.failed(&error))?;
            }
        }
        Ok(())
    }
}

/// When the end was asked for, and when it comes in any case.
fn end() -> (u64, Time) {
    (now_ms(), clock::now() + END_MAX.into())
}

/// Tells now and then where all key sets are.
async fn mark(session: Session, tell: mpsc::UnboundedSender<(u64, WatchPosition)>) {
    loop {
        let (at, begun) = (now_ms(), clock::now());
        if let Ok(position) = session.watch_position().await
            && tell.send((at, position)).is_err()
        {
            return;
        }
        // Many key sets are not asked all the time.
        let took = Duration::from(clock::now().since(begun));
        sleep(COMPLETE_EVERY.max(took * 10)).await;
    }
}
