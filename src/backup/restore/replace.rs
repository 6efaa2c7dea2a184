//! Deletes the keys that `--replace` replaces.
//!
//! Each delete names the revision that the scan has found. A delayed delete of a failed restore
//! therefore cannot remove a key of the next one, and no `[[keys]]` rule lets a failover undo it.

use futures_util::future::join_all;
use tandem_client::{ScanOptions, ScannedKey, Session};
use tandem_protocol::message::{Action, Batch, Condition, Only, Step, Update};
use tandem_protocol::types::{Key, Value};

use crate::BackupError;

const DELETES_MAX: usize = 256;

/// Returns the number of keys that it has found, and a dry run only counts them. A key that is
/// written meanwhile stays.
pub async fn delete_keys(
    session: &Session,
    prefix: &Key,
    dry_run: bool,
) -> Result<u64, BackupError> {
    let mut count = 0;
    let mut scan = session.scan_keys(prefix.clone(), ScanOptions::default());
    loop {
        let mut deletes = Vec::new();
        while deletes.len() < DELETES_MAX
            && let Some(found) = scan.next_key().await?
        {
            deletes.push(delete(found));
        }
        if deletes.is_empty() {
            return Ok(count);
        }
        count += deletes.len() as u64;
        if !dry_run {
            let sent = deletes.into_iter().map(|batch| session.engine().execute_batch(batch));
            join_all(sent).await.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        }
    }
}

fn delete(ScannedKey { key, revision, .. }: ScannedKey) -> Batch {
    let update = Update { only: Only::Always, action: Action::Delete };
    Batch {
        conditions: vec![Condition::new(key.clone(), Only::Revision(revision))],
        steps: vec![Step::update(key, update, Value::new())],
    }
}
