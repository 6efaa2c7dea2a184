//! Stops the backups of older clients at format 2 (rule 35).
//!
//! Such a backup reads each key set with `Scan` and `Changes`, and its TTLs with
//! `ClusterRequest::Lifetimes`. At format 2 it would omit TTLs and leases, and could contain part
//! of a transaction. Every backup sends `Changes`, and nothing else does, except the snapshots that
//! backups are built on.

use crate::message::{ClusterRefusal, Command, FEATURE_FORMAT_2, FEATURE_FORMAT_3, Refusal};
use crate::mutants::{Mutant, planted};
use crate::row::FormatVersion;

/// Checks a command from a client with these features.
///
/// # Errors
/// The command is part of a backup that would be incomplete.
#[inline]
pub fn check_backup_command(
    command: &Command,
    features: u64,
    format: impl FnOnce() -> FormatVersion,
) -> Result<(), Refusal> {
    let is_old_backup =
        matches!(command, Command::Changes { .. }) && features & FEATURE_FORMAT_2 == 0;
    // Version 0.1.2 would ignore the parts of intents, and back up half of a large transaction.
    let ignores_parts = features & FEATURE_FORMAT_3 == 0
        && matches!(command, Command::ScanRows { .. } | Command::WatchRows { .. });
    let is_incomplete = match (is_old_backup, ignores_parts) {
        (true, _) => !is_format_1_backup_complete(format()),
        (_, true) => format() >= FormatVersion::V3,
        _ => false,
    };
    if is_incomplete { Err(Refusal::Unsupported) } else { Ok(()) }
}

/// Checks a `ClusterRequest::Lifetimes`. A current client sends it only if its backup started
/// before the finalization.
///
/// # Errors
/// The list would be incomplete.
pub fn check_ttl_list(format: FormatVersion) -> Result<(), ClusterRefusal> {
    if is_format_1_backup_complete(format) { Ok(()) } else { Err(ClusterRefusal::FormatFinalized) }
}

fn is_format_1_backup_complete(format: FormatVersion) -> bool {
    format == FormatVersion::V1 || planted(Mutant::OldScanSkips)
}
