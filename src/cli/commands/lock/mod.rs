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

use crate::command::{CliCommand, ClientTask, Syntax, Task, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::lock::LockRequest;
use crate::parser::globals::Globals;
use crate::parser::options::LockOptions;
use crate::signals::{self, Signals};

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
    options: LockOptions,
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
    const SYNTAX: Syntax = Syntax { is_in_repl: false, ..Syntax::DEFAULT };

    fn validate(self, _: &Globals) -> Result<Task, String> {
        let lock = LockRequest::new(self.lock, self.options)?;
        Ok(Task::client(RunLocked { lock, command: self.command }))
    }
}

#[derive(Debug)]
struct RunLocked {
    lock: LockRequest,
    command: Vec<OsString>,
}

impl ClientTask for RunLocked {
    fn profile(&self) -> TaskProfile {
        TaskProfile { supervise: Some(supervisor::supervise), ..TaskProfile::SUSTAINED }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        signals::runtime()?.block_on(async {
            let mut signals = Signals::listen_for_command()?;
            keeper::run(context, &self.lock, &self.command, &mut signals).await
        })
    }
}
