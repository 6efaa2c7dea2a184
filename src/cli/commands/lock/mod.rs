//! `tandem lock`: runs a command while holding a distributed lock.
//!
//! `lock` runs as two processes, so that the command is killed in time if either of them is killed
//! or hangs:
//!
//! ```text
//!   supervisor       the process that the user started; forwards signals, enforces the deadline
//!     `- keeper      acquires and renews the lock; stops the command if the lock may expire
//!          `- command, and all that it starts
//! ```

mod job;
mod keeper;
mod link;
mod supervisor;

use std::ffi::OsString;

use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::lock::LockRequest;
use crate::parser::globals::GlobalOptions;
use crate::parser::options::LockArgs;
use crate::signals::{self, ShutdownSignals};

/// Run a command while holding a distributed lock.
///
/// The lock is renewed until COMMAND and all of its child processes have exited. COMMAND
/// receives a fencing token in TANDEM_LOCK_TOKEN, which increases with each new holder.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem lock [OPTIONS] <NAME> -- <COMMAND>...")]
pub struct Args {
    /// Name of the lock, which is also the key that stores it.
    #[arg(value_name = "NAME")]
    lock: OsString,
    /// Command to run, with its arguments.
    #[arg(required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    options: LockArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem lock deploy -- printenv TANDEM_LOCK_TOKEN
  tandem lock deploy --wait 5m -- sh -c 'echo deploying'

Signals:
  SIGTERM, SIGINT, SIGHUP and SIGQUIT are forwarded to COMMAND and its child
  processes. If the lock cannot be renewed, they receive SIGTERM within half
  of --ttl, and SIGKILL before the lock can expire.

Exit codes:
  The exit code is that of COMMAND, with these exceptions:
  1  the lock was not acquired within --wait
  3  the cluster is unavailable
  4  COMMAND exited with 0 after it was signaled because the lock was at risk";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let lock = LockRequest::new(self.lock, self.options)?;
        Ok(ValidatedTask::client(RunUnderLockTask { lock, command: self.command }))
    }
}

#[derive(Debug)]
struct RunUnderLockTask {
    lock: LockRequest,
    command: Vec<OsString>,
}

impl ClientTask for RunUnderLockTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { supervise: Some(supervisor::supervise), ..TaskProfile::SUSTAINED }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        signals::runtime()?.block_on(async {
            let mut signals = ShutdownSignals::listen_for_command()?;
            keeper::run(context, &self.lock, &self.command, &mut signals).await
        })
    }
}
