//! `tandem elect`: leader election, implemented as a lock whose value names the leader.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;

use bytes::Bytes;
use serde_json::json;
use tandem_client::{WatchEvent, WatchFrom};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::lock::LockRequest;
use crate::lock::acquire::{acquire, is_timeout};
use crate::lock::schedule::{LockDeadlines, release, renew_when_due, sleep_until};
use crate::parser::globals::GlobalOptions;
use crate::parser::options::LockArgs;
use crate::parser::values;
use crate::signals::{self, ShutdownSignals};

/// Campaign in a leader election, or observe the leader.
///
/// Waits until this process is elected, prints VALUE, and remains the leader until Ctrl-C. A
/// leader that loses its key, or cannot renew the key in time, exits with 5.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem elect [OPTIONS] <NAME> <VALUE>\n       \
                            tandem elect [OPTIONS] <NAME> --listen")]
pub struct Args {
    /// Name of the election, which is also the key that stores the leader.
    #[arg(value_name = "NAME")]
    election: OsString,
    /// Value to publish as the leader, such as a host name.
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    value: Option<OsString>,
    /// Observe only: print the value of each new leader, and an empty line when there is no
    /// leader.
    #[arg(long)]
    listen: bool,
    #[command(flatten)]
    options: LockArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem elect scheduler node-1       # runs until Ctrl-C
  tandem elect scheduler --listen     # runs until Ctrl-C";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let value = self.value.map(|it| values::bytes("VALUE", it)).transpose()?;
        let lock = LockRequest::new(self.election, self.options)?;
        Ok(ValidatedTask::client(ElectTask { lock, value }))
    }
}

/// Campaigns with `value`, or only observes the election if there is no value.
#[derive(Debug)]
struct ElectTask {
    lock: LockRequest,
    value: Option<Bytes>,
}

impl ClientTask for ElectTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        signals::runtime()?.block_on(async {
            let mut signals = ShutdownSignals::listen()?;
            match &self.value {
                Some(value) => campaign(context, &self.lock, value, &mut signals).await,
                None => tokio::select! {
                    biased;
                    _ = signals.next() => Ok(Exit::Success),
                    Err(failure) = observe(context, &self.lock.name) => Err(failure),
                },
            }
        })
    }
}

/// Waits to be elected, and stays leader until a signal arrives or the lock is lost.
async fn campaign(
    context: &CommandContext,
    request: &LockRequest,
    value: &Bytes,
    signals: &mut ShutdownSignals,
) -> Result<Exit, CommandError> {
    let mut lock = acquire(context, request, value, signals).await?;
    let shown = text::escaped(value).to_string();
    if let Err(error) = context.print(|| json!({ "elected": shown, "token": lock.token() }), &shown)
    {
        release(lock).await;
        return Err(error.into());
    }
    let reason = loop {
        let deadline = LockDeadlines::of(&lock).kill;
        tokio::select! {
            biased;
            _ = signals.next() => {
                lock.release().await?;
                return Ok(Exit::Success);
            }
            is_held = renew_when_due(&mut lock) => if !is_held {
                break "its key has expired, or was deleted or overwritten";
            },
            () = sleep_until(deadline) => break "it could not be renewed in time",
        }
    };
    let message = format!("lost the leadership of {}: {reason}", text::in_quotes(&request.name));
    Err(CommandError::refused(message))
}

/// Prints the leader, and then each change of leader and each vacancy.
async fn observe(context: &CommandContext, name: &Key) -> Result<Infallible, CommandError> {
    let session = context.session();
    let mut printer = LeaderPrinter { context, leader: None };
    let mut is_first = true;
    loop {
        // A watch does not report that a key is absent, so a read provides the initial state.
        let mut watch = session.watch_key(name.clone(), WatchFrom::Now);
        watch.ready().await?;
        let read = match session.get(name.clone()).await {
            Err(error) if is_timeout(&error) && !is_first => continue,
            read => read?,
        };
        if std::mem::take(&mut is_first) && read.item.is_none() {
            // Standard output begins with a leader, for scripts that wait for its first line.
            print_stderr(format_args!("tandem: {} has no leader yet", text::in_quotes(name)));
        }
        printer.update(read.item.map(|it| it.value))?;
        while let WatchEvent::Changed { value, revision, .. } = watch.next().await? {
            if revision > read.position.revision() {
                printer.update(value)?;
            }
        }
    }
}

/// Prints a line whenever the leader differs from the last one.
struct LeaderPrinter<'a> {
    context: &'a CommandContext,
    leader: Option<Bytes>,
}

impl LeaderPrinter<'_> {
    fn update(&mut self, leader: Option<Bytes>) -> io::Result<()> {
        if leader == self.leader {
            return Ok(());
        }
        self.leader = leader;
        let shown = self.leader.as_ref().map(|it| text::escaped(it).to_string());
        let line = match shown.as_deref() {
            None => "",
            // An empty line means a vacancy.
            Some("") => "$''",
            Some(shown) => shown,
        };
        self.context.print(|| json!({ "elected": shown }), line)
    }
}
