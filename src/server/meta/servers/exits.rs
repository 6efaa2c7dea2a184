//! Records how spawned servers exited, so that `status` can explain why a server is down.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::{Arc, Mutex};

use tandem_protocol::message::ProcessExit;
use tandem_protocol::types::ServerId;

use crate::mutex::lock;

/// The bytes read from the end of a log, and the characters reported from its last line.
const TAIL_BYTES: u64 = 4 << 10;
const LINE_CHARS_MAX: usize = 400;

/// The last exit of each disconnected server. Clones share the state.
#[derive(Clone, Default)]
pub struct LastServerExits(Arc<Mutex<BTreeMap<ServerId, ProcessExit>>>);

impl LastServerExits {
    pub fn on_end(&self, ending: ProcessExit) {
        lock(&self.0).insert(ending.server, ending);
    }

    /// The server has reconnected, so its last exit is no longer relevant.
    pub fn on_connect(&self, server: ServerId) {
        lock(&self.0).remove(&server);
    }

    pub fn report(&self) -> Vec<ProcessExit> {
        lock(&self.0).values().cloned().collect()
    }
}

/// The last non-empty line of a log, or an empty string if the log is unreadable.
pub fn last_log_line(log: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut end = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut end)?;
        Ok(end)
    };
    let end = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&end);
    let plain = |line: &str| line.chars().filter(|it| !it.is_control()).collect::<String>();
    let last = text.lines().rev().map(plain).find(|line| !line.trim().is_empty());
    last.unwrap_or_default().trim().chars().take(LINE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: the last line of any log is reported as plain text.
    //! Method: small files, a large file, and a missing file.

    use super::*;

    #[test]
    fn the_last_line_is_reported_as_plain_text() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let log = directory.path().join("log");
        assert_eq!(last_log_line(&log), "", "there is none");
        let long = format!("{}\nlast\n", "x".repeat(10_000));
        let cases = [
            ("first\nwhy it ended\n\n", "why it ended"),
            ("no end of line", "no end of line"),
            ("\u{1b}[31mred\u{1b}[0m \u{7}\r\n", "[31mred[0m"),
            ("", ""),
            (&long, "last"),
        ];
        for (text, expected) in cases {
            std::fs::write(&log, text).expect("a small file");
            assert_eq!(last_log_line(&log), expected);
        }
        std::fs::write(&log, "y".repeat(10_000)).expect("a small file");
        assert_eq!(last_log_line(&log).len(), LINE_CHARS_MAX);
    }
}
