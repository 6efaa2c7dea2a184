//! Functions for tests that parse command lines.

use std::ffi::OsString;

use super::Invocation;
use crate::command::{ClientTask, ValidatedTask};

/// Parses the arguments after the binary's name. Every error must be a usage error.
pub fn parse_words(words: impl IntoIterator<Item = OsString>) -> Result<Invocation, String> {
    let words = std::iter::once(OsString::from("tandem")).chain(words);
    super::parse(words).map_err(|error| {
        assert_eq!(error.exit_code(), 2, "{error}");
        error.to_string()
    })
}

pub fn parse_line(line: &str) -> Result<Invocation, String> {
    parse_words(line.split(' ').map(OsString::from))
}

/// The `Debug` text of the task of a valid command line. Tasks are compared by this text.
pub fn task(line: &str) -> String {
    format!("{:?}", parse_line(line).expect(line).task)
}

/// The text that [`task`] returns for `expected`.
pub fn client(expected: impl ClientTask + 'static) -> String {
    format!("{:?}", ValidatedTask::client(expected))
}

/// The error message of an invalid command line.
pub fn error(line: &str) -> String {
    parse_line(line).expect_err(line)
}
