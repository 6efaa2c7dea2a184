//! Deletes the keys that `--replace` replaces.
//!
//! Each delete names the revision that the scan has found. A delayed delete of a failed restore
//! therefore cannot remove a key of the next one, and no `[[keys]]` rule lets a failover undo it.
//! The exception is a hash whose revision keeps changing because its fields expire.

use futures_util::future::join_all;
use tandem_client::engine::BatchOutcome;
use tandem_client::{ScanOptions, ScannedKey, Session};
use tandem_protocol::message::{Action, Batch, Condition, Only, Step, Update};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, Value};

use crate::BackupError;
use crate::transfer::field_ttls::is_expiring;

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
            deletes.push(found);
        }
        if deletes.is_empty() {
            return Ok(count);
        }
        count += deletes.len() as u64;
        if !dry_run {
            let sent = deletes.into_iter().map(|found| delete(session, found));
            join_all(sent).await.into_iter().collect::<Result<(), BackupError>>()?;
        }
    }
}

async fn delete(session: &Session, found: ScannedKey) -> Result<(), BackupError> {
    let ScannedKey { key, revision, kind, .. } = found;
    let delete_if = |only| {
        let update = Update { only: Only::Always, action: Action::Delete };
        session.engine().execute_batch(Batch {
            conditions: vec![Condition::new(key.clone(), only)],
            steps: vec![Step::update(key.clone(), update, Value::new())],
        })
    };
    if let BatchOutcome::ConditionFailed { .. } = delete_if(Only::Revision(revision)).await?
        && ValueKind::from(kind) == ValueKind::Hash
        && is_expiring(session, &key).await?
    {
        delete_if(Only::Present).await?;
    }
    Ok(())
}
