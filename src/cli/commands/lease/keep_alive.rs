//! `tandem lease keep-alive`: renews a lease until it is interrupted.

use std::ffi::OsString;
use std::time::Duration;

use tandem_client::{Error, Lease, NotDone};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};
use tokio::time::{MissedTickBehavior, interval};

use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::values;
use crate::signals::{self, ShutdownSignals};

/// Renew a lease until Ctrl-C.
///
/// Exits with 1 if the lease has expired or was revoked.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the lease.
    #[arg(value_name = "NAME")]
    lease: OsString,
    /// Renew once and exit.
    #[arg(long)]
    once: bool,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let name = values::bytes("NAME", self.lease)?;
        Ok(ValidatedTask::client(LeaseKeepAliveTask { name, once: self.once }))
    }
}

#[derive(Debug)]
struct LeaseKeepAliveTask {
    name: Key,
    once: bool,
}

impl ClientTask for LeaseKeepAliveTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let Some(lease) = super::find(context, &self.name)? else { return Ok(Exit::NotFound) };
        renew(lease, self.once, context.timeout)
    }
}

/// Renews a lease until a signal arrives or the lease expires.
fn renew(mut lease: Lease, once: bool, timeout: Duration) -> Result<Exit, CommandError> {
    let runtime = signals::runtime()?;
    runtime.block_on(async {
        let mut signals = ShutdownSignals::listen()?;
        let period = (lease.ttl() / 4).max(Duration::from_millis(1));
        if !once {
            // A renewal must leave time for another one before the lease expires.
            lease.set_timeout(timeout.min(lease.ttl() / 2)).await;
        }
        let name = text::in_quotes(lease.name()).to_string();
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = signals.next() => return Ok(Exit::Success),
                _ = ticks.tick() => {}
            }
            let message = match lease.keep_alive().await {
                Ok(true) if once => return Ok(Exit::Success),
                Ok(true) => continue,
                Ok(false) => format!("lease {name} has expired or was revoked"),
                Err(error) if once => return Err(error.into()),
                Err(error) if clock::now() < lease.expires_by() => {
                    print_stderr(format_args!(
                        "tandem: could not renew lease {name}: {error}; retrying"
                    ));
                    continue;
                }
                Err(error @ Error::NotDone { why: NotDone::Refused(_), .. }) => {
                    return Err(error.into());
                }
                Err(error) => {
                    format!("lease {name} expired because it could not be renewed: {error}")
                }
            };
            return Err(CommandError { exit: Exit::NotFound, message });
        }
    })
}
