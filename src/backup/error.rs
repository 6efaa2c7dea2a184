//! The failure of an operation: a kind for the code that decides, and a message for the user.

use std::path::Path;
use std::{fmt, io};

use tandem_client::engine::EngineError;
use tandem_client::{Error, NotDone};
use tandem_protocol::text;
use tandem_rdb::local::LocalCollectionError;

/// The cause of a failure, from the least to the most severe.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum BackupErrorKind {
    /// A prefix to restore matches no key.
    NoMatch,
    /// An option, an input or a file on this machine is unusable.
    Local,
    /// A disk of this machine is full, or its quota is exceeded.
    DiskFull,
    /// The cluster did not respond in time. The request had no effect.
    Unavailable,
    /// The cluster's state or limits do not allow the operation.
    Refused,
    /// A backup, an archive or a stored value is corrupt or incomplete.
    Damaged,
    /// A signal has arrived. Shells report `exit_code` for it.
    Interrupted { exit_code: u8 },
    /// A write may have been applied, so the user has to check its key.
    UnknownOutcome,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BackupError {
    pub kind: BackupErrorKind,
    pub message: String,
}

impl BackupError {
    pub fn local(message: impl Into<String>) -> BackupError {
        BackupError { kind: BackupErrorKind::Local, message: message.into() }
    }

    pub fn unavailable(message: impl Into<String>) -> BackupError {
        BackupError { kind: BackupErrorKind::Unavailable, message: message.into() }
    }

    pub fn refused(message: impl Into<String>) -> BackupError {
        BackupError { kind: BackupErrorKind::Refused, message: message.into() }
    }

    pub(crate) fn damaged(message: impl Into<String>) -> BackupError {
        BackupError { kind: BackupErrorKind::Damaged, message: message.into() }
    }

    pub(crate) fn damaged_file(path: &Path, cause: &str) -> BackupError {
        BackupError::damaged(format!("the backup is damaged: {} {cause}", path.display()))
    }

    /// For a file of a backup or an archive.
    pub(crate) fn unreadable(path: &Path, error: &io::Error) -> BackupError {
        BackupError::damaged(format!("cannot read {}: {error}", path.display()))
    }

    pub(crate) fn unwritable(path: &Path, error: &io::Error) -> BackupError {
        let kind = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BackupErrorKind::DiskFull,
            _ => BackupErrorKind::Local,
        };
        BackupError { kind, message: format!("cannot write {}: {error}", path.display()) }
    }

    /// Adds context to the message, and keeps the kind.
    #[must_use]
    pub fn reworded(self, message: impl FnOnce(&str) -> String) -> BackupError {
        BackupError { kind: self.kind, message: message(&self.message) }
    }
}

/// A failure that lacks the name of its key.
pub trait KeyFailure {
    fn of_key(&self, key: &[u8]) -> BackupError;
}

impl KeyFailure for LocalCollectionError {
    fn of_key(&self, key: &[u8]) -> BackupError {
        BackupError::refused(format!("{} {self}", text::in_quotes(key)))
    }
}

impl From<EngineError> for BackupError {
    fn from(error: EngineError) -> BackupError {
        Error::from(error).into()
    }
}

impl From<Error> for BackupError {
    fn from(error: Error) -> BackupError {
        let kind = match &error {
            Error::NotDone { why: NotDone::Refused(_), .. } | Error::Rejected { .. } => {
                BackupErrorKind::Refused
            }
            _ if error.had_no_effect() => BackupErrorKind::Unavailable,
            _ => BackupErrorKind::UnknownOutcome,
        };
        BackupError { kind, message: error.to_string() }
    }
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for BackupError {}
