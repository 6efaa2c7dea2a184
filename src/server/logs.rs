//! Logs on standard error: `TANDEM_LOG` filters them as `tracing` filters do.
//!
//! ```text
//!   any thread --line--> queue, bounded --> thread "logs" --> standard error
//! ```
//!
//! No thread waits for the reader of the logs, and a line that cannot be written ends nothing. If
//! the disk is full, or the pipe is closed or not read, lines are dropped and counted.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::Display;
use std::io::{self, Write};
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use serde_json::json;
use tandem_os::clock::wall_clock;
use tandem_protocol::text;
use time::format_description::well_known::Rfc3339;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use super::summary;

/// Lines that wait to be written; more are dropped.
const LINES_MAX: usize = 4096;

/// How long a process that ends waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before a write to a full terminal or pipe is retried.
const WRITE_RETRY: Duration = Duration::from_millis(10);

/// The queue of lines, made for the first one; `None` inside if its thread could not be started.
static LINES: OnceLock<Option<SyncSender<LogCommand>>> = OnceLock::new();

/// Lines that were dropped since the last line that counted them.
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum LogCommand {
    Line(Vec<u8>),
    /// Answered when everything before it was written or dropped.
    Flush(SyncSender<()>),
}

/// The default filter. It leaves out what the store's library logs about every file.
const DEFAULT_FILTER: &str = "info,fjall=warn,lsm_tree=warn";

/// The variable that changes what is shown.
const VARIABLE: &str = "TANDEM_LOG";

/// The variable that says how lines are written: `text` or `json`.
const FORMAT: &str = "TANDEM_LOG_FORMAT";

/// Whether lines are JSON.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Names that other programs use for levels.
const LEVELS: &[(&str, LevelFilter)] = &[
    ("none", LevelFilter::OFF),
    ("fatal", LevelFilter::ERROR),
    ("critical", LevelFilter::ERROR),
    ("err", LevelFilter::ERROR),
    ("warning", LevelFilter::WARN),
    ("notice", LevelFilter::INFO),
    ("information", LevelFilter::INFO),
    ("verbose", LevelFilter::DEBUG),
    ("all", LevelFilter::TRACE),
];

/// Starts logging if the environment asks for logs: for commands, which tell what they do anyway.
pub fn start_wanted_logs() {
    if std::env::var_os(VARIABLE).is_some_and(|spec| !spec.is_empty()) {
        start_logs();
    }
}

/// Starts logging; `TANDEM_LOG=debug` and the like change what is shown (default `info`), and
/// `TANDEM_LOG_FORMAT=json` makes an object of each line.
pub fn start_logs() {
    let format = std::env::var(FORMAT).unwrap_or_default();
    match format.trim().to_ascii_lowercase().as_str() {
        "" | "text" => {}
        "json" => IS_JSON.store(true, Ordering::Relaxed),
        _ => say(format_args!(
            "tandem: ignoring {FORMAT}={}: expected text or json; using text",
            text::named(format.as_bytes())
        )),
    }
    let spec = std::env::var_os(VARIABLE).unwrap_or_default();
    let read = spec
        .to_str()
        .ok_or("not valid UTF-8")
        .and_then(|spec| parse_filter(spec).ok_or("not a valid log filter"));
    let filter = read.unwrap_or_else(|wrong| {
        say(format_args!(
            "tandem: {VARIABLE}={} is {wrong}; using the default. The levels are error, warn, \
             info, debug and trace",
            text::named(spec.as_encoded_bytes())
        ));
        EnvFilter::new(DEFAULT_FILTER)
    });
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| QueueWriter)
        // This would panic if standard error cannot be written.
        .log_internal_errors(false)
        .with_ansi(io::IsTerminal::is_terminal(&io::stderr()))
        .with_target(false);
    // If logging has been started in this process already, the first start stays in force.
    if IS_JSON.load(Ordering::Relaxed) {
        let _ = logs.json().flatten_event(true).with_current_span(false).try_init();
    } else {
        let _ = logs.try_init();
    }
}

/// Reads a level, or parts such as `net=debug`; none if a part is unknown.
fn parse_filter(spec: &str) -> Option<EnvFilter> {
    let level = |name: &str| {
        let name = name.trim();
        let known = LEVELS.iter().find(|(known, _)| name.eq_ignore_ascii_case(known));
        known.map(|&(_, level)| level).or_else(|| name.parse().ok())
    };
    if spec.trim().is_empty() {
        return Some(EnvFilter::new(DEFAULT_FILTER));
    }
    let parts = spec.split(',').filter(|part| !part.trim().is_empty()).map(|part| {
        match part.rsplit_once('=') {
            Some((target, name)) => Some(format!("{}={}", target.trim(), level(name)?)),
            None if part.trim().starts_with("tandem") => Some(part.trim().to_owned()),
            // Read as the name of a module, it would silence all others.
            None => level(part).map(|level| level.to_string()),
        }
    });
    let parts: Option<Vec<String>> = parts.collect();
    EnvFilter::try_new(parts?.join(",")).ok()
}

/// Writes a line for people to standard error, after the lines of the log that are queued. A line
/// that cannot be written is lost.
pub fn say(message: impl Display) {
    summary::flush();
    let line = if IS_JSON.load(Ordering::Relaxed) {
        let timestamp = wall_clock().format(&Rfc3339).unwrap_or_default();
        format!(
            "{}\n",
            json!({ "timestamp": timestamp, "level": "ERROR", "message": message.to_string() })
        )
    } else {
        format!("{message}\n")
    };
    // If standard error cannot be written, the line is lost.
    let _ = QueueWriter.write_all(line.as_bytes());
}

/// Waits until the queued lines are written, but not for long.
pub fn finish_logs() {
    summary::flush();
    let Some(Some(lines)) = LINES.get() else { return };
    let (written, mark) = sync_channel(1);
    if lines.try_send(LogCommand::Flush(written)).is_ok() {
        // Late or not, the process ends.
        let _ = mark.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Has panics logged through the same queue as everything else.
pub fn log_panics() {
    std::panic::set_hook(Box::new(on_panic));
}

/// Prints a panic as the standard library does, but without waiting for standard error.
fn on_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    say(format_args!("\nthread '{}' {panic}", thread.name().unwrap_or("<unnamed>")));
    let trace = Backtrace::capture();
    match trace.status() {
        BacktraceStatus::Captured => say(format_args!("stack backtrace:\n{trace}")),
        _ => say("note: run with `RUST_BACKTRACE=1` to see a backtrace"),
    }
    // The process may be aborted right after this.
    finish_logs();
}

/// Takes whole lines, and never blocks.
struct QueueWriter;

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(lines) = LINES.get_or_init(start_writer) else { return io::stderr().write(line) };
        if lines.try_send(LogCommand::Line(line.to_vec())).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn start_writer() -> Option<SyncSender<LogCommand>> {
    let (lines, entries) = sync_channel(LINES_MAX);
    let thread = std::thread::Builder::new().name("logs".to_owned());
    thread.spawn(|| write_all(entries)).ok().map(|_| lines)
}

/// Writes lines as long as the process lives.
fn write_all(entries: Receiver<LogCommand>) {
    for entry in entries {
        match entry {
            LogCommand::Line(line) => {
                report_dropped();
                if write(&line).is_err() {
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
            }
            // The process may have stopped waiting for this.
            LogCommand::Flush(written) => drop(written.try_send(())),
        }
    }
}

fn report_dropped() {
    let count = DROPPED.swap(0, Ordering::Relaxed);
    if count > 0 && write(format!("{count} log lines were dropped\n").as_bytes()).is_err() {
        DROPPED.fetch_add(count, Ordering::Relaxed);
    }
}

fn write(mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match io::stderr().write(line) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => line = &line[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // The parent process can make standard error non-blocking.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::thread::sleep(WRITE_RETRY);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: a level has its usual names, and an unknown word does not silence the logs.
    //! Method: spellings, and the filter that each becomes.

    use super::*;

    #[test]
    fn levels_are_known_by_their_usual_names() {
        let table = [
            ("warning", Some("warn")),
            (" WARN ", Some("warn")),
            ("Error", Some("error")),
            ("off", Some("off")),
            ("info,tandem_net=verbose", Some("tandem_net=debug,info")),
            ("", Some(DEFAULT_FILTER)),
            ("loud", None),
            ("tandem", Some("tandem")),
            ("3", Some("info")),
            ("tandem=loud", None),
            ("7", None),
        ];
        for (spec, expected) in table {
            let expected = expected.map(|it| EnvFilter::new(it).to_string());
            assert_eq!(parse_filter(spec).map(|it| it.to_string()), expected, "{spec:?}");
        }
    }
}
