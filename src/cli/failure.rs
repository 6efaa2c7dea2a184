//! The error type of all commands, and the mapping from errors to exit codes.

use std::fmt::Display;
use std::io;
use std::path::Path;

use tandem_client::{Error, NotDone};
use tandem_server::{Exit, say};

/// The exit code of a failed command, and its error message.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    /// Empty if there is nothing to print.
    pub message: String,
}

impl Failure {
    pub fn usage(message: String) -> Failure {
        Failure { exit: Exit::Usage, message }
    }

    pub fn unreadable(name: impl Display, error: &io::Error) -> Failure {
        Failure::usage(format!("cannot read {name}: {error}"))
    }

    pub fn unwritable(path: &Path, error: &io::Error) -> Failure {
        Failure::usage(format!("cannot write {}: {error}", path.display()))
    }

    /// Prints the message to standard error, and returns the exit code.
    pub fn report(self) -> Exit {
        if !self.message.is_empty() {
            say(format_args!("tandem: {}", self.message));
        }
        self.exit
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure { exit: exit_of(&error), message: error.to_string() }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        // The reader, such as `head`, closed the pipe on purpose.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Failure { exit: Exit::Done, message: String::new() };
        }
        Failure { exit: Exit::Usage, message: format!("cannot write the result: {error}") }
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
