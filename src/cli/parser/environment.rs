//! Which environment variables apply to a command line.
//!
//! A container that configures its sidecar with `TANDEM_RESP` passes that variable to every other
//! `tandem` process in it. The variables of `--resp` and of all `--resp-*` flags are therefore read
//! only by a command line that can start a sidecar: the role client without a command.

use std::env;
use std::ffi::OsString;

use clap::{Arg, Command};

use super::help;

/// The parser for `words`, which `normalize` has reordered.
pub fn command_for(words: &[OsString]) -> Command {
    let command = help::parser();
    // Each flag is joined with its value, so a word that names a command is that command.
    let rules_out_sidecar = |word: &OsString| {
        let role = word.to_str().and_then(|it| it.strip_prefix("--role="));
        role.is_some_and(|it| it != "client") || command.find_subcommand(word).is_some()
    };
    let is_other = words.iter().skip(1).any(rules_out_sidecar);
    command.mut_args(|flag| {
        let is_ignored = is_for_sidecar(&flag) && (is_other || has_empty_variable(&flag));
        if is_ignored { flag.env(None) } else { flag }
    })
}

fn is_for_sidecar(flag: &Arg) -> bool {
    flag.get_long().is_some_and(|name| name == "resp" || name.starts_with("resp-"))
}

/// Orchestrators set a variable to the empty string to leave it unset.
fn has_empty_variable(flag: &Arg) -> bool {
    flag.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty())
}
