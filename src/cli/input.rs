//! The source of a value that a command writes: an argument, a file or standard input.

use std::ffi::OsString;
use std::io::{self, Read};
use std::path::PathBuf;

use bytes::Bytes;

use crate::failure::CommandError;
use crate::parser::values;

/// The largest value that any cluster can be configured to accept.
const INPUT_BYTES_MAX: u64 = 64 << 20;

#[derive(Clone, Debug)]
pub enum ValueSource {
    Literal(Bytes),
    File(PathBuf),
    Stdin,
}

impl ValueSource {
    /// Parses a `VALUE` argument, in which `-` means standard input.
    pub fn parse(value: OsString) -> Result<ValueSource, String> {
        if value == "-" {
            return Ok(ValueSource::Stdin);
        }
        values::bytes("VALUE", value).map(ValueSource::Literal)
    }

    pub fn read(&self) -> Result<Bytes, CommandError> {
        let (name, from): (_, Box<dyn Read>) = match self {
            ValueSource::Literal(value) => return Ok(value.clone()),
            ValueSource::Stdin => ("standard input".to_owned(), Box::new(io::stdin())),
            ValueSource::File(path) => {
                let file = std::fs::File::open(path);
                let file =
                    file.map_err(|error| CommandError::unreadable(path.display(), &error))?;
                (path.display().to_string(), Box::new(file))
            }
        };
        let mut value = Vec::new();
        let read = from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut value);
        read.map_err(|error| CommandError::unreadable(&name, &error))?;
        if value.len() as u64 > INPUT_BYTES_MAX {
            let message = format!(
                "the value in {name} is too large: the limit is at most {} MiB",
                INPUT_BYTES_MAX >> 20
            );
            return Err(CommandError::refused(message));
        }
        Ok(value.into())
    }
}
