//! `tandem admin archive`: continuously archives all changes for point-in-time recovery.
//!
//! `archiver` follows a watch and schedules base backups. The format is `crate::backup::archive`.

#[path = "../../../../backup/archive/archiver.rs"]
mod archiver;
#[path = "../../../../backup/archive/cuts.rs"]
mod cuts;

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use serde_json::json;
use tandem_server::process::inherited;
use tandem_server::{Exit, print_stderr};

use self::archiver::ArchiverShutdownResult;
use crate::backup::archive::directory::ArchiveDirectory;
use crate::backup::archive::timeline::ClockReadings;
use crate::backup::archive::{RetentionPolicy, retention};
use crate::backup::format_time;
use crate::command::{CliCommand, ClientTask, TaskProfile, TaskWorkload, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::values;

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
}

const EXAMPLES: &str = "\
Examples:
  tandem admin archive ./archive --keep 30d     # runs until Ctrl-C

Point-in-time recovery:
  tandem admin verify-backup ./archive          # show the restorable range
  tandem admin restore ./archive --at 15m       # as of 15 minutes ago";

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(self))
    }
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        // An archiver that waits for a CPU records late commit times.
        TaskProfile { workload: TaskWorkload::TimelyBulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let policy = RetentionPolicy { keep: self.keep, full_every: self.full_every };
        inherited::restrict_umask();
        let directory = ArchiveDirectory::lock(&self.directory)?;
        // Retention comes before the first write, because the disk may be full.
        let now = ClockReadings::read();
        retention::apply(&directory, policy.since_ms(now, now), &AtomicBool::new(false))?;
        directory.mark()?;
        for segment in directory.segments()?.iter().filter(|it| !it.is_owned()) {
            print_stderr(format_args!(
                "tandem: {} is not marked as a segment of this archive, and is never deleted",
                segment.path.display()
            ));
        }
        let ArchiverShutdownResult { complete_ms, incomplete } =
            archiver::run(context, &directory, policy)?;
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
        Err(CommandError { exit: Exit::Unavailable, message })
    }
}
