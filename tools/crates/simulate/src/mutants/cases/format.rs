//! Cases of the format version.

use tandem_protocol::message::{ClusterAnswer, ClusterRefusal, FEATURE_CLOCK_RELAY};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{KeySet, Revision};
use tandem_protocol::wire::compat::released::Operation;
use tandem_protocol::wire::compat::{
    answer_for, check_backup_command, check_ttl_list, upgrade_operation,
};

use super::ensure;

/// The features of version 0.1.1.
const RELEASED: u64 = FEATURE_CLOCK_RELAY - 1;

/// The backup of version 0.1.1 completes if it can read a key set's changes, and then gets either
/// the TTLs or the refusal `Older`. The finalization may fall between the two requests.
pub fn backup_of_an_older_client() -> Result<(), String> {
    let (set, after) = (KeySet(0), Revision::default());
    let changes = upgrade_operation(Operation::Changes { set, after, items_max: 1, bytes_max: 1 });
    let reads_changes = |format| check_backup_command(&changes, RELEASED, || format).is_ok();
    let passes_ttls = |format| match check_ttl_list(format).map_err(ClusterAnswer::Refused) {
        Ok(()) => true,
        Err(it) => answer_for(RELEASED, it) == ClusterAnswer::Refused(ClusterRefusal::Older),
    };
    let (v1, v2) = (FormatVersion::V1, FormatVersion::V2);
    ensure(reads_changes(v1) && passes_ttls(v1), "refuses a complete backup")?;
    ensure(!reads_changes(v2), "lets a backup contain part of a transaction")?;
    ensure(!passes_ttls(v2), "lets a backup omit TTLs")
}
