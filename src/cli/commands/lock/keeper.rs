//! The process that holds the lock of `tandem lock` and runs its command.
//!
//! Invariant: while any process of the job runs, the lock is renewed, and the supervisor has a
//! deadline that is earlier than the lock can expire.

use std::ffi::{CStr, OsString};
use std::io;
use std::process::{Command, ExitStatus};

use rustix::process::Signal;
use tandem_client::Lock;
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::time::{Span, Time};
use tandem_server::process::descendants::DescendantProcesses;
use tandem_server::{Exit, print_stderr};

use super::job::{LockedProcessTree, exit_code};
use super::link::{self, PipeToSupervisor};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::lock::LockRequest;
use crate::lock::acquire::acquire;
use crate::lock::schedule::{LockDeadlines, release, renew_when_due, sleep_until};
use crate::signals::ShutdownSignals;

/// The keeper's process name. It does not contain "tandem", so that `killall -9 tandem` leaves one
/// process to stop the command.
pub(super) const NAME: &CStr = c"lock-keeper";

/// The longest time between SIGTERM and SIGKILL after the lock was lost or a process was killed.
pub(super) const ABRUPT_GRACE_MAX: Span = Span::from_millis(5_000);

/// SIGKILL is repeated at this interval until every process is gone.
const KILL_INTERVAL: Span = Span::from_millis(200);

const NEVER: Time = Time(u64::MAX);

/// Acquires the lock, and runs the command under it.
pub(super) async fn run(
    context: &CommandContext,
    request: &LockRequest,
    command: &[OsString],
    signals: &mut ShutdownSignals,
) -> Result<Exit, CommandError> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(CommandError::usage("there is no command to run".to_owned()));
    };
    let unsupervised = |error| {
        CommandError::usage(format!("cannot set up process supervision for the command: {error}"))
    };
    // The name is cosmetic, so a failure is ignored.
    let _ = rustix::thread::set_name(NAME);
    let mut link = PipeToSupervisor::open().map_err(unsupervised)?;
    let descendants = DescendantProcesses::track().map_err(unsupervised)?;
    let lock = acquire(context, request, &holder().into(), signals).await?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_remove(link::VARIABLE)
        .env("TANDEM_LOCK", text::escaped(&request.name).to_string())
        .env("TANDEM_LOCK_TOKEN", lock.token().to_string());
    let schedule = LockDeadlines::of(&lock);
    link.set_deadline(Some(schedule.backstop)).map_err(unsupervised)?;
    let job = match LockedProcessTree::start(descendants, &mut command) {
        Ok(job) => job,
        Err(error) => {
            link.set_deadline(None).map_err(unsupervised)?;
            release(lock).await;
            let program = program.to_string_lossy();
            return Err(CommandError::usage(format!("cannot start {program}: {error}")));
        }
    };
    link.set_command(job.command());
    link.set_deadline(Some(schedule.backstop)).map_err(unsupervised)?;
    let mut keeper =
        LockKeeper { lock, job, link, schedule, is_lost: false, phase: TerminationPhase::Running };
    // After an error the supervisor still has its deadline, and stops the command.
    let status = keeper.keep(signals).await.map_err(unsupervised)?;
    keeper.link.set_deadline(None).map_err(unsupervised)?;
    if keeper.lock.is_held() {
        release(keeper.lock).await;
    }
    // A command that was signalled to stop may have left its work unfinished.
    let is_cut_short = keeper.phase != TerminationPhase::Running && status.success();
    Ok(if is_cut_short { Exit::Unknown } else { Exit::Command(exit_code(status)) })
}

/// The lock's value, which identifies its holder to operators.
fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let supervisor = std::os::unix::process::parent_id();
    format!("{} process {supervisor} since {}", host.trim(), clock::wall_clock())
}

/// How far the keeper has gone to stop the job. Forwarded signals do not count.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum TerminationPhase {
    Running,
    /// SIGTERM was sent. SIGKILL follows at `kill_by`, or earlier if the lock could expire.
    Terminating {
        kill_by: Time,
    },
    Killed {
        again_at: Time,
    },
}

struct LockKeeper {
    lock: Lock,
    job: LockedProcessTree,
    link: PipeToSupervisor,
    /// As of the last successful renewal.
    schedule: LockDeadlines,
    is_lost: bool,
    phase: TerminationPhase,
}

impl LockKeeper {
    /// Renews the lock until the job has finished, and stops the job if the lock is in danger.
    async fn keep(&mut self, signals: &mut ShutdownSignals) -> io::Result<ExitStatus> {
        loop {
            let deadline = match self.phase {
                TerminationPhase::Running => self.schedule.terminate,
                TerminationPhase::Terminating { kill_by } => kill_by.min(self.schedule.kill),
                TerminationPhase::Killed { again_at } => again_at,
            };
            tokio::select! {
                biased;
                status = self.job.finished() => return status,
                () = sleep_until(deadline) => self.on_deadline()?,
                is_held = renew_when_due(&mut self.lock), if !self.is_lost => {
                    self.on_renewal(is_held)?;
                }
                signal = signals.next() => self.on_signal(signal)?,
            }
        }
    }

    fn on_renewal(&mut self, is_held: bool) -> io::Result<()> {
        if !is_held {
            self.is_lost = true;
            return self
                .abort("the lock is lost: its key has expired, or was deleted or overwritten");
        }
        self.schedule = LockDeadlines::of(&self.lock);
        if let TerminationPhase::Killed { .. } = self.phase {
            return Ok(());
        }
        self.link.set_deadline(Some(self.schedule.backstop))
    }

    fn on_signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.link.is_supervisor_alive() {
            self.job.signal(signal)
        } else {
            self.abort("`tandem lock` was killed")
        }
    }

    fn on_deadline(&mut self) -> io::Result<()> {
        let now = clock::now();
        if self.phase == TerminationPhase::Running && now < self.schedule.kill {
            // If a renewal succeeds after all, the command may take its time.
            return self.terminate(NEVER, "the lock could not be renewed, and may be lost");
        }
        let killed = self.job.kill();
        let was_killed = matches!(self.phase, TerminationPhase::Killed { .. });
        self.phase = TerminationPhase::Killed { again_at: now + KILL_INTERVAL };
        if was_killed {
            return Ok(());
        }
        self.link.set_deadline(None)?;
        match killed {
            Ok(()) => {
                print_stderr("tandem: killed the command so that it cannot run without the lock")
            }
            Err(error) => print_stderr(format_args!("tandem: cannot kill the command: {error}")),
        }
        Ok(())
    }

    /// Stops the job within a short grace period.
    fn abort(&mut self, reason: &str) -> io::Result<()> {
        self.terminate(clock::now() + self.schedule.grace().min(ABRUPT_GRACE_MAX), reason)
    }

    fn terminate(&mut self, kill_by: Time, reason: &str) -> io::Result<()> {
        match &mut self.phase {
            TerminationPhase::Running => {
                self.phase = TerminationPhase::Terminating { kill_by };
                self.job.signal(Signal::TERM)?;
                print_stderr(format_args!("tandem: {reason}; sent SIGTERM to the command"));
            }
            TerminationPhase::Terminating { kill_by: known } => *known = kill_by.min(*known),
            TerminationPhase::Killed { .. } => {}
        }
        Ok(())
    }
}
