//! Counts keys at format 1, where servers do not answer `Command::Count`.

use tandem_protocol::database::Database;

use crate::api::error::Result;
use crate::api::handle::Session;
use crate::api::scan::ScanOptions;

/// The keys per request. Servers clamp this to their own limit.
const PAGE_KEYS: u32 = 4_096;

/// Scans the keys of `database`, or of all databases.
pub(crate) async fn count_by_scan(session: &Session, database: Option<Database>) -> Result<u64> {
    let options = ScanOptions { page_items_max: PAGE_KEYS, ..ScanOptions::default() };
    let mut scan = session.scan_keys(database.unwrap_or_default().prefix(), options);
    let mut keys = 0;
    while let Some(found) = scan.next_key().await? {
        keys += u64::from(database.is_none_or(|it| it == Database::split(&found.key).0));
    }
    Ok(keys)
}
