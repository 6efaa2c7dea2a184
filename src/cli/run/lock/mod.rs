//! `lock` and `elect`: one holder at a time in the whole cluster.
//!
//! `lock` runs as two processes, so that the command is killed in time if either of them is killed
//! or hangs:
//!
//! ```text
//!   supervisor       the process that the user started; forwards signals, enforces the deadline
//!     `- keeper      acquires and renews the lock; stops the command if the lock may expire
//!          `- command, and all that it starts
//! ```

mod acquire;
mod election;
mod job;
mod keeper;
mod link;
mod schedule;
mod supervisor;

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;

pub use supervisor::{needs_supervisor, supervise};

use tandem_protocol::types::Key;
use tandem_server::Exit;

use super::signals::Signals;
use super::{Context, Failure};

/// What `lock` and `elect` do with the lock.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Purpose {
    /// Runs this command while the lock is held.
    Run(Vec<OsString>),
    /// Prints the value once the lock is held, and holds the lock until a signal arrives.
    Hold { value: Bytes },
    /// Prints the holder whenever it changes.
    Listen,
}

/// How a lock is acquired.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Taking {
    pub name: Key,
    pub lifetime: Duration,
    /// How long to wait for another holder; none = without limit.
    pub wait: Option<Duration>,
    pub purpose: Purpose,
}

pub(super) fn run(context: &Context, taking: Taking) -> Result<Exit, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut signals = match taking.purpose {
            Purpose::Run(_) => Signals::listen_for_command()?,
            Purpose::Hold { .. } | Purpose::Listen => Signals::listen()?,
        };
        match &taking.purpose {
            Purpose::Run(command) => keeper::run(context, &taking, command, &mut signals).await,
            Purpose::Hold { value } => election::hold(context, &taking, value, &mut signals).await,
            Purpose::Listen => tokio::select! {
                biased;
                _ = signals.next() => Ok(Exit::Done),
                Err(failure) = election::listen(context, &taking.name) => Err(failure),
            },
        }
    })
}
