//! The lines of a history, which come from files.

use tandem_history::line::{self, Line};

/// Reads a line of a history; a valid line is written and read again with the same result.
pub fn history(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    match line::read(text) {
        Ok(Line::Complete(operation)) => {
            let again = line::read(&line::write_complete(&operation));
            assert_eq!(again, Ok(Line::Complete(operation)));
        }
        Ok(Line::Begin { .. } | Line::End { .. }) => {}
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}
