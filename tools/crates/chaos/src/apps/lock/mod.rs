//! Contenders for one `tandem lock`, under signals and partitions.
//!
//! ```text
//!   tandem lock -> job.sh -> worker -> sleep       all but the first hold one flock
//! ```
//!
//! The kernel's flock is the reference: a command that cannot take it overlaps an earlier command.
//! No clocks are compared. The holder is never paused, because no lock can stop its command then.

mod contender;
mod journal;
mod orphans;
mod plan;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::{AppContext, PREFIX};
use crate::failures::FailureLog;
use crate::nodes::{CONTENDERS, Node};
use crate::threads::{self, Thread};
use contender::Contender;
use journal::{CommandStart, LockJournal};
use plan::{AttemptPlan, AttemptPlanner};

pub const TTL: Span = Span::from_millis(2_000);

const JOB: &str = include_str!("job.sh");

const POLL: Duration = Duration::from_millis(50);

/// How long the processes may take to exit at the end of the run.
const EXIT_TIMEOUT: Span = Span::from_millis(30_000);

pub fn key() -> String {
    format!("{PREFIX}lock")
}

#[derive(Default)]
pub struct LockReport {
    /// The plan of each attempt.
    attempts: Vec<AttemptPlan>,
    starts: Vec<CommandStart>,
    /// The faults that hit a holder, by name.
    faults: BTreeMap<&'static str, u64>,
    /// Whether a command started after the last fault.
    has_recovered: bool,
    /// The contenders that did not exit at the end.
    stuck: usize,
}

struct LockWorkload {
    context: AppContext,
    directory: PathBuf,
    journal: LockJournal,
    contenders: Vec<Contender>,
    report: LockReport,
}

/// Starts a thread that ends once all contenders have exited.
///
/// # Errors
/// The commands' directory cannot be made, or the thread cannot start.
pub fn start(context: &AppContext) -> Result<Thread<LockReport>> {
    let directory = context.directory.join("lock");
    std::fs::create_dir(&directory).context("making the directory of the lock's commands")?;
    std::fs::write(directory.join("job.sh"), JOB).context("writing the lock's command")?;
    let workload = LockWorkload {
        context: context.clone(),
        journal: LockJournal::create(&directory)?,
        directory,
        contenders: (1..=CONTENDERS)
            .map(|it| Contender::new(context, Node::Contender(it)))
            .collect(),
        report: LockReport::default(),
    };
    threads::spawn("lock", || workload.run())
}

impl LockWorkload {
    fn run(mut self) -> Result<LockReport> {
        let mut plans = AttemptPlanner::new(self.context.rng("lock"));
        while !self.report.has_recovered && !self.context.is_past_deadline() {
            let may_start = !self.context.is_suspended();
            for contender in self.contenders.iter_mut().filter(|it| may_start && it.is_idle()) {
                let plan = plans.draw();
                contender.start(self.report.attempts.len(), plan, &self.directory)?;
                self.report.attempts.push(plan);
            }
            self.poll()?;
        }
        self.contenders.iter().try_for_each(|it| it.signal(Signal::TERM))?;
        let deadline = clock::now() + EXIT_TIMEOUT;
        loop {
            self.poll()?;
            self.report.stuck = self.contenders.iter().filter_map(Contender::process).count();
            if self.report.stuck == 0 || clock::now() > deadline {
                return Ok(self.report);
            }
        }
    }

    fn poll(&mut self) -> Result<()> {
        let is_healed = self.context.healed().is_some();
        std::thread::sleep(POLL);
        for start in self.journal.read()? {
            self.contenders.iter_mut().try_for_each(|it| it.on_command_started(start.attempt))?;
            self.report.starts.push(start);
            self.report.has_recovered |= is_healed;
        }
        for contender in &mut self.contenders {
            if let Some(fault) = contender.poll()? {
                *self.report.faults.entry(fault.name()).or_default() += 1;
            }
        }
        orphans::reap(&self.contenders.iter().filter_map(Contender::process).collect::<Vec<_>>())
    }
}

impl LockReport {
    pub fn record_failures(&self, failure_log: &FailureLog) {
        if !self.has_recovered {
            failure_log
                .record("lock: no progress: no command started after the last fault".to_owned());
        }
        if self.stuck > 0 {
            failure_log
                .record(format!("lock: {} processes did not exit after SIGTERM", self.stuck));
        }
        let describe = |attempt: usize| format!("command {attempt} ({})", self.attempts[attempt]);
        failure_log.record_all("lock", &journal::check(&self.starts, describe));
    }

    fn overlaps(&self) -> usize {
        self.starts.iter().filter(|it| it.overlaps).count()
    }

    pub fn line(&self) -> String {
        let faults: Vec<String> =
            self.faults.iter().map(|(name, n)| format!("{n} {name}")).collect();
        format!(
            "lock: {} commands in {} attempts, {} overlaps; faults of the holder: {}",
            self.starts.len(),
            self.attempts.len(),
            self.overlaps(),
            if faults.is_empty() { "none".to_owned() } else { faults.join(", ") }
        )
    }

    pub fn value(&self) -> Value {
        json!({
            "attempts": self.attempts.len(), "commands": self.starts.len(),
            "overlaps": self.overlaps(), "faults": self.faults,
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lock that is never acquired again, or a process that never exits, fails the run.
    //! Method: synthetic reports.

    use super::*;

    #[test]
    fn the_contenders_must_make_progress_and_exit() {
        let broken = |has_recovered, stuck| {
            let failure_log = FailureLog::default();
            LockReport { has_recovered, stuck, ..LockReport::default() }
                .record_failures(&failure_log);
            failure_log.all().concat()
        };
        assert_eq!(broken(true, 0), "");
        assert!(broken(false, 0).contains("no progress"));
        assert!(broken(true, 1).contains("did not exit"));
    }
}
