//! `tandem admin verify-backup`: reads a whole backup or archive, and summarizes its contents.

use std::path::PathBuf;

use serde_json::json;
use tandem_backup::Verified;
use tandem_backup::archive::{ArchiveReport, SegmentEnd, SegmentRecoveryRange};
use tandem_backup::text::format_time;
use tandem_server::{Exit, print_stderr};

use crate::command::{CliCommand, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};
use crate::parser::globals::GlobalOptions;
use crate::terminal::Terminal;

/// Verify a backup or an archive and summarize its contents.
///
/// Reads all of the data. No running cluster is needed.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup or archive directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::local(self))
    }
}

impl LocalTask for Args {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let format = globals.format;
        let (manifest, content) = match tandem_backup::verify(&self.directory, &Terminal)? {
            Verified::Backup(manifest, content) => (manifest, content),
            Verified::Archive(report) => return print_archive(&report, format),
        };
        let digest = format!("{:032x}", content.digest);
        match format {
            OutputFormat::Json => {
                let sets = manifest.sets.iter().map(|it| output::revision(it.revision()));
                let sets: Vec<String> = sets.collect();
                output::json(&json!({
                    "cluster": manifest.cluster,
                    "key_sets": manifest.key_sets,
                    "keys": content.keys,
                    "bytes": content.bytes,
                    "digest": digest,
                    "revisions": sets,
                    "omitted": manifest.omitted,
                }))?;
            }
            OutputFormat::Table => output::line(format_args!(
                "backup verified: {keys} in {key_sets}, {bytes} of keys and values, digest \
                 {digest}",
                keys = counted(content.keys, "key"),
                key_sets = counted(manifest.key_sets, "key set"),
                bytes = counted(content.bytes, "byte")
            ))?,
        }
        tandem_backup::require_complete("backup", &manifest.omitted, &Terminal)?;
        Ok(Exit::Success)
    }
}

/// Prints the restorable ranges. Fails if the archive is damaged or has no recovery point.
fn print_archive(report: &ArchiveReport, format: OutputFormat) -> Result<Exit, CommandError> {
    report.ranges.iter().try_for_each(|range| print_range(range, format))?;
    report.warnings.iter().for_each(|warning| print_stderr(format_args!("tandem: {warning}")));
    report.require_restorable()?;
    Ok(Exit::Success)
}

fn print_range(range: &SegmentRecoveryRange, format: OutputFormat) -> Result<(), CommandError> {
    let SegmentRecoveryRange { segment, cluster, times, .. } = range;
    let (from, to, changes) = (format_time(times.from), format_time(times.to), times.changes);
    let gap_from = range.gap_from.map(format_time);
    let (end, ending) = match range.end {
        SegmentEnd::Closed => ("closed", "closed"),
        SegmentEnd::Open => ("open", "open"),
        SegmentEnd::Unknown => ("unknown", "format 1"),
        SegmentEnd::Torn(_) => ("torn", "torn tail"),
        SegmentEnd::Damaged(_) => ("damaged", "damaged"),
    };
    let unordered = range.unordered.iter().map(|it| (format_time(it.start), format_time(it.end)));
    match format {
        OutputFormat::Json => output::json(&json!({
            "from": from,
            "to": to,
            "changes": changes,
            "segment": segment,
            "cluster": cluster,
            "end": end,
            "gap_from": gap_from,
            "unordered": Vec::from_iter(unordered.map(|it| json!({ "from": it.0, "to": it.1 }))),
        }))?,
        OutputFormat::Table => {
            if let Some(gap_from) = gap_from {
                output::line(format_args!("gap from {gap_from} to {from}: not restorable"))?;
            }
            output::line(format_args!(
                "any moment from {from} to {to} can be restored: {changes} (segment {segment}, \
                 cluster {cluster}, {ending})",
                changes = counted(changes, "change")
            ))?;
            for (from, to) in unordered {
                output::line(format_args!(
                    "  between {from} and {to} the order of the writes is not known: these times \
                     need --by-timestamp"
                ))?;
            }
        }
    }
    Ok(())
}
