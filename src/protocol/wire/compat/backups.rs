//! Stops the backups of older clients, which would be incomplete (rule 35).
//!
//! Version 0.1.1 reads each key set with `Scan` and `Changes`. It would omit TTLs and leases, and
//! could back up part of a transaction. Every such backup sends `Changes`, and nothing else does,
//! except the snapshots that backups are built on. Version 0.1.2 would ignore the parts of intents,
//! and back up half of a large transaction.

use crate::message::{Command, FEATURE_FORMAT_2, FEATURE_FORMAT_3, Refusal};
use crate::mutants::{Mutant, planted};

/// Checks a command from a client with these features.
///
/// # Errors
/// The command is part of a backup that would be incomplete.
#[inline]
pub fn check_backup_command(command: &Command, features: u64) -> Result<(), Refusal> {
    let needed = match command {
        Command::Changes { .. } if !planted(Mutant::OldScanSkips) => FEATURE_FORMAT_2,
        Command::ScanRows { .. } | Command::WatchRows { .. } => FEATURE_FORMAT_3,
        _ => return Ok(()),
    };
    if features & needed == 0 { Err(Refusal::Unsupported) } else { Ok(()) }
}
