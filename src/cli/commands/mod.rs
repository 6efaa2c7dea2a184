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

use crate::command::{Entry, Section};

const KEYS: Section = Section { position: 1, heading: "Keys" };
const COORDINATION: Section = Section { position: 2, heading: "Coordination" };
const TRANSFER: Section = Section { position: 3, heading: "Import and export" };
const CLUSTER: Section = Section { position: 4, heading: "Cluster" };
const SETUP: Section = Section { position: 5, heading: "Setup" };

/// The top-level commands, in the order in which shells complete them.
pub const COMMANDS: &[Entry] = &[
    Entry::command::<get::Args>("get").listed(KEYS, 1),
    Entry::command::<put::Args>("put").listed(KEYS, 2),
    Entry::command::<delete::Args>("delete").listed(KEYS, 3),
    Entry::command::<cas::Args>("cas").listed(KEYS, 4),
    Entry::command::<incr::Args>("incr").listed(KEYS, 5),
    Entry::command::<txn::Args>("txn").listed(KEYS, 7),
    Entry::command::<scan::Args>("scan").listed(KEYS, 8),
    Entry::command::<ttl::Args>("ttl").listed(KEYS, 6),
    Entry::command::<count::Args>("count").listed(KEYS, 9),
    Entry::command::<export::Args>("export").listed(TRANSFER, 2),
    Entry::command::<import::Args>("import").listed(TRANSFER, 1),
    Entry::group::<lease::Args>("lease", lease::COMMANDS).listed(COORDINATION, 2),
    Entry::command::<lock::Args>("lock").listed(COORDINATION, 3),
    Entry::command::<elect::Args>("elect").listed(COORDINATION, 4),
    Entry::command::<watch::Args>("watch").listed(COORDINATION, 1),
    Entry::command::<status::Args>("status").listed(CLUSTER, 1),
    Entry::command::<wait::Args>("wait").listed(CLUSTER, 2),
    Entry::group::<admin::Args>("admin", admin::COMMANDS).listed(CLUSTER, 3),
    Entry::command::<rebuild::Args>("rebuild").listed(CLUSTER, 4),
    Entry::command::<example_config::Args>("example-config").listed(SETUP, 1),
    Entry::command::<completions::Args>("completions").listed(SETUP, 2),
    Entry::command::<manual::Args>("manual").listed(SETUP, 3),
    Entry::command::<version::Args>("version").listed(SETUP, 4),
];
