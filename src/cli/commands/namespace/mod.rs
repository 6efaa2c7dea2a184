//! `tandem namespace`: manages the namespaces, each of which is a Redis server of its own.

mod apply;
mod copy;
mod create;
mod delete;
mod list;
mod options;
mod password;
mod reshard;
mod set;

pub use self::password::NewPassword;
use crate::command::CommandEntry;

/// Create and manage namespaces.
///
/// A namespace is a complete Redis server to its application: it has its own databases, channels,
/// scripts, password and size. Every sidecar serves every namespace. These commands need an admin
/// certificate.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {}

const EXAMPLES: &str = "\
Examples:
  tandem namespace create shop --size 20GiB --cache-databases 2
  tandem put greeting hello --namespace shop
  tandem namespace list
  tandem namespace delete shop --confirm shop";

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<create::Args>("create"),
    CommandEntry::command::<list::Args>("list"),
    CommandEntry::command::<list::ShowArgs>("show"),
    CommandEntry::command::<set::Args>("set"),
    CommandEntry::command::<apply::Args>("apply"),
    CommandEntry::command::<password::Args>("rotate-password"),
    CommandEntry::command::<copy::Args>("copy"),
    CommandEntry::command::<reshard::Args>("reshard"),
    CommandEntry::command::<delete::Args>("delete"),
];
