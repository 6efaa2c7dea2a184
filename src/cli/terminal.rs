//! Shows the warnings and progress bars of backups, restores, imports and exports.

use std::io::{self, IsTerminal};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle, WeakProgressBar};
use tandem_backup::{
    BackupError, BackupErrorKind, Frontend, Progress, ProgressSink, SignalCheck, Stage,
};
use tandem_server::process::inherited::{CaughtSignal, SignalCatchGuard};
use tandem_server::{finish_logs, print_stderr};

/// The interval at which the bar of an import is redrawn, also while its input stalls.
const TICK: Duration = Duration::from_millis(200);

/// The bar that was started last.
static LATEST_BAR: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

pub struct Terminal;

impl Frontend for Terminal {
    fn warn(&self, message: &str) {
        let print = || print_stderr(format_args!("tandem: {message}"));
        let latest = LATEST_BAR.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let visible = latest.and_then(|bar| bar.upgrade()).filter(|bar| !bar.is_hidden());
        let Some(bar) = visible else { return print() };
        // Another thread writes the line, which must be complete before the bar is redrawn.
        bar.suspend(|| {
            print();
            finish_logs();
        });
    }

    fn start(&self, stage: Stage, total: Option<u64>) -> Progress {
        // An export to the terminal shows its own progress.
        let is_hidden = stage == Stage::Export && io::stdout().is_terminal();
        let bar = if is_hidden { ProgressBar::hidden() } else { ProgressBar::no_length() };
        total.into_iter().for_each(|total| bar.set_length(total));
        if let Ok(style) = ProgressStyle::with_template(template(stage, total.is_some())) {
            bar.set_style(style);
        }
        if matches!(stage, Stage::CheckRdb | Stage::Import | Stage::ImportDirectory) {
            bar.enable_steady_tick(TICK);
        }
        *LATEST_BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.downgrade());
        Arc::new(TerminalBar(bar))
    }

    fn catch_signals(&self) -> Result<SignalCheck, BackupError> {
        let guard = SignalCatchGuard::catch().map_err(signal_error)?;
        Ok(Box::new(move || {
            let Some(CaughtSignal { name, exit_code }) = guard.caught() else { return Ok(()) };
            let kind = BackupErrorKind::Interrupted { exit_code };
            Err(BackupError { kind, message: format!("interrupted by {name}") })
        }))
    }
}

pub fn signal_error(error: io::Error) -> BackupError {
    BackupError::local(format!("cannot handle signals: {error}"))
}

fn template(stage: Stage, has_total: bool) -> &'static str {
    match stage {
        Stage::Backup => "{bar:40} {pos}/{len} key sets, {msg}, {eta} left",
        Stage::Verify => "{bar:40} {bytes}/{total_bytes} read, {bytes_per_sec}, {eta} left",
        Stage::Archive => "{spinner} {msg}",
        Stage::Restore => "{bar:40} {bytes}/{total_bytes} done, {bytes_per_sec}, {eta} left",
        Stage::CopyRedis => "{spinner} {bytes} received, {elapsed}",
        Stage::CheckRdb => "{bar:30} {bytes}/{total_bytes} checked",
        Stage::Import if has_total => {
            "{bar:30} {bytes}/{total_bytes}, {msg} keys stored, {eta} left"
        }
        Stage::Import => "{spinner} {msg} keys stored, {bytes}, {elapsed}",
        Stage::ImportDirectory => "{spinner} {msg} keys stored, {elapsed}",
        Stage::Export | Stage::Compare => "{spinner} {pos} keys, {per_sec}, {elapsed}",
    }
}

/// The bar is erased when it is dropped.
struct TerminalBar(ProgressBar);

impl ProgressSink for TerminalBar {
    fn advance(&self, amount: u64) {
        self.0.inc(amount);
    }

    fn set_status(&self, status: String) {
        self.0.set_message(status);
        self.0.tick();
    }

    fn reset(&self) {
        self.0.reset();
    }
}
