//! Non-blocking logging to standard error. `TANDEM_LOG` is a `tracing` filter.
//!
//! ```text
//!   any thread --line--> bounded queue --> thread "logs" --> standard error
//! ```
//!
//! No thread ever waits for the log's reader, and a write error is never fatal. If the disk is
//! full, or the pipe is closed or stalled, lines are dropped and counted.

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

/// The queue's capacity. Further lines are dropped.
const LINES_MAX: usize = 4096;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The retry interval for writes to a full terminal or pipe.
const WRITE_RETRY: Duration = Duration::from_millis(10);

/// The queue, created on first use. It contains `None` if the writer thread failed to start.
static LINES: OnceLock<Option<SyncSender<LoggerMessage>>> = OnceLock::new();

/// The number of lines dropped since the last report of dropped lines.
static DROPPED: AtomicU64 = AtomicU64::new(0);

enum LoggerMessage {
    Line(Vec<u8>),
    /// Acknowledged once all earlier lines have been written or dropped.
    Flush(SyncSender<()>),
}

/// The default filter. It suppresses the storage library's messages about each file, and its
/// advice on a cache size that operators cannot set.
const DEFAULT_FILTER: &str =
    "info,fjall=warn,lsm_tree=warn,lsm_tree::tree=error,lsm_tree::tree::ingest=warn,rustls=error";

/// The environment variable with the log filter.
const VARIABLE: &str = "TANDEM_LOG";

/// The environment variable with the log format: `text` or `json`.
const FORMAT: &str = "TANDEM_LOG_FORMAT";

/// Whether lines are JSON.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Aliases for log levels that are common in other software.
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

/// Starts logging only if `TANDEM_LOG` is set. For CLI commands, which have their own output.
pub fn start_logs_if_requested() {
    if std::env::var_os(VARIABLE).is_some_and(|spec| !spec.is_empty()) {
        start_logs();
    }
}

/// Starts logging. `TANDEM_LOG` sets the filter (default `info`), and `TANDEM_LOG_FORMAT=json`
/// writes each line as a JSON object.
pub fn start_logs() {
    let format = std::env::var(FORMAT).unwrap_or_default();
    match format.trim().to_ascii_lowercase().as_str() {
        "" | "text" => {}
        "json" => IS_JSON.store(true, Ordering::Relaxed),
        _ => print_stderr(format_args!(
            "tandem: ignoring {FORMAT}={}: expected text or json; using text",
            text::in_quotes(format.as_bytes())
        )),
    }
    let spec = std::env::var_os(VARIABLE).unwrap_or_default();
    let read = spec
        .to_str()
        .ok_or("not valid UTF-8")
        .and_then(|spec| parse_filter(spec).ok_or("not a valid log filter"));
    let filter = read.unwrap_or_else(|wrong| {
        print_stderr(format_args!(
            "tandem: {VARIABLE}={} is {wrong}; using the default. The levels are error, warn, \
             info, debug and trace",
            text::in_quotes(spec.as_encoded_bytes())
        ));
        EnvFilter::new(DEFAULT_FILTER)
    });
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| NonBlockingLogger)
        // This would panic if standard error cannot be written.
        .log_internal_errors(false)
        .with_ansi(io::IsTerminal::is_terminal(&io::stderr()))
        .with_target(false);
    // If logging is already initialized, the first configuration stays in effect.
    if IS_JSON.load(Ordering::Relaxed) {
        let _ = logs.json().flatten_event(true).with_current_span(false).try_init();
    } else {
        let _ = logs.try_init();
    }
}

/// Modules of the released single crate and their current log targets, most specific first.
const RELEASED_TARGETS: &[(&str, &[&str])] = &[
    ("roles::server", &["tandem_server::data"]),
    ("roles::meta", &["tandem_server::meta"]),
    ("roles::client", &["tandem_cli::"]),
    ("roles::summary", &["tandem_server::summary"]),
    ("roles", &["tandem_server", "tandem_cli::"]),
    ("cli", &["tandem_cli::", "tandem_backup"]),
    ("client", &["tandem_client"]),
    ("config", &["tandem_config"]),
    ("net", &["tandem_net"]),
    ("redis", &["tandem_redis"]),
    ("store", &["tandem_disk"]),
    ("persist", &["tandem_os::persist"]),
    ("driver", &["tandem_server::driver"]),
    ("etcd", &["tandem_server::etcd"]),
    ("metrics", &["tandem_server::metrics"]),
    ("process", &["tandem_server::process"]),
];

/// Appends `level` to `target`, or to the current targets of a released module. A submodule selects
/// its whole parent, because submodules have moved.
fn directives(target: &str, level: &str) -> String {
    let is_within = |module: &str| {
        let rest = target.strip_prefix("tandem::").and_then(|it| it.strip_prefix(module));
        rest.is_some_and(|it| it.is_empty() || it.starts_with("::"))
    };
    let current = RELEASED_TARGETS.iter().find(|it| is_within(it.0)).map(|it| it.1);
    let directive = |target: &&str| format!("{target}{level}");
    current.unwrap_or(&[target]).iter().map(directive).collect::<Vec<_>>().join(",")
}

/// Parses a level, or directives such as `tandem_net=debug`. `None` if any directive is invalid.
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
            Some((target, name)) => Some(directives(target.trim(), &format!("={}", level(name)?))),
            None if part.trim().starts_with("tandem") => Some(directives(part.trim(), "")),
            // Treating an unknown word as a module name would silence all other modules.
            None => level(part).map(|level| level.to_string()),
        }
    });
    let parts: Option<Vec<String>> = parts.collect();
    EnvFilter::try_new(parts?.join(",")).ok()
}

/// Prints a message for the user to standard error, after the queued log lines. A message that
/// cannot be written is dropped.
pub fn print_stderr(message: impl Display) {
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
    let _ = NonBlockingLogger.write_all(line.as_bytes());
}

/// Waits up to `FLUSH_TIMEOUT` for the queued lines to be written.
pub fn finish_logs() {
    summary::flush();
    let Some(Some(lines)) = LINES.get() else { return };
    let (written, mark) = sync_channel(1);
    if lines.try_send(LoggerMessage::Flush(written)).is_ok() {
        // The process exits even if this times out.
        let _ = mark.recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Routes panic messages through the log queue.
pub fn log_panics() {
    std::panic::set_hook(Box::new(on_panic));
}

/// Prints a panic as the standard library does, but without waiting for standard error.
fn on_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    print_stderr(format_args!("\nthread '{}' {panic}", thread.name().unwrap_or("<unnamed>")));
    let trace = Backtrace::capture();
    match trace.status() {
        BacktraceStatus::Captured => print_stderr(format_args!("stack backtrace:\n{trace}")),
        _ => print_stderr("note: run with `RUST_BACKTRACE=1` to see a backtrace"),
    }
    // The process may be aborted right after this.
    finish_logs();
}

/// Enqueues complete lines without blocking.
struct NonBlockingLogger;

impl Write for NonBlockingLogger {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(lines) = LINES.get_or_init(start_writer) else { return io::stderr().write(line) };
        if lines.try_send(LoggerMessage::Line(line.to_vec())).is_err() {
            DROPPED.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn start_writer() -> Option<SyncSender<LoggerMessage>> {
    let (lines, entries) = sync_channel(LINES_MAX);
    let thread = std::thread::Builder::new().name("logs".to_owned());
    thread.spawn(|| write_all(entries)).ok().map(|_| lines)
}

/// The writer thread, which runs until the process exits.
fn write_all(entries: Receiver<LoggerMessage>) {
    for entry in entries {
        match entry {
            LoggerMessage::Line(line) => {
                report_dropped();
                if write(&line).is_err() {
                    DROPPED.fetch_add(1, Ordering::Relaxed);
                }
            }
            // The process may have stopped waiting for this.
            LoggerMessage::Flush(written) => drop(written.try_send(())),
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
    //! Goal: common level aliases are accepted, and an unknown word does not silence the logs.
    //! Method: a table of spellings and the resulting filters.

    use super::*;

    #[test]
    fn common_level_aliases_are_accepted() {
        let table = [
            ("warning", Some("warn")),
            (" WARN ", Some("warn")),
            ("Error", Some("error")),
            ("off", Some("off")),
            ("info,tandem_net=verbose", Some("tandem_net=debug,info")),
            ("info,tandem::net=debug", Some("tandem_net=debug,info")),
            ("tandem::roles::meta::shell", Some("tandem_server::meta")),
            ("tandem::client=off", Some("tandem_client=off")),
            ("tandem::roles=info", Some("tandem_server=info,tandem_cli::=info")),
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
