//! Which environment variables apply to a command line.
//!
//! A container that configures its sidecar with `TANDEM_RESP` passes that variable to every other
//! `tandem` process in it. The variables of `--resp` and of all `--resp-*` flags are therefore read
//! only by a command line that can start a sidecar: the role client without a command. Likewise,
//! servers and metaservers ignore the variables of `CLIENT_FLAGS`.
//!
//! A flag overrides a variable, so `--config` overrides `TANDEM_ENDPOINTS`. Otherwise a command
//! such as `tandem --config other.toml import -` would write to the wrong cluster.

use std::env;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use clap::{Arg, Command};

use super::help;

/// The flags with which a client finds its cluster and its credentials.
const CLIENT_FLAGS: [&str; 4] = ["endpoints", "cacert", "cert", "key"];

/// The parser for `words`, which `normalize` has reordered.
pub fn command_for(words: &[OsString]) -> Command {
    let command = help::parser();
    // Each flag is joined with its value, so a word that names a command is that command.
    let options = || words.iter().skip(1).take_while(|it| *it != "--");
    let values = |flag| options().filter_map(move |it| it.as_bytes().strip_prefix(flag));
    let is_node = values(b"--role=".as_slice()).any(|it| it != b"client");
    let names_file = values(b"--config=".as_slice()).any(|it| !it.is_empty());
    let is_sidecar = !is_node && !options().any(|it| command.find_subcommand(it).is_some());
    command.mut_args(|flag| {
        let name = flag.get_long().unwrap_or_default();
        let is_ignored = is_for_sidecar(&flag) && (!is_sidecar || has_empty_variable(&flag))
            || is_node && CLIENT_FLAGS.contains(&name)
            || names_file && name == "endpoints";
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
