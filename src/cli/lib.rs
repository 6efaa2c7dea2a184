//! The `tandem` binary's command line.
//!
//! ```text
//!   argv --parser--> Args of one command --validate--> Task --runner--> exit code
//! ```
//!
//! | Module | Contents |
//! |---|---|
//! | `commands` | One file per command, with its arguments, help text and code |
//! | `command` | The traits that a command implements |
//! | `parser` | Global options, argument normalization, value parsers and the help layout |
//! | `runner`, `context` | Connects to the cluster, runs a task and reports its failure |
//! | `repl`, `daemon`, `sidecar`, `script_executor` | The modes that run without a command |
//! | `lock`, `namespaces`, `status` | Libraries that the commands use |
//! | `terminal` | Warnings and progress bars for `tandem-backup` |
//!
//! Results go to standard output and errors to standard error. The exit code (see `Exit`) reports
//! the outcome, so scripts never have to parse a message.

mod command;
mod commands;
mod context;
mod daemon;
mod failure;
mod input;
mod lock;
mod metaserver;
mod namespaces;
mod output;
mod parser;
mod reachability;
#[cfg(test)]
mod reference;
mod repl;
mod runner;
mod script_executor;
mod sidecar;
mod signals;
#[cfg(test)]
mod size_limits;
mod status;
mod terminal;
mod unreachable;

use std::env;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::OnceLock;

use tandem_protocol::wire::executor::EXECUTOR_ARGUMENT;
use tandem_server::process::inherited;
use tandem_server::{finish_logs, log_panics, print_stderr};

use crate::failure::CommandError;

/// The version with the commit, which only the binary knows.
static VERSION: OnceLock<&str> = OnceLock::new();

/// The text that `--version` prints after the name of the binary.
fn version() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// Like [`run`], but `--version` prints `version`.
pub fn run_with_version(version: &'static str) -> ExitCode {
    VERSION.get_or_init(|| version);
    run()
}

/// Runs the `tandem` binary with the arguments of this process.
pub fn run() -> ExitCode {
    if env::args_os().skip(1).eq([EXECUTOR_ARGUMENT]) {
        return script_executor::run();
    }
    log_panics();
    if let Err(error) = inherited::reset_signals_and_umask() {
        print_stderr(format_args!(
            "tandem: cannot reset the signal handling inherited from the parent process: {error}"
        ));
    }
    // clap prints a usage error itself, and exits with code 2.
    let invocation = parser::parse(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let exit = commands::exit_with_demo()
        .and_then(|()| runner::run(&invocation.task, &invocation.globals))
        .unwrap_or_else(CommandError::report);
    finish_logs();
    exit.into()
}

/// Validates a command line, which starts with the binary's name, without running it.
///
/// # Errors
/// Returns the usage error that the binary would print.
pub fn check(arguments: impl Iterator<Item = OsString>) -> Result<(), String> {
    parser::parse(arguments).map(|_| ()).map_err(|error| error.to_string())
}
