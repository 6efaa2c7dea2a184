//! Finds panics and errors in the logs of a run.
//!
//! An error calls for an operator, and so fails the run: the cluster must recover from every
//! injected fault unaided. Only the reports of the nemesis's damage and full disks are expected.

use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use tandem_protocol::types::ServerId;

use crate::nemesis::disk_damage::is_damage_report;

/// The most lines that are reported per log.
const ERROR_LINES_MAX: usize = 5;

/// Lines that the nemesis adds to the log of the server that it damages after a power cut.
pub const DAMAGED_MARKER: &str = "chaos: damaged this disk after a power cut";
pub const REPAIRED_MARKER: &str = "chaos: a complete scrub has left no damage";

/// Parts of the errors that such a server may log before its repair.
const POWER_CUT_DAMAGE_REPORTS: [&str; 2] = [
    // The other member registered late, and repairs the keys as a former member (rule 76).
    "no other replica has the damaged keys",
    // Damage to the end of the log looked like a torn write (rule 75) until a primary connected.
    "this disk is missing acknowledged writes",
];

/// Appends `marker` to the log of `server` in `directory`.
///
/// # Errors
/// The log cannot be written.
pub fn mark(directory: &Path, server: ServerId, marker: &str) -> Result<()> {
    let path = directory.join(format!("server-{}.log", server.0));
    let log = File::options().append(true).open(&path);
    // One write, because the server may be running. A power cut may have left a partial line.
    let written = log.and_then(|mut it| it.write_all(format!("\n{marker}\n").as_bytes()));
    written.with_context(|| format!("writing {}", path.display()))
}

/// The injected faults that a server has to report as errors.
#[derive(Clone, Copy, Default)]
pub struct ExpectedErrors {
    pub has_damage: bool,
    pub has_full_disk: bool,
}

/// The panics and unexpected errors in the logs in `directory`, each with its file name.
///
/// # Errors
/// A log cannot be read.
pub fn find(directory: &Path, expected: ExpectedErrors) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let show = || format!("reading {}", directory.display());
    for entry in std::fs::read_dir(directory).with_context(show)? {
        let path = entry.with_context(show)?.path();
        let text = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = String::from_utf8_lossy(&text);
        let mut awaits_repair = false;
        let bad = text.lines().filter(|&line| {
            awaits_repair = line == DAMAGED_MARKER || awaits_repair && line != REPAIRED_MARKER;
            let is_expected = expected.has_damage && is_damage_report(line)
                || expected.has_full_disk && line.contains("server is full")
                || awaits_repair && POWER_CUT_DAMAGE_REPORTS.iter().any(|it| line.contains(it));
            line.contains("panicked") || line.contains(" ERROR ") && !is_expected
        });
        found.extend(bad.take(ERROR_LINES_MAX).map(|line| format!("{name}: {line}")));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    //! Goal: a panic or an error in any log is detected, unless injected damage explains it.
    //! Method: a clean log, a log with both, and one error before, between and after the markers.

    use super::*;

    #[test]
    fn panics_and_unexplained_errors_in_logs_are_found() {
        let name = format!("tandem-chaos-{}-panics", std::process::id());
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory).expect("a temporary directory");
        std::fs::write(directory.join("meta.log"), "all is well\n").expect("a writable directory");
        assert_eq!(
            find(&directory, ExpectedErrors::default()).expect("logs"),
            Vec::<String>::new()
        );
        let bad = "fine\nthread 'worker-0' panicked at src/a.rs:1:1:\n0 ERROR a log is damaged\n";
        std::fs::write(directory.join("server-1.log"), bad).expect("a writable directory");
        let panicked = "server-1.log: thread 'worker-0' panicked at src/a.rs:1:1:";
        let damaged = "server-1.log: 0 ERROR a log is damaged";
        assert_eq!(find(&directory, ExpectedErrors::default()).expect("logs"), [panicked, damaged]);

        let error = |time: u8| format!("{time} ERROR this disk is missing acknowledged writes");
        for line in [&error(1), DAMAGED_MARKER, &error(2), REPAIRED_MARKER, &error(3)] {
            mark(&directory, ServerId(1), line).expect("a writable log");
        }
        let found = find(&directory, ExpectedErrors { has_damage: true, has_full_disk: false })
            .expect("logs");
        std::fs::remove_dir_all(&directory).expect("a writable directory");
        let [before, after] = [1, 3].map(|time| format!("server-1.log: {}", error(time)));
        assert_eq!(found, [panicked, &before, &after]);
    }
}
