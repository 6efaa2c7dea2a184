//! What the one binary does in each of its roles.

use std::process::ExitCode;

pub mod data;
pub mod driver;
pub mod etcd;
pub mod https;
pub mod logs;
pub mod meta;
pub mod metrics;
mod own_address;
pub mod process;
pub mod process_config;
pub mod safety;
pub mod startup;
pub mod summary;

pub use logs::{finish_logs, log_panics, say, start_logs, start_wanted_logs};

pub use crate::process::inherited;

/// How a command ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Exit {
    Done,
    /// The key is absent, or a `cas` found something else.
    NotFound,
    Usage,
    /// The cluster could not be reached in time. The operation was surely not done.
    Unavailable,
    /// The operation may or may not have been done.
    Unknown,
    /// The cluster refused the operation.
    Refused,
    /// Every key set is served, and copies are missing.
    Incomplete,
    /// Key sets are not served.
    Unserved,
    /// The code of a command that was run under a lock, or 128 plus the signal that was handled.
    Command(u8),
}

impl Exit {
    /// What the shell sees.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            Exit::Done => 0,
            Exit::NotFound => 1,
            Exit::Usage => 2,
            Exit::Unavailable => 3,
            Exit::Unknown => 4,
            Exit::Refused => 5,
            Exit::Incomplete => 6,
            Exit::Unserved => 7,
            Exit::Command(code) => code,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(exit.code())
    }
}

/// How results are printed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Format {
    People,
    Json,
}
