//! Cases of the format version.

use tandem_protocol::message::FEATURE_COMMANDS;
use tandem_protocol::types::{KeySet, Revision};
use tandem_protocol::wire::compat::released::Operation;
use tandem_protocol::wire::compat::{check_backup_command, upgrade_operation};

use super::ensure;

/// The backup of version 0.1.1 reads a key set's changes, which may be part of a transaction.
pub fn backup_of_an_older_client() -> Result<(), String> {
    let (set, after) = (KeySet(0), Revision::default());
    let changes = upgrade_operation(Operation::Changes { set, after, items_max: 1, bytes_max: 1 });
    let is_refused = check_backup_command(&changes, FEATURE_COMMANDS - 1).is_err();
    ensure(is_refused, "lets a backup contain part of a transaction")
}
