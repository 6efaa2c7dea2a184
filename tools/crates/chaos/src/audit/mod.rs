//! The audit of the features that follow the commit log: watches and point-in-time recovery.
//!
//! ```text
//!   load ----> acknowledged and unknown writes --+--> CommitLog --> state at any moment
//!   Watcher -> events ---------------------------+                        | compared with
//!   Archiver -> `admin archive` --> `admin restore --at` into a new cluster
//! ```
//!
//! The watcher and the archiver run on client nodes, so the faults of the run affect their links.
//! A watch restart or a gap in the archive is a failure unless a documented limit was exceeded
//! (`limits`).

mod archiver;
mod commit_log;
mod coverage;
#[cfg(test)]
mod fixture;
mod limits;
mod restore;
mod state;
mod watcher;
mod writes;

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tandem_local::Place;
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_sim::rng::Rng;

use crate::Arguments;
use crate::apps;
use crate::cluster::Stage;
use crate::nemesis::Kind;
use crate::nodes::Node;
use crate::run::Outcome;
use crate::verdict::Verdict;
use archiver::{Archive, Archiver};
use commit_log::CommitLog;
use coverage::Coverage;
use limits::HistoryLosses;
use watcher::{Event, Watcher};

pub use writes::{Acknowledgement, Change, Effect, Write};

/// The running watcher and archiver.
pub struct Followers {
    watcher: Watcher,
    archiver: Archiver,
}

/// The output of the watcher and the archiver.
pub struct Recording {
    /// The writes that the history does not contain.
    writes: Vec<Write>,
    events: Vec<Event>,
    archive: Archive,
    /// A time after the last acknowledged write.
    end: Time,
}

/// The counts of an audit.
#[derive(Clone, Debug, Default)]
pub struct Report {
    watch_events: usize,
    watch_restarts: usize,
    transactions: usize,
    largest_value_bytes: usize,
    archiver_restarts: u64,
    archive_gaps: usize,
    restores: usize,
    restores_exact: usize,
}

impl Followers {
    /// Starts both, and waits until they follow the cluster, which must be empty.
    ///
    /// # Errors
    /// The watch or the archive does not start.
    pub fn start(
        arguments: &Arguments,
        seed: u64,
        stage: &Stage,
        verdict: &Verdict,
    ) -> Result<Followers> {
        let watcher = Watcher::start(&stage.connect(Node::Client(1))?, arguments.key_sets)?;
        let options = archiver::Options {
            node: Node::Client(arguments.clients),
            directory: arguments.folder.join("archive"),
            log: arguments.folder.join("logs/archive.log"),
            // Several segments in every run, and none so long that a restore takes minutes.
            full_every_s: (arguments.seconds / 3).min(60),
            restart_seed: arguments.kinds().contains(&Kind::Kill).then_some(seed),
        };
        Ok(Followers { watcher, archiver: Archiver::start(stage, options, verdict.clone())? })
    }

    /// Waits until both have caught up with the stopped load, and stops them. `writes` are those
    /// that the history does not contain.
    ///
    /// # Errors
    /// The watcher or the archiver failed, or did not catch up.
    pub fn finish(self, stage: &Stage, mut writes: Vec<Write>) -> Result<Recording> {
        let (events, markers) = self.watcher.finish(&stage.connect(Node::Observer)?)?;
        writes.extend(markers);
        let end = clock::now() + state::TOLERANCE;
        Ok(Recording { writes, events, archive: self.archiver.finish(end)?, end })
    }
}

/// Checks the watch and the archive against the writes of the run, and notes every failure.
///
/// # Errors
/// A cluster for a restore cannot be started, or the archive cannot be removed.
pub fn audit(
    arguments: &Arguments,
    outcome: &Outcome,
    recording: Recording,
    verdict: &Verdict,
) -> Result<Report> {
    let Recording { mut writes, mut events, archive, end } = recording;
    let mut report = Report {
        transactions: writes.iter().filter(|it| it.is_committed_transaction()).count(),
        archiver_restarts: archive.restarts,
        ..Report::default()
    };
    writes.extend(writes::of_history(&outcome.history, outcome.key_sets));
    let losses = HistoryLosses::new(&outcome.faults, &outcome.fortunes, &writes);
    // The watch is the only record of the applications' changes, and a restart leaves gaps in it.
    let has_restarted = events.iter().any(|it| matches!(it, Event::Restarted { .. }));
    let is_audited = |key: &str| !(has_restarted && apps::owns(key.as_bytes()));
    report.count_events(&events);
    events.retain(|event| match event {
        Event::Changed(it) | Event::Present(it) => is_audited(&it.key),
        Event::Restarted { .. } => true,
    });

    let (log, mut failures) = CommitLog::build(outcome.key_sets, writes, &events, &losses);
    failures.extend(state::check(&log, &watcher::final_state(&events), end));
    verdict.note_all("watch", &failures);

    let coverage = Coverage::new(archive.spans, outcome.begin..end);
    report.archive_gaps = coverage.gaps().len();
    verdict.note_all("archive", &coverage.check(&losses));

    let place =
        Place { binary: arguments.binary.clone(), folder: arguments.folder.join("restore") };
    let mut rng = Rng::new(!outcome.seed);
    for _ in 0..arguments.restores {
        let Some(moment) = coverage.draw(&mut rng) else { break };
        let failures = match restore::restore(&place, &archive.directory, moment)? {
            Ok(mut restored) => {
                restored.retain(|key, _| is_audited(key));
                state::check(&log, &restored, moment)
            }
            Err(refusal) => vec![refusal],
        };
        report.restores += 1;
        report.restores_exact += usize::from(failures.is_empty());
        let at = crate::summary::seconds(moment.since(outcome.begin));
        let result = if failures.is_empty() { "exact" } else { "WRONG" };
        println!("  {at:7.1} s  restored: {result}");
        verdict
            .note_all(&format!("restore of {} ({at} s)", archiver::timestamp(moment)), &failures);
    }
    if !verdict.is_broken() {
        remove(&archive.directory)?;
    }
    Ok(report)
}

/// Removes the archive, which grows by about a megabyte a second.
fn remove(directory: &Path) -> Result<()> {
    std::fs::remove_dir_all(directory).with_context(|| format!("removing {}", directory.display()))
}

fn overlap(one: &Range<Time>, other: &Range<Time>) -> bool {
    one.start <= other.end && other.start <= one.end
}

impl Report {
    fn count_events(&mut self, events: &[Event]) {
        for event in events {
            match event {
                Event::Changed(change) => {
                    self.watch_events += 1;
                    self.largest_value_bytes = self.largest_value_bytes.max(change.value_bytes);
                }
                Event::Restarted { .. } => self.watch_restarts += 1,
                Event::Present(_) => {}
            }
        }
    }

    /// The report as lines of the summary.
    pub fn lines(&self) -> [String; 2] {
        [
            format!(
                "watch: {} events, {} transactions, values up to {} bytes, {} restarts",
                self.watch_events, self.transactions, self.largest_value_bytes, self.watch_restarts
            ),
            format!(
                "archive: {} gaps, {} restarts of the archiver; {} of {} moments restored exactly",
                self.archive_gaps, self.archiver_restarts, self.restores_exact, self.restores
            ),
        ]
    }

    /// The report as JSON.
    pub fn value(&self) -> Value {
        json!({
            "watch_events": self.watch_events,
            "watch_restarts": self.watch_restarts,
            "transactions": self.transactions,
            "largest_value_bytes": self.largest_value_bytes,
            "archiver_restarts": self.archiver_restarts,
            "archive_gaps": self.archive_gaps,
            "restores": self.restores,
            "restores_exact": self.restores_exact,
        })
    }
}
