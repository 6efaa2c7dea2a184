//! Aggregates per-key-set events into one log line for each kind of change.
//!
//! A failover or a restart changes hundreds of key sets in the same way. Each event is logged at
//! debug level immediately. Events with the same message, from all threads, are also collected for
//! at most `WINDOW` and then logged as one line:
//!
//! ```text
//!   INFO promoted s2.1 to primary count=6 sets=0-3,8,12
//! ```

use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::sync::Mutex;
use std::time::Duration;

use tandem_protocol::types::KeySet;
use tracing::Level;
use tracing::level_filters::LevelFilter;

use crate::mutex::lock;

/// The longest delay between an event and its summary line.
const WINDOW: Duration = Duration::from_secs(1);

/// The same for warnings and errors, which a crash must not swallow.
const URGENT_WINDOW: Duration = Duration::from_millis(20);

/// With this many distinct messages pending, the summary is logged early.
const LINES_MAX: usize = 256;

/// A line lists at most this many ranges. Its count is always exact.
const RANGES_MAX: usize = 32;

static PENDING: Mutex<PendingLogSummary> =
    Mutex::new(PendingLogSummary { lines: Vec::new(), timers: [false; 2] });

#[derive(Debug, Default)]
struct PendingLogSummary {
    /// In the order of their first events.
    lines: Vec<LogSummaryLine>,
    /// Whether a thread is waiting to log `lines`, after `WINDOW` and after `URGENT_WINDOW`.
    timers: [bool; 2],
}

#[derive(Debug)]
struct LogSummaryLine {
    level: Level,
    message: String,
    sets: BTreeSet<KeySet>,
}

impl PendingLogSummary {
    fn add(&mut self, level: Level, set: KeySet, message: String) {
        match self.lines.iter_mut().find(|line| line.message == message) {
            Some(line) => line.sets.extend([set]),
            None => self.lines.push(LogSummaryLine { level, message, sets: [set].into() }),
        }
    }
}

impl LogSummaryLine {
    fn log(&self) {
        let message = &self.message;
        let count = self.sets.len();
        let sets = ranges(&self.sets);
        match self.level {
            Level::ERROR => tracing::error!(count, %sets, "{message}"),
            Level::WARN => tracing::warn!(count, %sets, "{message}"),
            _ => tracing::info!(count, %sets, "{message}"),
        }
    }
}

/// Records that `message` applies to `set`. Only the debug line includes `details`.
pub fn record(level: Level, set: KeySet, message: String, details: Arguments<'_>) {
    if level > LevelFilter::current() {
        return;
    }
    tracing::debug!(%set, "{message}{details}");
    let mut summary = lock(&PENDING);
    summary.add(level, set, message);
    let (index, window) = if level <= Level::WARN { (1, URGENT_WINDOW) } else { (0, WINDOW) };
    if !summary.timers[index] {
        let timer = std::thread::Builder::new().name("log-summary".to_owned()).spawn(move || {
            std::thread::sleep(window);
            lock(&PENDING).timers[index] = false;
            flush();
        });
        summary.timers[index] = timer.is_ok();
    }
    if !summary.timers[index] || summary.lines.len() >= LINES_MAX {
        drop(summary);
        flush();
    }
}

/// Logs the pending lines now: before a line that must follow them, and before the process exits.
pub fn flush() {
    // The lock is released before logging, because the panic hook also calls this function.
    let lines = std::mem::take(&mut lock(&PENDING).lines);
    lines.iter().for_each(LogSummaryLine::log);
}

/// Formats key sets as `0-3,8,12`.
fn ranges(sets: &BTreeSet<KeySet>) -> String {
    let mut runs: Vec<(u16, u16)> = Vec::new();
    for set in sets {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == set.0 => *last = set.0,
            Some(_) | None => runs.push((set.0, set.0)),
        }
    }
    let format = |&(first, last): &(u16, u16)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    let mut parts: Vec<String> = runs.iter().take(RANGES_MAX).map(format).collect();
    if runs.len() > RANGES_MAX {
        parts.push("...".to_owned());
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    //! Goal: events with the same message become one line of bounded length.
    //! Method: interleaved, unordered and repeated events, and a list with too many ranges.

    use super::*;

    #[test]
    fn events_with_the_same_message_share_a_line() {
        let mut summary = PendingLogSummary::default();
        for set in [12, 1, 0, 3, 2, 8, 1, u16::MAX] {
            summary.add(Level::INFO, KeySet(set), "removed s1.1".to_owned());
            summary.add(Level::INFO, KeySet(set % 2), "promoted s2.1".to_owned());
        }
        let show = |line: &LogSummaryLine| {
            format!("{} {} {}", line.message, line.sets.len(), ranges(&line.sets))
        };
        let lines: Vec<String> = summary.lines.iter().map(show).collect();
        assert_eq!(lines, ["removed s1.1 7 0-3,8,12,65535", "promoted s2.1 2 0-1"]);
    }

    #[test]
    fn a_long_list_is_truncated() {
        let text = ranges(&(0..1024).step_by(2).map(KeySet).collect());
        assert!(text.starts_with("0,2,4,") && text.ends_with(",62,..."), "{text}");
    }
}
