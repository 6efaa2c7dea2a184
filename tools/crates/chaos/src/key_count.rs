//! Compares the key counts that the servers maintain with a scan, at the end of a run (rule 59).

use anyhow::Result;
use tandem_client::{ScanOptions, Session, block_on};
use tandem_local::wait;
use tandem_protocol::database::is_functions_key;

use crate::nemesis::HEALTH_TIMEOUT;

/// Keys still expire after the clients have stopped, so a difference must persist to be a failure.
///
/// # Errors
/// The count differs from the scan, or the cluster cannot be read.
pub fn compare_with_scan(session: &Session) -> Result<()> {
    wait::until("a key count that equals a scan", HEALTH_TIMEOUT, || {
        match block_on(count_around_scan(session)).map_err(|error| error.to_string())? {
            [before, scanned, after] if before == scanned && scanned == after => Ok(()),
            [before, scanned, after] => {
                Err(format!("a scan found {scanned} keys, between counts of {before} and {after}"))
            }
        }
    })
}

async fn count_around_scan(session: &Session) -> tandem_client::Result<[u64; 3]> {
    let before = session.count_keys().await?;
    let options = ScanOptions { page_items_max: 4_096, ..ScanOptions::default() };
    let (mut scan, mut scanned) = (session.scan_keys("", options), 0);
    while let Some(found) = scan.next_key().await? {
        scanned += u64::from(!is_functions_key(&found.key));
    }
    Ok([before, scanned, session.count_keys().await?])
}
