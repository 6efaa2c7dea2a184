//! Deletes the keys that `--replace` replaces.
//!
//! Each delete names the revision that the scan has found. A delayed delete of a failed restore
//! therefore cannot remove a key of the next one, and no `[[keys]]` rule lets a failover undo it.
//! The revision of a hash also changes when a field expires, which looks like a write. So a hash is
//! deleted even if it has changed: by its current revision, or without one while further fields are
//! expiring.

use futures_util::future::join_all;
use tandem_client::engine::BatchOutcome;
use tandem_client::{ScanOptions, ScannedKey, Session};
use tandem_protocol::message::{Action, Batch, Command, Condition, Only, Reply, Step, Update};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, Value};

use crate::BackupError;
use crate::positions::unexpected_reply;
use crate::transfer::field_ttls::is_expiring;

const DELETES_MAX: usize = 256;

/// The last field of a hash may expire just before the second attempt.
const ATTEMPTS_MAX: usize = 4;

#[derive(Clone, Copy, Default)]
pub struct DeletionCounts {
    /// Includes the keys that have expired since the scan.
    pub deleted: u64,
    /// The keys that stay, because they were written meanwhile.
    pub kept: u64,
}

/// A dry run only counts the keys.
pub async fn delete_keys(
    session: &Session,
    prefix: &Key,
    dry_run: bool,
) -> Result<DeletionCounts, BackupError> {
    let mut counts = DeletionCounts::default();
    let mut scan = session.scan_keys(prefix.clone(), ScanOptions::default());
    loop {
        let mut deletes = Vec::new();
        while deletes.len() < DELETES_MAX
            && let Some(found) = scan.next_key().await?
        {
            deletes.push(found);
        }
        if deletes.is_empty() {
            return Ok(counts);
        }
        if dry_run {
            counts.deleted += deletes.len() as u64;
            continue;
        }
        for is_gone in join_all(deletes.into_iter().map(|found| delete(session, found))).await {
            let count = if is_gone? { &mut counts.deleted } else { &mut counts.kept };
            *count += 1;
        }
    }
}

/// Returns whether the key is gone.
async fn delete(session: &Session, found: ScannedKey) -> Result<bool, BackupError> {
    let ScannedKey { key, revision, kind, .. } = found;
    let was_hash = ValueKind::from(kind) == ValueKind::Hash;
    let mut only = Only::Revision(revision);
    for _ in 0..ATTEMPTS_MAX {
        let update = Update { only: Only::Always, action: Action::Delete };
        let batch = Batch {
            conditions: vec![Condition::new(key.clone(), only)],
            steps: vec![Step::update(key.clone(), update, Value::new())],
        };
        if let BatchOutcome::Committed { .. } = session.engine().execute_batch(batch).await? {
            return Ok(true);
        }
        only = match session.engine().execute(Command::Stat { key: key.clone() }).await? {
            Reply::Absent { .. } => return Ok(true),
            Reply::Stat { revision, kind: ValueKind::Hash, .. } if was_hash => {
                if is_expiring(session, &key).await? {
                    Only::Present
                } else {
                    Only::Revision(revision)
                }
            }
            Reply::Stat { .. } => return Ok(false),
            _ => return Err(unexpected_reply().into()),
        };
    }
    Ok(false)
}
