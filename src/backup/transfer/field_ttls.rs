//! Hashes whose fields have TTLs (rule 86).
//!
//! In a cluster, their deadlines are times of its TTL clock. A collection that is read from a file,
//! or printed, has times of this machine's clock, which may be wrong.

use tandem_client::Session;
use tandem_client::engine::BatchOutcome;
use tandem_protocol::message::{Batch, Step, StepAction, StepResult};
use tandem_protocol::row::next_field_deadline;
use tandem_protocol::types::{Expiry, Key};

use super::local::{CollectionView, LocalCollection};
use crate::{BackupError, KeyFailure, now_ms};

/// A smaller difference between the clocks is ignored, so that absolute deadlines stay exact.
const CLOCK_TOLERANCE_MS: u64 = 1_000;

/// The clock to which deadlines are converted.
#[derive(Clone, Copy)]
pub enum TargetClock {
    Cluster,
    Local,
}

/// A copy of `collection` with converted deadlines, unless it needs no conversion.
pub async fn convert(
    session: &Session,
    key: &Key,
    collection: &CollectionView<'_>,
    target: TargetClock,
) -> Result<Option<LocalCollection>, BackupError> {
    if collection.earliest_field_deadline().is_none() {
        return Ok(None);
    }
    let sent_ms = now_ms();
    let cluster_ms = session.engine().ttl_clock_ms(key).await?;
    let (earliest, received_ms) = (sent_ms.saturating_sub(CLOCK_TOLERANCE_MS), now_ms());
    if (earliest..=received_ms + CLOCK_TOLERANCE_MS).contains(&cluster_ms) {
        return Ok(None);
    }
    let ahead_ms = cluster_ms.wrapping_sub(received_ms).cast_signed();
    let delay_ms = match target {
        TargetClock::Cluster => ahead_ms,
        TargetClock::Local => ahead_ms.saturating_neg(),
    };
    collection.with_delayed_fields(delay_ms).map_err(|error| error.of_key(key))
}

/// The delay after which fields that were saved at `saved_at` have their remaining TTLs now.
pub fn age_ms(saved_at: Expiry) -> i64 {
    now_ms().wrapping_sub(saved_at.0).cast_signed()
}

/// Whether the revision of the hash `key` may change although nobody writes it.
pub async fn is_expiring(session: &Session, key: &Key) -> Result<bool, BackupError> {
    let steps = vec![Step { key: key.clone(), action: StepAction::Fetch }];
    let outcome = session.engine().execute_batch(Batch { conditions: Vec::new(), steps }).await?;
    let BatchOutcome::Committed { results, .. } = outcome else { return Ok(false) };
    let [StepResult::Found(header, metadata)] = &results[..] else { return Ok(false) };
    Ok(next_field_deadline(metadata.kind, header).is_some())
}
