//! TTL renewals that are conditional on a key's revision, for locks and leases.
//!
//! A renewal gives its key a new revision, and only the renewal's reply proves that this revision
//! is the owner's: another owner may have stored the same value. An unanswered renewal therefore
//! stays in flight when its caller times out or drops its future. The session retries it as the
//! same request, which servers deduplicate, and a later call collects the reply.

use std::time::Duration;

use tandem_protocol::message::{Action, Command, Only, Ttl, Update, When};
use tandem_protocol::types::{Key, Revision, Value};
use tandem_session::session::Waiting;

use crate::api::error::{Error, Result, describe};
use crate::api::handle::Session;
use crate::api::update::{UpdateAnswer, update_answer};
use crate::compat::Unknown;
use crate::engine::pipeline::CommandPipeline;

/// A renewal is retried for this many TTLs. It can be applied for one TTL and extends the key by
/// another, so that the key has expired by then at any allowed clock rate.
const RETRY_TTLS: u32 = 3;

/// The result of a renewal: the key's new revision, or none if the condition did not hold.
pub(super) type RenewalResult = Result<Option<Revision>>;

/// The renewals that one lock or lease has in flight.
pub(super) struct InFlightRenewals {
    pipeline: CommandPipeline,
}

impl InFlightRenewals {
    pub(super) fn new(session: &Session, ttl: Duration) -> InFlightRenewals {
        let timeout = session.timeout().max(ttl.saturating_mul(RETRY_TTLS));
        InFlightRenewals { pipeline: session.with_timeout(timeout).engine().command_pipeline() }
    }

    /// Adds an update of `key`, which the next call of `collect` sends.
    pub(super) fn submit(&mut self, key: Key, update: &Update, tag: u64) {
        self.pipeline.submit(Command::update(key, update.clone(), Value::new()), tag);
    }

    /// Waits for at least one result. Returns none after the timeout of `session`; the renewals
    /// then stay in flight, as they do if the future is dropped.
    pub(super) async fn collect(&mut self, session: &Session) -> Option<Vec<(u64, RenewalResult)>> {
        let mut ended = Vec::new();
        tokio::select! {
            biased;
            () = self.pipeline.next_batch(&mut ended) => {}
            () = session.sleep(session.timeout()) => return None,
        }
        let unexpected_reply =
            || Error::Unknown { what: "a TTL renewal".to_owned(), why: Unknown::Misfit };
        let results = ended.into_iter().map(|(tag, result)| {
            (
                tag,
                new_revision(result.and_then(|it| update_answer(it).ok_or_else(unexpected_reply))),
            )
        });
        Some(results.collect())
    }
}

/// The update that sets the TTL of a key, if the key is still at `revision`.
pub(super) fn renewal(revision: Revision, ttl: Duration) -> Update {
    Update { only: Only::Revision(revision), action: Action::Expire(expiry(ttl), When::Always) }
}

/// Converts a TTL for an update. The minimum is 1 ms, because zero deletes the key.
pub(super) fn expiry(ttl: Duration) -> Ttl {
    Ttl::Milliseconds(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1))
}

/// The revision that a conditional update produced; none if its condition did not hold.
pub(super) fn new_revision(outcome: Result<UpdateAnswer>) -> RenewalResult {
    match outcome {
        Ok(UpdateAnswer::Done { position, .. }) => Ok(Some(position.revision())),
        Ok(UpdateAnswer::Unmet { .. }) => Ok(None),
        // Had the unanswered attempt been applied, the retry would have returned its result.
        Err(error) if error.is_retry_unmet() => Ok(None),
        Err(error) => Err(error),
    }
}

/// The error for a renewal of `key` that is still in flight after the caller's timeout.
pub(super) fn unanswered(key: &[u8]) -> Error {
    let why = Unknown::Deadline { waiting: Waiting::Answer };
    Error::Unknown { what: describe("renew", key), why }
}
