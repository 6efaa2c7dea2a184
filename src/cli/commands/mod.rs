//! The commands: one module each, with its arguments, help text, validation and code.
//!
//! To add a command, create a module with an `Args` struct that implements `Command` (`count.rs` is
//! a short example), and add an entry to `COMMANDS` here or in the group's `mod.rs`.

mod admin;
mod cas;
mod completions;
mod count;
mod delete;
mod elect;
mod example_config;
mod export;
mod get;
mod import;
mod incr;
mod lease;
mod lock;
mod manual;
mod put;
mod rebuild;
mod scan;
mod status;
#[cfg(test)]
mod tests;
mod ttl;
mod txn;
mod version;
mod wait;
mod watch;

use crate::command::{CommandEntry, Section};

const KEYS: Section = Section { position: 1, heading: "Keys" };
const COORDINATION: Section = Section { position: 2, heading: "Coordination" };
const TRANSFER: Section = Section { position: 3, heading: "Import and export" };
const CLUSTER: Section = Section { position: 4, heading: "Cluster" };
const SETUP: Section = Section { position: 5, heading: "Setup" };

/// The top-level commands, in the order in which shells complete them.
pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<get::Args>("get").listed(KEYS, 1),
    CommandEntry::command::<put::Args>("put").listed(KEYS, 2),
    CommandEntry::command::<delete::Args>("delete").listed(KEYS, 3),
    CommandEntry::command::<cas::Args>("cas").listed(KEYS, 4),
    CommandEntry::command::<incr::Args>("incr").listed(KEYS, 5),
    CommandEntry::command::<txn::Args>("txn").listed(KEYS, 7),
    CommandEntry::command::<scan::Args>("scan").listed(KEYS, 8),
    CommandEntry::command::<ttl::Args>("ttl").listed(KEYS, 6),
    CommandEntry::command::<count::Args>("count").listed(KEYS, 9),
    CommandEntry::command::<export::Args>("export").listed(TRANSFER, 2),
    CommandEntry::command::<import::Args>("import").listed(TRANSFER, 1),
    CommandEntry::group::<lease::Args>("lease", lease::COMMANDS).listed(COORDINATION, 2),
    CommandEntry::command::<lock::Args>("lock").listed(COORDINATION, 3),
    CommandEntry::command::<elect::Args>("elect").listed(COORDINATION, 4),
    CommandEntry::command::<watch::Args>("watch").listed(COORDINATION, 1),
    CommandEntry::command::<status::Args>("status").listed(CLUSTER, 1),
    CommandEntry::command::<wait::Args>("wait").listed(CLUSTER, 2),
    CommandEntry::group::<admin::Args>("admin", admin::COMMANDS).listed(CLUSTER, 3),
    CommandEntry::command::<rebuild::Args>("rebuild").listed(CLUSTER, 4),
    CommandEntry::command::<example_config::Args>("example-config").listed(SETUP, 1),
    CommandEntry::command::<completions::Args>("completions").listed(SETUP, 2),
    CommandEntry::command::<manual::Args>("manual").listed(SETUP, 3),
    CommandEntry::command::<version::Args>("version").listed(SETUP, 4),
];
