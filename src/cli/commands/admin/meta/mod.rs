//! `tandem admin meta`: maintenance of the metaserver's state.

mod migrate;

use crate::command::Entry;

/// Migrate the metaserver's state between a file and etcd.
#[derive(Debug, clap::Args)]
pub struct Args {}

pub const COMMANDS: &[Entry] = &[Entry::command::<migrate::Args>("migrate")];
