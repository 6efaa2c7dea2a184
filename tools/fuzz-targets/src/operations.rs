//! Input from people and files: the lines of an import, and arguments.

use tandem_backup::import::{ImportTextFormat, records as of_text};
use tandem_cli as cli;

/// The lines of an import: each gives a key and a value, or an error with its line number.
pub fn records(data: &[u8]) {
    for layout in [ImportTextFormat::Detect, ImportTextFormat::Csv(None)] {
        let wrong = of_text(data, layout).find_map(Result::err);
        assert!(wrong.is_none_or(|error| !error.message.is_empty()));
    }
    let mut records = of_text(data, ImportTextFormat::Verbatim);
    let lines = (1..).zip(data.split(|&byte| byte == b'\n')).filter(|it| !it.1.is_empty());
    for (number, line) in lines {
        match records.next().expect("every line yields a record") {
            Ok((key, value)) => assert_eq!([&key[..], b"\t", &value[..]].concat(), line),
            Err(error) => assert!(error.message.starts_with(&format!("line {number} ")), "{error}"),
        }
    }
    assert!(records.next().is_none(), "a record out of nothing");
}

/// Arguments, one on each line: parsed, or refused with an error text.
pub fn arguments(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let arguments = std::iter::once("tandem").chain(text.split('\n')).map(Into::into);
    if let Err(message) = cli::check(arguments) {
        assert!(!message.is_empty());
    }
}
