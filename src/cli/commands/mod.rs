//! The commands: one module each, with its arguments, help text, validation and code.
//!
//! To add a command, create a module with an `Args` struct that implements `CliCommand` (`count.rs`
//! is a short example), and add an entry to `COMMANDS` here or in the group's `mod.rs`.

mod admin;
mod cas;
mod collections;
mod completions;
mod console;
mod count;
mod cutover;
mod delete;
mod demo;
mod elect;
mod example_config;
mod export;
mod get;
mod import;
mod incr;
mod lease;
mod lock;
mod manual;
mod namespace;
mod put;
mod rebuild;
mod scan;
mod setup;
mod stat;
mod status;
#[cfg(test)]
mod tests;
mod ttl;
mod txn;
mod verify;
mod version;
mod wait;
mod watch;

use crate::command::CommandEntry;

pub use self::demo::exit_with_demo;

const KEYS: &str = "Keys";
const COLLECTIONS: &str = "Collections";
const COORDINATION: &str = "Coordination";
const TRANSFER: &str = "Import and export";
const CLUSTER: &str = "Cluster";
const SETUP: &str = "Setup";

/// The top-level commands, in the order of the help.
pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<get::Args>("get").under(KEYS).in_namespaces(),
    CommandEntry::command::<put::Args>("put").under(KEYS).in_namespaces(),
    CommandEntry::command::<delete::Args>("delete").under(KEYS).in_namespaces(),
    CommandEntry::command::<cas::Args>("cas").under(KEYS).in_namespaces(),
    CommandEntry::command::<incr::Args>("incr").under(KEYS).in_namespaces(),
    CommandEntry::command::<ttl::Args>("ttl").under(KEYS).in_namespaces(),
    CommandEntry::command::<stat::Args>("stat").under(KEYS).in_namespaces(),
    CommandEntry::command::<txn::Args>("txn").under(KEYS).in_namespaces(),
    CommandEntry::command::<scan::Args>("scan").under(KEYS).in_namespaces(),
    CommandEntry::command::<count::Args>("count").under(KEYS).in_namespaces(),
    CommandEntry::command::<collections::lists::Args>("lists").under(COLLECTIONS).in_namespaces(),
    CommandEntry::command::<collections::hashes::Args>("hashes").under(COLLECTIONS).in_namespaces(),
    CommandEntry::command::<collections::sets::Args>("sets").under(COLLECTIONS).in_namespaces(),
    CommandEntry::command::<collections::sorted_sets::Args>("zsets")
        .under(COLLECTIONS)
        .in_namespaces(),
    CommandEntry::command::<collections::streams::Args>("streams")
        .under(COLLECTIONS)
        .in_namespaces(),
    CommandEntry::command::<watch::Args>("watch").under(COORDINATION).in_namespaces(),
    CommandEntry::group::<lease::Args>("lease", lease::COMMANDS).under(COORDINATION),
    CommandEntry::command::<lock::Args>("lock").under(COORDINATION),
    CommandEntry::command::<elect::Args>("elect").under(COORDINATION),
    CommandEntry::command::<import::Args>("import").under(TRANSFER).in_namespaces(),
    CommandEntry::command::<export::Args>("export").under(TRANSFER).in_namespaces(),
    CommandEntry::command::<verify::Args>("verify").under(TRANSFER).in_namespaces(),
    CommandEntry::command::<cutover::Args>("cutover").under(TRANSFER).in_namespaces(),
    CommandEntry::command::<status::Args>("status").under(CLUSTER),
    CommandEntry::group::<namespace::Args>("namespace", namespace::COMMANDS).under(CLUSTER),
    CommandEntry::command::<console::Args>("console").under(CLUSTER),
    CommandEntry::command::<wait::Args>("wait").under(CLUSTER),
    CommandEntry::group::<admin::Args>("admin", admin::COMMANDS).under(CLUSTER),
    CommandEntry::command::<rebuild::Args>("rebuild").under(CLUSTER),
    CommandEntry::command::<demo::Args>("demo").under(SETUP),
    CommandEntry::command::<setup::Args>("setup").under(SETUP),
    CommandEntry::command::<example_config::Args>("example-config").under(SETUP),
    CommandEntry::command::<completions::Args>("completions").under(SETUP),
    CommandEntry::command::<manual::Args>("manual").under(SETUP),
    CommandEntry::command::<version::Args>("version").under(SETUP),
];
