//! Parses a command line into an [`Invocation`], without running anything.
//!
//! ```text
//!   argv --normalize--> clap --validate--> Invocation { globals, task }
//! ```

mod environment;
pub mod globals;
pub mod help;
mod normalize;
pub mod options;
pub mod redis;
#[cfg(test)]
pub mod testing;
pub mod timestamp;
pub mod values;

use std::ffi::OsString;
use std::io::{self, IsTerminal};

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser};
use tandem_config::ClientConfig;

use self::globals::{GlobalOptions, ProcessRole};
use crate::command::{CommandEntry, CommandSyntax, ValidatedTask};
use crate::repl::ReplTask;
use crate::{commands, daemon, sidecar};

/// A strongly consistent, replicated key-value store.
///
/// Keys are divided into key sets (shards), which servers replicate. A metaserver assigns key sets
/// to servers and handles failover. Without a command, tandem starts an interactive shell.
#[derive(Debug, Parser)]
#[command(name = "tandem", version = crate::version(), subcommand_negates_reqs = true)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem [OPTIONS] [COMMAND]\n       \
                            tandem --role meta [OPTIONS]\n       \
                            tandem --role server --id <N> [OPTIONS]\n       \
                            tandem --resp <ADDRESS> [OPTIONS]")]
struct Args {
    #[command(flatten)]
    globals: globals::Args,
    #[command(flatten)]
    sidecar: sidecar::Args,
}

/// The sections after the options in `--help` and in the man page. Each command has its own; see
/// `help` for the rules.
const EXAMPLES: &str = "\
Examples:
  tandem put greeting hello
  tandem get greeting
  tandem status
  tandem help put                # options and examples of one command

Starting a cluster:
  tandem demo                    # a complete cluster on this machine
  tandem --role meta             # also starts servers with spawn = true
  tandem --role server --id 1
  tandem --resp 6379             # a sidecar for Redis clients

Connecting without cluster.toml:
  export TANDEM_CACERT=ca.pem TANDEM_CERT=app.pem TANDEM_KEY=app.key
  tandem --endpoints meta-1:4701,meta-2:4701 status

Keys and values:
  Keys and values are arbitrary bytes. Binary data is entered and printed in
  bash's ANSI-C quoting: $'caf\\xe9', $'two\\nlines'. A key or value may start
  with a dash (put k -5). If it looks like an option, write it after --
  (put k -- --text) or after an equals sign (--expect=--text).

Exit codes:
  0  success
  1  key not found, or a condition failed
  2  usage error, or a file could not be read or written
  3  cluster unavailable; the operation had no effect and is safe to retry
  4  outcome unknown; the operation may have been applied
  5  request rejected
  6  key sets are under-replicated (status and wait with --exit-code)
  7  key sets are unavailable (status and wait with --exit-code)";

/// A validated command line.
#[derive(Debug)]
pub struct Invocation {
    pub globals: GlobalOptions,
    /// The syntax of the top-level command, or the default without a command.
    pub syntax: CommandSyntax,
    pub task: ValidatedTask,
}

/// The clap definition of the binary and all of its commands.
pub fn definition() -> clap::Command {
    Args::command().subcommands(commands::COMMANDS.iter().map(CommandEntry::definition))
}

/// Parses `arguments`, which start with the name of the binary.
pub fn parse(arguments: impl Iterator<Item = OsString>) -> Result<Invocation, clap::Error> {
    let mut command = definition();
    command.build();
    let arguments = normalize::normalize(&command, arguments).map_err(usage_error)?;
    let matches = environment::command_for(&arguments).try_get_matches_from(arguments)?;
    let args = Args::from_arg_matches(&matches)?;
    let sidecar = args.sidecar.validate().map_err(usage_error)?;
    let globals = GlobalOptions::from(args.globals);
    if globals.role != ProcessRole::Client && globals.connection != ClientConfig::new() {
        let message = "--endpoints, --cacert, --cert and --key are options of clients; a server \
                       or metaserver takes its addresses and certificates from cluster.toml";
        return Err(usage_error(message.to_owned()));
    }
    let selected = CommandEntry::selected(commands::COMMANDS, &matches);
    let rejected = |message: &str| Err(usage_error(message.to_owned()));
    let task = match (selected, sidecar) {
        (None, _) if globals.namespace.is_some() => rejected(
            "--namespace needs a command; a Redis client selects its namespace by its password",
        ),
        (None, None) => task_of_role(&globals).map_err(usage_error),
        (None, Some(sidecar)) if globals.role == ProcessRole::Client => {
            Ok(ValidatedTask::process(sidecar))
        }
        (_, Some(_)) => {
            rejected("--resp runs the Redis sidecar; it takes no command and no other --role")
        }
        (Some((entry, _)), None) if !entry.syntax.roles.contains(&globals.role) => {
            rejected("this command does not run with that --role; remove --role")
        }
        (Some((entry, matches)), None) => entry.validate(matches, &globals),
    }?;
    let syntax = selected.map_or(CommandSyntax::DEFAULT, |(entry, _)| entry.syntax);
    Ok(Invocation { globals, syntax, task })
}

/// The task of a command line that has no command.
fn task_of_role(globals: &GlobalOptions) -> Result<ValidatedTask, String> {
    match globals.role {
        ProcessRole::Meta => Ok(ValidatedTask::process(daemon::RunMetaserverTask)),
        ProcessRole::Server => daemon::RunServerTask::validate(globals),
        ProcessRole::Client if io::stdin().is_terminal() => Ok(ValidatedTask::process(ReplTask)),
        ProcessRole::Client => {
            Err("no command given, and the interactive shell requires a terminal; see `tandem \
                 --help`"
                .to_owned())
        }
    }
}

/// An error without the usage summary, which would describe the binary instead of the command.
pub fn usage_error(message: String) -> clap::Error {
    clap::Error::raw(ErrorKind::ValueValidation, message + "\n")
}
