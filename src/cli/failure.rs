//! The error type of all commands, and the mapping from errors to exit codes.

use std::fmt::Display;
use std::io;
use std::path::Path;

use tandem_backup::export::ExportError;
use tandem_backup::{BackupError, BackupErrorKind};
use tandem_client::engine::EngineError;
use tandem_client::{Error, NotDone, ValueKind};
use tandem_server::{Exit, print_stderr};

/// The exit code of a failed command, and its error message.
#[derive(Debug)]
pub struct CommandError {
    pub exit: Exit,
    /// Empty if there is nothing to print.
    pub message: String,
}

impl CommandError {
    pub fn usage(message: String) -> CommandError {
        CommandError { exit: Exit::Usage, message }
    }

    pub fn refused(message: String) -> CommandError {
        CommandError { exit: Exit::Refused, message }
    }

    pub fn unavailable(message: String) -> CommandError {
        CommandError { exit: Exit::Unavailable, message }
    }

    pub fn unreadable(name: impl Display, error: &io::Error) -> CommandError {
        CommandError::usage(format!("cannot read {name}: {error}"))
    }

    pub fn unwritable(path: &Path, error: &io::Error) -> CommandError {
        CommandError::usage(format!("cannot write {}: {error}", path.display()))
    }

    /// Prints the message to standard error, and returns the exit code.
    pub fn report(self) -> Exit {
        if !self.message.is_empty() {
            print_stderr(format_args!("tandem: {}", self.message));
        }
        self.exit
    }
}

impl From<EngineError> for CommandError {
    fn from(error: EngineError) -> CommandError {
        Error::from(error).into()
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> CommandError {
        let reader = error.found_type().map(|it| format!("; read it with `tandem {}`", reader(it)));
        CommandError {
            exit: exit_of(&error),
            message: error.to_string() + &reader.unwrap_or_default(),
        }
    }
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> CommandError {
        // The reader, such as `head`, closed the pipe on purpose.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return CommandError { exit: Exit::Success, message: String::new() };
        }
        CommandError { exit: Exit::Usage, message: format!("cannot write the result: {error}") }
    }
}

impl From<BackupError> for CommandError {
    fn from(error: BackupError) -> CommandError {
        CommandError { exit: exit_of_backup(error.kind), message: error.message }
    }
}

impl From<ExportError> for CommandError {
    fn from(error: ExportError) -> CommandError {
        match error {
            ExportError::Output(error) => error.into(),
            ExportError::Source(error) => error.into(),
        }
    }
}

pub fn exit_of_backup(kind: BackupErrorKind) -> Exit {
    match kind {
        BackupErrorKind::NoMatch => Exit::NotFound,
        BackupErrorKind::Local | BackupErrorKind::DiskFull => Exit::Usage,
        BackupErrorKind::Unavailable => Exit::Unavailable,
        BackupErrorKind::Refused | BackupErrorKind::Damaged => Exit::Refused,
        BackupErrorKind::Interrupted { exit_code } => Exit::Command(exit_code),
        BackupErrorKind::UnknownOutcome => Exit::Unknown,
    }
}

/// The command that reads a value of this type.
fn reader(kind: ValueKind) -> &'static str {
    match kind {
        ValueKind::String => "get",
        ValueKind::List => "lists get",
        ValueKind::Hash => "hashes get",
        ValueKind::Set => "sets get",
        ValueKind::SortedSet => "zsets get",
        ValueKind::Stream => "streams get",
    }
}

pub fn exit_of(error: &Error) -> Exit {
    match error {
        Error::NotDone { why: NotDone::Refused(_), .. } | Error::Rejected { .. } => Exit::Refused,
        Error::NotDone { why: NotDone::Deadline { .. } | NotDone::TooMany { .. }, .. }
        | Error::NotDone { why: NotDone::Misfit, .. }
        | Error::Closed { sent: false, .. } => Exit::Unavailable,
        Error::Unknown { .. } | Error::Closed { sent: true, .. } => Exit::Unknown,
    }
}
