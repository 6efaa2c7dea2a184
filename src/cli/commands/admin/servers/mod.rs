//! `tandem admin servers`: controls which servers may be members of the cluster.

mod allow;
mod forbid;

use crate::command::CommandEntry;

/// Forbid or allow a server's membership in the cluster.
#[derive(Debug, clap::Args)]
pub struct Args {}

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<forbid::Args>("forbid"),
    CommandEntry::command::<allow::Args>("allow"),
];
