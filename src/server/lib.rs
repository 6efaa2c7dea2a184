//! The server and metaserver processes: they connect the state machines to the network, the disk
//! and the operating system.
//!
//! | Module | Purpose |
//! |---|---|
//! | `data`, `meta` | the server and the metaserver |
//! | `driver` | the event loop that both use |
//! | `startup`, `process_config` | loading `cluster.toml` and applying a process's overrides |
//! | `process` | state directories, child processes, signals and the service manager |
//! | `etcd` | the metaserver's state and leader election in etcd |
//! | `metrics`, `https`, `safety` | the HTTP endpoint for metrics and health probes |
//! | `console` | the metaserver's web console |
//! | `logs`, `summary` | logging |

use std::process::ExitCode;

mod console;
pub mod data;
pub mod driver;
pub mod etcd;
pub mod https;
pub mod logins;
pub mod logs;
pub mod meta;
pub mod metrics;
mod mutex;
mod older_cluster;
mod own_address;
pub mod process;
pub mod process_config;
pub mod safety;
pub mod startup;
pub mod status;
pub mod summary;

pub use logs::{finish_logs, log_panics, print_stderr, start_logs, start_logs_if_requested};

pub use crate::process::inherited;

/// The exit status of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Exit {
    Success,
    /// The key does not exist, or a `cas` condition failed.
    NotFound,
    Usage,
    /// The cluster could not be reached in time. The operation was not applied.
    Unavailable,
    /// The operation may or may not have been applied.
    Unknown,
    /// The cluster refused the operation.
    Refused,
    /// Every key set is served, but replicas are missing.
    UnderReplicated,
    /// Some key sets are unavailable.
    KeySetsUnavailable,
    /// The exit code of a command that ran under a lock, or 128 plus the number of a handled
    /// signal.
    Command(u8),
}

impl Exit {
    /// The process exit code.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Exit::Success => 0,
            Exit::NotFound => 1,
            Exit::Usage => 2,
            Exit::Unavailable => 3,
            Exit::Unknown => 4,
            Exit::Refused => 5,
            Exit::UnderReplicated => 6,
            Exit::KeySetsUnavailable => 7,
            Exit::Command(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}
