//! Counts the outcomes of a restore, and prints them.

use serde_json::{Value, json};
use tandem_protocol::text;
use tandem_protocol::types::Key;
use tandem_server::print_stderr;

use super::RestoreTask;
use super::key::{RestoreOutcome, SkipReason};
use crate::failure::CommandError;
use crate::output::{self, OutputFormat, counted};

/// The maximum number of skipped keys that the text output lists.
const LISTED_MAX: usize = 20;

/// A number of keys, and the length of these keys and their values in the backup.
#[derive(Clone, Copy, Default)]
struct KeyAndByteCount {
    keys: u64,
    bytes: u64,
}

impl KeyAndByteCount {
    fn plus(self, other: KeyAndByteCount) -> KeyAndByteCount {
        KeyAndByteCount { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }

    fn json(self) -> Value {
        json!({ "keys": self.keys, "bytes": self.bytes })
    }
}

#[derive(Default)]
pub(super) struct RestoreSummary {
    created: KeyAndByteCount,
    overwritten: KeyAndByteCount,
    unchanged: KeyAndByteCount,
    skipped: KeyAndByteCount,
    skipped_keys: Vec<(Key, SkipReason)>,
    /// Keys whose write has an unknown outcome.
    pub(super) unknown: u64,
}

impl RestoreSummary {
    pub(super) fn count(&mut self, key: &Key, bytes: usize, outcome: RestoreOutcome) {
        let count = match outcome {
            RestoreOutcome::Created => &mut self.created,
            RestoreOutcome::Overwritten => &mut self.overwritten,
            RestoreOutcome::Unchanged => &mut self.unchanged,
            RestoreOutcome::Skipped(reason) => {
                self.skipped_keys.push((key.clone(), reason));
                &mut self.skipped
            }
        };
        *count = count.plus(KeyAndByteCount { keys: 1, bytes: bytes as u64 });
    }

    pub(super) fn merge(&mut self, other: RestoreSummary) {
        self.created = self.created.plus(other.created);
        self.overwritten = self.overwritten.plus(other.overwritten);
        self.unchanged = self.unchanged.plus(other.unchanged);
        self.skipped = self.skipped.plus(other.skipped);
        self.skipped_keys.extend(other.skipped_keys);
        self.unknown += other.unknown;
    }

    fn written(&self) -> KeyAndByteCount {
        self.created.plus(self.overwritten)
    }

    /// Prints the result of a complete restore. `at` is the point in time in an archive.
    pub(super) fn print(
        mut self,
        format: OutputFormat,
        restore: &RestoreTask,
        at: Option<String>,
        revisions_raised: Option<bool>,
    ) -> Result<(), CommandError> {
        self.skipped_keys.sort();
        let restored = self.written().plus(self.unchanged);
        let writes = if restore.dry_run { 0 } else { self.written().keys };
        let counts = [
            ("created", self.created),
            ("overwritten", self.overwritten),
            ("unchanged", self.unchanged),
            ("skipped", self.skipped),
        ];
        if format == OutputFormat::Json {
            let mut result = restored.json();
            result["writes"] = writes.into();
            result["dry_run"] = restore.dry_run.into();
            counts.iter().for_each(|(name, count)| result[*name] = count.json());
            result["skipped_keys"] = self.skipped_keys.iter().map(skipped_json).collect();
            if let Some(raised) = revisions_raised {
                result["revisions_above_backup"] = raised.into();
            }
            if let Some(at) = at {
                result["at"] = at.into();
            }
            return Ok(output::json(&result)?);
        }
        let (keys, at) = (restored.keys, at.map(|at| format!(" as of {at}")).unwrap_or_default());
        if restore.dry_run {
            output::line(format_args!(
                "dry run: {keys} would be restored{at}",
                keys = counted(keys, "key")
            ))?;
        } else {
            output::line(format_args!(
                "{keys} restored{at} in {writes}",
                keys = counted(keys, "key"),
                writes = counted(writes, "write")
            ))?;
        }
        if restore.dry_run || keys > self.created.keys || self.skipped.keys > 0 {
            for (name, KeyAndByteCount { keys, bytes }) in counts {
                output::line(format_args!(
                    "  {name}: {keys}, {bytes}",
                    keys = counted(keys, "key"),
                    bytes = counted(bytes, "byte")
                ))?;
            }
        }
        self.list_skipped();
        Ok(())
    }

    fn list_skipped(&self) {
        for (key, reason) in self.skipped_keys.iter().take(LISTED_MAX) {
            let reason = match reason {
                SkipReason::HasTtl => {
                    "it has a TTL and may be a held lock or lease (see --over-ttl)"
                }
                SkipReason::Modified => "another client wrote it during the restore",
                SkipReason::Locked => "it is a held lock",
                SkipReason::NameTaken => "it is the name of a lease, and is already in use",
                SkipReason::LeaseRevoked => "its lease was revoked during the restore",
                SkipReason::Reserved => "its prefix is reserved in this version",
            };
            print_stderr(format_args!("tandem: skipped {}: {reason}", text::escaped(key)));
        }
        if let more @ 1.. = self.skipped_keys.len().saturating_sub(LISTED_MAX) {
            print_stderr(format_args!(
                "tandem: skipped {more_keys}; -o json lists all skipped keys",
                more_keys = counted(more, "more key")
            ));
        }
    }

    /// Extends the failure of a restore of `total` keys with the progress so far and the remedy.
    pub(super) fn incomplete(
        &self,
        failure: CommandError,
        total: u64,
        restore: &RestoreTask,
        at: Option<String>,
    ) -> CommandError {
        let CommandError { exit, message: cause } = failure;
        if restore.dry_run {
            return CommandError { exit, message: format!("{cause}; the dry run wrote nothing") };
        }
        let KeyAndByteCount { keys, bytes } = self.written();
        let unknown = match self.unknown {
            0 => String::new(),
            count => format!(", and {count} more may have been written"),
        };
        // A relative time, or "latest", would select a different point in time in the next run.
        let at = at.map(|at| format!(", and with --at {at} instead of any other time"));
        let (at, over) = (at.unwrap_or_default(), if restore.over_ttl { "-ttl" } else { "" });
        let message = format!(
            "{cause}\ntandem: the restore is incomplete: {keys} of {total} keys ({bytes} bytes) \
             were written{unknown}; to finish it, run the command again with --over{over}{at}"
        );
        CommandError { exit, message }
    }
}

fn skipped_json((key, reason): &(Key, SkipReason)) -> Value {
    let mut object = output::bytes_field("key", key);
    let reason = match reason {
        SkipReason::HasTtl => "has_ttl",
        SkipReason::Modified => "modified",
        SkipReason::Locked => "locked",
        SkipReason::NameTaken => "name_taken",
        SkipReason::LeaseRevoked => "lease_revoked",
        SkipReason::Reserved => "reserved",
    };
    object.insert("reason".to_owned(), reason.into());
    object.into()
}
