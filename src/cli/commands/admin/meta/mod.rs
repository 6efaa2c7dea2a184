//! `tandem admin meta`: maintenance of the metaserver's state.

mod migrate;

use crate::command::CommandEntry;

/// Migrate the metaserver's state between a file and etcd.
#[derive(Debug, clap::Args)]
pub struct Args {}

pub const COMMANDS: &[CommandEntry] = &[CommandEntry::command::<migrate::Args>("migrate")];
