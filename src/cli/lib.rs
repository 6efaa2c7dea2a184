//! The command line: arguments are parsed, turned into values that cannot be wrong, and handed
//! to the role.
//!
//! The exit code tells the outcome, so that scripts need not read words; see `roles::Exit`.

mod arguments;
mod environment;
mod examples;
mod help;
mod manual;
mod meaning;
mod moment;
mod options;
mod order;
pub mod run;
mod shell;
#[cfg(test)]
mod sizes;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};
use tandem_protocol::types::ServerId;
use tandem_server::startup::{self, run_stateful, with_config};
use tandem_server::{
    Exit, finish_logs, inherited, log_panics, meta, process_config, say, start_wanted_logs,
};

use crate::run as client;
use arguments::Arguments;
use meaning::Invocation;

/// The version with the commit, which only the binary knows.
static VERSION: OnceLock<&str> = OnceLock::new();

/// The text that `--version` prints after the name of the binary.
fn version() -> &'static str {
    VERSION.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}

/// Like [`run`], but `--version` prints `version`.
#[must_use]
pub fn run_with_version(version: &'static str) -> ExitCode {
    let _ = tandem_server::meta::figures::PAGE_JSON.set(run::page_json);
    VERSION.get_or_init(|| version);
    run()
}

/// Runs the `tandem` binary with the arguments of this process.
#[must_use]
pub fn run() -> ExitCode {
    log_panics();
    if let Err(error) = inherited::set_right() {
        say(format_args!(
            "tandem: cannot reset the signal handling inherited from the parent process: {error}"
        ));
    }
    // clap prints usage errors in its own way and ends the process with code 2.
    let invocation = understand(std::env::args_os()).unwrap_or_else(|error| error.exit());
    let exit = match invocation {
        Invocation::Meta { config, id, own } => startup::metaserver(&config, id, &own),
        Invocation::Rebuild { config, own, wait, without, format } => {
            rebuild(&config, &own, wait, &without, format)
        }
        Invocation::Server { config, id, own } => startup::server(&config, id, &own),
        Invocation::Export { config, id, state, prefix, format } => {
            export(&config, id, state, &prefix, format)
        }
        Invocation::Client { request, .. } if client::needs_supervisor(&request) => {
            client::supervise()
        }
        Invocation::Client { config, request } => {
            start_wanted_logs();
            client::run_alone(&request)
                .unwrap_or_else(|| with_config(&config, |config| client::run(config, request)))
        }
        Invocation::Resp { config, name, timeout, resp } => run_stateful(&config, |config| {
            client::serve_resp(config, name.as_deref(), timeout, &resp).map(|()| Exit::Done)
        }),
        Invocation::Shell { config, name, timeout } => {
            let given = shell::Given { config, name, timeout };
            with_config(&given.config, |config| shell::run(config, &given))
        }
        Invocation::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "tandem", &mut script);
            client::print_alone(&script)
        }
        Invocation::Manual { folder } => write_manual(&folder),
        Invocation::Text(text) => client::print_alone(text.as_bytes()),
    };
    finish_logs();
    exit.into()
}

fn write_manual(folder: &Path) -> Exit {
    let written = manual::write(folder);
    written.map_or_else(
        |error| {
            say(format_args!("tandem: cannot write to {}: {error}", folder.display()));
            Exit::Usage
        },
        |()| Exit::Done,
    )
}

/// Validates a command line, which starts with the binary's name, without running it.
///
/// # Errors
/// Returns the usage error that the binary would print.
pub fn check(arguments: impl Iterator<Item = OsString>) -> Result<(), String> {
    understand(arguments).map(|_| ()).map_err(|error| error.to_string())
}

/// What arguments mean, the program's name first.
fn understand(arguments: impl Iterator<Item = OsString>) -> Result<Invocation, clap::Error> {
    let mut command = Arguments::command();
    command.build();
    let arguments = order::sorted(&command, arguments).map_err(usage_error)?;
    let matches = environment::command_for(&arguments).try_get_matches_from(arguments)?;
    Invocation::new(Arguments::from_arg_matches(&matches)?).map_err(usage_error)
}

/// An error without the usage summary, which would describe the binary instead of the command.
fn usage_error(message: String) -> clap::Error {
    clap::Error::raw(ErrorKind::ValueValidation, message + "\n")
}

/// Rebuilds the lost state of a metaserver.
fn rebuild(
    path: &Path,
    own: &process_config::Overrides,
    wait: Duration,
    without: &[ServerId],
    format: client::Format,
) -> Exit {
    run_stateful(path, |config| {
        meta::rebuild(&process_config::for_metaserver(config, None, own)?, wait, without, format)
    })
}

/// Prints what the state directory of a server holds.
fn export(
    path: &Path,
    id: Option<ServerId>,
    state: Option<PathBuf>,
    prefix: &[u8],
    format: client::Format,
) -> Exit {
    let print = |state: &Path| {
        run::export::run(state, prefix, format).unwrap_or_else(|error| {
            say(format_args!("tandem: {error:#}"));
            Exit::Refused
        })
    };
    match (state, id) {
        (Some(state), _) => print(&state),
        (None, Some(id)) => with_config(path, |config| match config.server(id) {
            Some(server) => print(&server.state),
            None => {
                say(format_args!("tandem: {} does not list server {}", path.display(), id.0));
                Exit::Usage
            }
        }),
        (None, None) => {
            say(format_args!("tandem: an offline export requires --state DIR or --id N"));
            Exit::Usage
        }
    }
}
