//! `tandem admin servers`: controls which servers may be members of the cluster.

mod allow;
mod forbid;

use crate::command::Entry;

/// Forbid or allow a server's membership in the cluster.
#[derive(Debug, clap::Args)]
pub struct Args {}

pub const COMMANDS: &[Entry] =
    &[Entry::command::<forbid::Args>("forbid"), Entry::command::<allow::Args>("allow")];
