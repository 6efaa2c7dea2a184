//! Audits the features that follow the commit log: watches and point-in-time recovery.
//!
//! ```text
//!   load ----> acknowledged and unknown writes --+--> CommitLog --> state at any time
//!   Watcher -> events ---------------------------+                        | compared with
//!   Archiver -> `admin archive` --> `admin restore --at` into a new cluster
//!   BackupSchedule -> `admin backup` --> `admin restore`: atomicity and real-time order only
//! ```
//!
//! The watcher and the archiver run on client nodes, so the faults of the run affect their links.
//! A watch restart or a gap in the archive is a failure unless a documented limit was exceeded
//! (`limits`).

mod archiver;
mod backups;
mod commit_log;
mod coverage;
#[cfg(test)]
mod fixture;
mod limits;
mod order;
mod recheck;
mod restore;
mod sequences;
mod state;
mod watcher;
mod writes;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_sim::rng::Rng;

use crate::Arguments;
use crate::apps;
use crate::apps::transactions::{self, TransactionHistory};
use crate::cluster::ChaosCluster;
use crate::failures::FailureLog;
use crate::nemesis::FaultKind;
use crate::nodes::Node;
use crate::run::RunTrace;
use archiver::{Archive, Archiver};
use backups::BackupSchedule;
use commit_log::CommitLog;
use coverage::Coverage;
use limits::HistoryLosses;
use restore::{RestoreTarget, Restored};
use watcher::{WatchRecord, Watcher};

pub use recheck::recheck;
pub use writes::{Acknowledgement, Change, Effect, Write};

/// One backup is taken for this many restores of the archive.
const RESTORES_PER_BACKUP: u16 = 4;

/// The running watcher, archiver and backups.
pub struct LogConsumers {
    watcher: Watcher,
    archiver: Archiver,
    backups: BackupSchedule,
}

/// The output of the watcher and the archiver.
pub struct Recording {
    /// The writes that the history does not contain.
    writes: Vec<Write>,
    events: Vec<WatchRecord>,
    archive: Archive,
    failed_backups: u64,
    /// A time after the last acknowledged write.
    end: Time,
}

/// The counts of an audit. The names of the fields are those of the JSON summary.
#[derive(Clone, Debug, Default, Serialize)]
pub struct AuditReport {
    watch_events: usize,
    watch_restarts: usize,
    transactions: usize,
    largest_value_bytes: usize,
    archiver_restarts: u64,
    archive_gaps: usize,
    restores: usize,
    restores_exact: usize,
    /// The times whose latest ordered cut was more than the tolerance earlier.
    restores_earlier: usize,
    /// The restores of the archive with the right total and no torn transaction.
    restores_atomic: usize,
    backups: usize,
    backups_atomic: usize,
    failed_backups: u64,
}

impl LogConsumers {
    /// Starts both, and waits until they have caught up with the cluster, which must be empty.
    ///
    /// # Errors
    /// The watch or the archive does not start.
    pub fn start(
        arguments: &Arguments,
        seed: u64,
        cluster: &ChaosCluster,
        failure_log: &FailureLog,
    ) -> Result<LogConsumers> {
        let watcher = Watcher::start(&cluster.connect(Node::Client(1))?, arguments.key_sets)?;
        let options = archiver::ArchiverOptions {
            node: Node::Client(arguments.clients),
            directory: arguments.folder.join("archive"),
            log: arguments.folder.join("logs/archive.log"),
            // Several segments in every run, and none so long that a restore takes minutes.
            full_every_s: (arguments.seconds / 3).min(60),
            restart_seed: arguments.kinds().contains(&FaultKind::Kill).then_some(seed),
        };
        let archiver = Archiver::start(cluster, options, failure_log.clone())?;
        let count = arguments.restores.div_ceil(RESTORES_PER_BACKUP);
        let length = Duration::from_secs(arguments.seconds.into());
        Ok(LogConsumers {
            watcher,
            archiver,
            backups: BackupSchedule::start(cluster, count, length)?,
        })
    }

    /// Waits until both have caught up with the stopped load, and stops them. `writes` are those
    /// that the history does not contain.
    ///
    /// # Errors
    /// The watcher or the archiver failed, or did not catch up.
    pub fn finish(self, cluster: &ChaosCluster, mut writes: Vec<Write>) -> Result<Recording> {
        let failed_backups = self.backups.finish()?;
        let (events, markers) = self.watcher.finish(&cluster.connect(Node::Observer)?)?;
        writes.extend(markers);
        let end = clock::now() + state::TOLERANCE;
        Ok(Recording { writes, events, archive: self.archiver.finish(end)?, failed_backups, end })
    }
}

/// Checks the watch and the archive against the writes of the run, and records every failure.
///
/// # Errors
/// A cluster for a restore cannot be started, or the archive cannot be removed.
pub fn audit(
    arguments: &Arguments,
    trace: &RunTrace,
    recording: Recording,
    failure_log: &FailureLog,
) -> Result<AuditReport> {
    let Recording { mut writes, mut events, archive, failed_backups, end } = recording;
    let mut report = AuditReport {
        transactions: writes.iter().filter(|it| it.is_committed_transaction()).count(),
        archiver_restarts: archive.restarts,
        failed_backups,
        ..AuditReport::default()
    };
    writes.extend(writes::of_history(&trace.history, trace.key_sets));
    let losses = HistoryLosses::new(&trace.faults, &trace.statuses, &writes);
    // The watch is the only record of the applications' changes, and a restart leaves gaps in it.
    let has_restarted = events.iter().any(|it| matches!(it, WatchRecord::Restarted { .. }));
    let is_audited = |key: &str| !(has_restarted && apps::owns(key.as_bytes()));
    report.count_events(&events);
    events.retain(|event| match event {
        WatchRecord::Changed(it) | WatchRecord::Present(it) => is_audited(&it.key),
        WatchRecord::Restarted { .. } => true,
    });

    let (log, mut failures) = CommitLog::build(trace.key_sets, writes, &events, &losses);
    failures.extend(state::check(&log, &watcher::final_state(&events), end, state::TOLERANCE));
    failures.extend(sequences::check(&events));
    failure_log.record_all("watch", &failures);

    let coverage = Coverage::new(archive.spans, trace.begin..end);
    report.archive_gaps = coverage.gaps().len();
    failure_log.record_all("archive", &coverage.check(&losses));

    let history = TransactionHistory::read(&transactions::journals(&arguments.folder))?;
    let tolerance = if arguments.light { state::LIGHT_TOLERANCE } else { state::TOLERANCE };
    let check_state = |Restored { mut keys, at }: Restored| {
        keys.retain(|key, _| is_audited(key));
        // A watch delivers no elements, so only the existence of a list is compared.
        let lists = keys.iter_mut().filter(|(key, _)| apps::lists::is_list(key));
        lists.for_each(|(_, list)| list.value = "".into());
        state::check(&log, &keys, at.unwrap_or(end), tolerance)
    };
    let mut rng = Rng::new(!trace.seed);
    for _ in 0..arguments.restores {
        let Some(time) = coverage.draw(&mut rng) else { break };
        let at = crate::summary::seconds(time.since(trace.begin));
        let subject = format!("restore of {} ({at} s)", archiver::timestamp(time));
        let restored =
            restore::restore(arguments, &archive.directory, RestoreTarget::Ordered(time))?;
        report.restores_atomic +=
            usize::from(check_transactions(&history, &restored, &subject, failure_log));
        let is_earlier = restored.as_ref().is_ok_and(|it| it.at < Some(time - state::TOLERANCE));
        let mut failures = match restored {
            Ok(restored) => order::check(&log, &restored.keys)
                .into_iter()
                .chain(check_state(restored))
                .collect(),
            Err(refusal) => vec![refusal],
        };
        if is_earlier {
            report.restores_earlier += 1;
            let target = RestoreTarget::ByTimestamp(time);
            let restored = restore::restore(arguments, &archive.directory, target)?;
            failures.extend(restored.map_or_else(|refusal| vec![refusal], check_state));
        }
        report.restores += 1;
        report.restores_exact += usize::from(failures.is_empty());
        let result = if failures.is_empty() { "exact" } else { "WRONG" };
        println!("  {at:7.1} s  restored: {result}");
        failure_log.record_all(&subject, &failures);
    }
    (report.backups_atomic, report.backups) =
        check_backups(arguments, &history, Some(&log), failure_log)?;
    if !failure_log.has_failures() {
        remove(&archive.directory)?;
        remove(&backups::directory(&arguments.folder))?;
    }
    Ok(report)
}

/// Restores every backup; returns how many are atomic, and how many there are. With the `log` of
/// the run, it also checks the order of their writes.
fn check_backups(
    arguments: &Arguments,
    history: &TransactionHistory,
    log: Option<&CommitLog>,
    failure_log: &FailureLog,
) -> Result<(usize, usize)> {
    let (backups, mut atomic) = (backups::list(&arguments.folder)?, 0);
    for backup in &backups {
        let restored = restore::restore(arguments, backup, RestoreTarget::Backup)?;
        let subject = format!("restore of {}", backup.display());
        atomic += usize::from(check_transactions(history, &restored, &subject, failure_log));
        let reversed = log.zip(restored.ok()).and_then(|(log, it)| order::check(log, &it.keys));
        failure_log.record_all(&subject, reversed.as_slice());
    }
    Ok((atomic, backups.len()))
}

/// Whether a restore has succeeded, has the bank's total, and contains no torn transaction.
fn check_transactions(
    history: &TransactionHistory,
    restored: &Result<Restored, String>,
    subject: &str,
    failure_log: &FailureLog,
) -> bool {
    let checked = restored.as_ref().map_err(String::clone).and_then(|state| {
        let read = |key: &str| state.keys.get(key).map_or("", |it| &*it.value);
        history.check_restored(read).map_err(|error| format!("{error:#}"))
    });
    match &checked {
        Ok(()) => println!("  {subject}: the right total, and no torn transaction"),
        Err(failure) => failure_log.record(format!("{subject}: {failure}")),
    }
    checked.is_ok()
}

/// Removes the archive, which grows by about a megabyte a second, or the backups.
fn remove(directory: &Path) -> Result<()> {
    std::fs::remove_dir_all(directory).with_context(|| format!("removing {}", directory.display()))
}

fn overlap(one: &Range<Time>, other: &Range<Time>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl AuditReport {
    fn count_events(&mut self, events: &[WatchRecord]) {
        for event in events {
            match event {
                WatchRecord::Changed(change) => {
                    self.watch_events += 1;
                    self.largest_value_bytes = self.largest_value_bytes.max(change.value_bytes);
                }
                WatchRecord::Restarted { .. } => self.watch_restarts += 1,
                WatchRecord::Present(_) => {}
            }
        }
    }

    /// The report as lines of the summary.
    pub fn lines(&self) -> [String; 3] {
        [
            format!(
                "watch: {} events, {} transactions, values up to {} bytes, {} restarts",
                self.watch_events, self.transactions, self.largest_value_bytes, self.watch_restarts
            ),
            format!(
                "archive: {} gaps, {} restarts of the archiver; {} of {} points in time restored \
                 exactly and in order, {} of them at an earlier time",
                self.archive_gaps,
                self.archiver_restarts,
                self.restores_exact,
                self.restores,
                self.restores_earlier
            ),
            format!(
                "the right total and no torn transaction: {} of {} points in time, {} of {} \
                 backups ({} attempts failed under faults)",
                self.restores_atomic,
                self.restores,
                self.backups_atomic,
                self.backups,
                self.failed_backups
            ),
        ]
    }
}
