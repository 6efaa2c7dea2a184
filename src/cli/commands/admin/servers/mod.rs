//! `tandem admin servers`: lists the servers, and controls which may be members of the cluster.

mod allow;
mod forbid;
mod list;

use crate::command::CommandEntry;

/// List the servers, or forbid or allow their membership.
#[derive(Debug, clap::Args)]
pub struct Args {}

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<list::Args>("list"),
    CommandEntry::command::<forbid::Args>("forbid"),
    CommandEntry::command::<allow::Args>("allow"),
];
