//! Prints the outcomes of a restore.

use serde_json::{Value, json};
use tandem_backup::restore::{
    IncompleteRestore, KeyAndByteCount, Restore, RestoreOptions, RestoreSummary, SkipReason,
};
use tandem_protocol::keyspace::unqualify;
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::print_stderr;

use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};

/// The maximum number of skipped keys that the text output lists.
const LISTED_MAX: usize = 20;

/// Prints the result of a complete restore.
pub(super) fn print(
    mut summary: RestoreSummary,
    format: OutputFormat,
    restore: &RestoreOptions,
    source: &Restore<'_>,
    revisions_raised: Option<bool>,
) -> Result<(), CommandError> {
    let (at, selected_by) = (source.at(), source.selected_by());
    summary.skipped_keys.sort();
    let restored = summary.written().plus(summary.unchanged);
    let writes = if restore.dry_run { 0 } else { summary.written().keys };
    let counts = [
        ("created", summary.created),
        ("overwritten", summary.overwritten),
        ("unchanged", summary.unchanged),
        ("skipped", summary.skipped),
    ];
    if format == OutputFormat::Json {
        let mut result = count_json(restored);
        result["writes"] = writes.into();
        result["dry_run"] = restore.dry_run.into();
        counts.iter().for_each(|(name, count)| result[*name] = count_json(*count));
        result["skipped_keys"] = summary.skipped_keys.iter().map(skipped_json).collect();
        if restore.replaces {
            result["deleted_keys"] = summary.deleted.into();
        }
        if let Some(raised) = revisions_raised {
            result["revisions_above_backup"] = raised.into();
        }
        if let Some((at, selected_by)) = at.zip(selected_by) {
            result["at"] = at.into();
            result["selected_by"] = selected_by.into();
        }
        return Ok(output::json(&result)?);
    }
    let keys = counted(restored.keys, "key");
    let at = match at.zip(selected_by) {
        Some((at, selected_by)) if at == selected_by => format!(" as of {at}"),
        Some((at, selected_by)) => format!(" as of {at} (--at {selected_by})"),
        None => String::new(),
    };
    if restore.dry_run {
        output::line(format_args!("dry run: {keys} would be restored{at}"))?;
    } else {
        output::line(format_args!("{keys} restored{at} in {}", counted(writes, "write")))?;
    }
    if restore.replaces {
        output::line(format_args!("  deleted first: {}", counted(summary.deleted, "key")))?;
    }
    if restore.dry_run || restored.keys > summary.created.keys || summary.skipped.keys > 0 {
        for (name, KeyAndByteCount { keys, bytes }) in counts {
            let keys = counted(keys, "key");
            output::line(format_args!("  {name}: {keys}, {}", counted(bytes, "byte")))?;
        }
    }
    list_skipped(&summary.skipped_keys, !restore.key_sets.is_empty());
    Ok(())
}

fn list_skipped(skipped: &[(Key, SkipReason)], selects_key_sets: bool) {
    for (key, reason) in skipped.iter().take(LISTED_MAX) {
        let reason = match reason {
            SkipReason::HasTtl => "it has a TTL and may be a held lock or lease (see --over-ttl)",
            SkipReason::Exists if selects_key_sets => {
                "it exists; if it is older than the backup or incomplete, restore with --over"
            }
            SkipReason::Exists => "it exists; if its value is damaged, delete it and restore again",
            SkipReason::Modified => "another client wrote it during the restore",
            SkipReason::Locked => "it is a held lock",
            SkipReason::NameTaken => "it is the name of a lease, and is already in use",
            SkipReason::LeaseRevoked => "its lease was revoked during the restore",
        };
        print_stderr(format_args!("tandem: skipped {}: {reason}", text::escaped(&unqualify(key))));
    }
    if let more @ 1.. = skipped.len().saturating_sub(LISTED_MAX) {
        let more = counted(more, "more key");
        print_stderr(format_args!("tandem: skipped {more}; -o json lists all skipped keys"));
    }
}

/// Extends the failure of a restore with the progress so far and the remedy.
pub(super) fn incomplete(
    IncompleteRestore { cause, written, unknown }: IncompleteRestore,
    restore: &Restore<'_>,
    options: &RestoreOptions,
) -> CommandError {
    let CommandError { exit, message: cause } = cause.into();
    if options.dry_run {
        return CommandError { exit, message: format!("{cause}; the dry run wrote nothing") };
    }
    let KeyAndByteCount { keys, bytes } = written;
    let total = restore.keys;
    let unknown = match unknown {
        0 => String::new(),
        count => format!(", and {count} more may have been written"),
    };
    // A relative time, or "latest", would select a different point in time in the next run.
    let instead = |at| format!(", and with --at {at} instead of any other time");
    let at = restore.selected_by().map(instead).unwrap_or_default();
    let over = match options {
        _ if options.keeps_existing() || options.replaces => "",
        RestoreOptions { over_ttl: true, .. } => " with --over-ttl",
        RestoreOptions { .. } => " with --over",
    };
    let message = format!(
        "{cause}\ntandem: the restore is incomplete: {keys} of {total} keys ({bytes} bytes) \
         were written{unknown}; to finish it, run the command again{over}{at}"
    );
    CommandError { exit, message }
}

fn count_json(KeyAndByteCount { keys, bytes }: KeyAndByteCount) -> Value {
    json!({ "keys": keys, "bytes": bytes })
}

fn skipped_json((key, reason): &(Key, SkipReason)) -> Value {
    let mut object = output::bytes_field("key", key);
    let reason = match reason {
        SkipReason::HasTtl => "has_ttl",
        SkipReason::Exists => "exists",
        SkipReason::Modified => "modified",
        SkipReason::Locked => "locked",
        SkipReason::NameTaken => "name_taken",
        SkipReason::LeaseRevoked => "lease_revoked",
    };
    object.insert("reason".to_owned(), reason.into());
    object.into()
}
