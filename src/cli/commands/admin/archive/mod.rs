//! `tandem admin archive`: continuously archives all changes for point-in-time recovery.

mod metrics;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tandem_backup::archive::{self, ArchiverShutdownResult, RetentionPolicy};
use tandem_backup::text::format_time;
use tandem_server::process::inherited;
use tandem_server::{Exit, print_stderr};

use self::metrics::ArchiverMetrics;
use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::values;
use crate::{signals, terminal};

/// Archive all changes continuously for point-in-time recovery.
///
/// Takes a full backup, then records every change until Ctrl-C. Run this command as a service;
/// after a restart, it resumes where it stopped.
///
/// If archiving is interrupted for more than ten minutes, or misses more changes than
/// `watch_history` retains, a new full backup is taken. Points in time within the gap cannot be
/// restored.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Archive directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Retention period: how far back a restore can go.
    #[arg(long, value_name = "TIME", default_value = "7d")]
    #[arg(value_parser = values::duration)]
    keep: Duration,
    /// Interval between full backups. A restore replays the changes since the preceding full
    /// backup.
    #[arg(long, value_name = "TIME", default_value = "1d")]
    #[arg(value_parser = values::duration)]
    full_every: Duration,
    /// Size limit, such as 50GiB. The oldest history is deleted to meet it, even within the
    /// retention period [default: the space on the disk]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_size: Option<u64>,
    /// Serve /metrics, /livez and /readyz over HTTP, such as on 0.0.0.0:9699 [default: off]
    #[arg(long, value_name = "IP:PORT", overrides_with = "metrics")]
    metrics: Option<SocketAddr>,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin archive ./archive --keep 30d     # runs until Ctrl-C

Point-in-time recovery:
  tandem admin verify-backup ./archive          # show the restorable range
  tandem admin restore ./archive --at 15m       # as of 15 minutes ago";

/// A unit is required, because a limit of 50 bytes instead of 50 GiB would delete all history.
fn size(text: &str) -> Result<u64, &'static str> {
    let bytes = tandem_config::bytes_of(text).filter(|&bytes| bytes > 0);
    bytes.ok_or("expected a size such as 500MiB, 50GiB or 1TiB")
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        // An archiver that waits for a CPU records late commit times.
        TaskProfile { workload: TaskWorkload::TimelyBulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let policy = RetentionPolicy {
            keep: self.keep,
            full_every: self.full_every,
            bytes_max: self.max_size,
        };
        let status = Arc::default();
        let serve_metrics = |address| {
            let cluster = context.credentials.identity.cluster.clone();
            let source = ArchiverMetrics { cluster, status: Arc::clone(&status) };
            // A port that is in use must not stop the backups.
            let warn = |error: &_| {
                print_stderr(format_args!(
                    "tandem: warning: cannot serve metrics on {address}: {error}"
                ));
            };
            tandem_server::metrics::listen(address, None, source).inspect_err(warn).ok()
        };
        let _metrics = self.metrics.and_then(serve_metrics);
        inherited::restrict_umask();
        let listen = || signals::interruption().map_err(terminal::signal_error);
        let ArchiverShutdownResult { complete_ms, incomplete } =
            archive::run(&context.for_backup(), &self.directory, policy, &status, listen)?;
        let complete = complete_ms.map(format_time);
        match (context.format, &complete) {
            (OutputFormat::Json, _) => output::json(&json!({ "complete": complete }))?,
            (OutputFormat::Table, Some(at)) => output::line(format_args!("complete up to {at}"))?,
            (OutputFormat::Table, None) => {}
        }
        let Some(cause) = incomplete else { return Ok(Exit::Success) };
        let rest = complete.map_or_else(
            || "nothing was archived".to_owned(),
            |at| format!("the last recovery point is {at}"),
        );
        let message = format!("the archive is missing the latest changes because {cause}; {rest}");
        Err(CommandError::unavailable(message))
    }
}
