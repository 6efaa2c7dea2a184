//! The coordinator of a transaction that is too large for one entry in each key set (rule 61).
//!
//! ```text
//!   for each key set, in ascending order, and each of its segments:  Upload ... Upload, Stage
//!   then:                                                            Commit, Resolve
//! ```
//!
//! Like the coordinator of a small transaction, it holds nothing that recovery needs. Dropping it
//! before the commit aborts the transaction.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, Decision, Outcome, Refusal, Reply,
    SetRevision, TransactionId,
};
use tandem_protocol::types::{KeySet, Position, Revision};
use tandem_session::coordinator::{TransactionOutcome, as_not_done};
use tandem_session::segments::{self, Segment, SegmentLimits};
use tandem_session::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason, Waiting};

use super::batches::batch_result;
use super::claims::Claims;
use super::removals::{REMOVAL_TIMEOUT, Recipient, takes_data, until_all_left};
use crate::api::answers::ErrorContext;
use crate::api::handle::Session;
use crate::engine::{Engine, Result};

/// A transaction above one of these sizes is staged even if its batches might fit in their entries,
/// because its parallel prepares would delay the other keys of all workers at once.
const PARALLEL_LIMITS: SegmentLimits =
    SegmentLimits { operations: 65_536, bytes: 16 << 20, ..SegmentLimits::USUAL };

/// How long a request may take while its primary reports progress: a segment can be a whole
/// collection, or be queued behind other large transactions.
const STAGE_TIMEOUT: Duration = Duration::from_secs(600);
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);

/// An attempt fails if a primary does, so this is about the number of failovers to survive.
const ATTEMPTS_MAX: u32 = 16;
const BACKOFF: Duration = Duration::from_millis(20);

/// The result of `Engine::execute_staged`.
pub(crate) enum StagedOutcome {
    Committed(Position),
    /// This condition does not hold, and nothing was written.
    ConditionFailed(Condition),
}

/// Why an attempt has not committed.
enum AttemptFailure {
    Aborted,
    ConditionFailed(Condition),
    NotDone(NotDoneReason),
    Unknown(UnknownOutcomeReason),
    Closed,
}

type AttemptResult<T> = std::result::Result<T, AttemptFailure>;

#[cfg(feature = "hooks")]
thread_local! {
    static FORCED_OPERATIONS: std::cell::Cell<Option<usize>> =
        std::env::var("TANDEM_STAGED_OPERATIONS").ok().and_then(|it| it.parse().ok()).into();
}

/// Test builds only: stages this thread's transactions with more than `operations` conditions and
/// steps, in segments and pieces of that size. `TANDEM_STAGED_OPERATIONS` sets it for all threads.
#[cfg(feature = "hooks")]
pub fn force_staging(operations: Option<usize>) {
    FORCED_OPERATIONS.set(operations);
}

fn forced_limits() -> Option<SegmentLimits> {
    #[cfg(feature = "hooks")]
    return FORCED_OPERATIONS
        .get()
        .map(|operations| SegmentLimits { operations, ..SegmentLimits::USUAL });
    #[cfg(not(feature = "hooks"))]
    None
}

/// Whether a transaction should be staged without trying a smaller commit first.
pub(crate) fn is_large(transaction: &Batch) -> bool {
    let limits = forced_limits().unwrap_or(PARALLEL_LIMITS);
    transaction.conditions.len() + transaction.steps.len() > limits.operations
        || transaction.bytes() > limits.bytes
}

impl Engine<'_> {
    /// Runs a batch of any size as one transaction, without results. It needs a key.
    pub(crate) fn execute_staged(
        &self,
        transaction: Batch,
    ) -> BoxFuture<'_, Result<StagedOutcome>> {
        Box::pin(async move {
            let subject = ErrorContext::of_batch(&transaction);
            let is_removal =
                self.recipients().iter().any(Recipient::is_waiting) && takes_data(&transaction);
            let limits = forced_limits().unwrap_or(SegmentLimits::USUAL);
            let keyspace = transaction.keys().next().map(|key| Keyspace::of(key));
            let segments = segments::split(transaction, self.spread().await?, limits);
            if segments.len() > 1 {
                self.mailbox().count_two_phase_commits(keyspace);
            }
            let mut attempts = 0;
            let outcome = loop {
                // Each attempt has a new nonce. Dropping a failed one aborts its intents.
                let attempt =
                    StagedAttempt { session: self, claims: Claims::new(self), is_removal };
                attempts += 1;
                break match attempt.run(&segments).await {
                    Ok(position) => return Ok(StagedOutcome::Committed(position)),
                    Err(AttemptFailure::ConditionFailed(condition)) => {
                        return Ok(StagedOutcome::ConditionFailed(condition));
                    }
                    Err(AttemptFailure::Aborted) if attempts < ATTEMPTS_MAX => {
                        self.sleep(BACKOFF * attempts).await;
                        continue;
                    }
                    Err(AttemptFailure::Aborted) => Some(TransactionOutcome::NotDone(busy())),
                    Err(AttemptFailure::NotDone(reason)) => {
                        Some(TransactionOutcome::NotDone(reason))
                    }
                    Err(AttemptFailure::Unknown(reason)) => {
                        Some(TransactionOutcome::Unknown(reason))
                    }
                    Err(AttemptFailure::Closed) => None,
                };
            };
            batch_result(&subject, outcome).and_then(|_| subject.unexpected_reply())
        })
    }
}

struct StagedAttempt<'a> {
    session: &'a Session,
    claims: Arc<Claims>,
    /// See `removals`.
    is_removal: bool,
}

impl StagedAttempt<'_> {
    async fn run(self, segments: &BTreeMap<KeySet, Vec<Segment>>) -> AttemptResult<Position> {
        let (&record_set, _) = segments.last_key_value().expect("the transaction has a key");
        // The commit succeeds only if this revision is not below the abort watermark (rule 38).
        let start = self.probe(record_set).await?.1.revision();
        let id = TransactionId { nonce: self.claims.nonce, record_set, start };
        // Without heartbeats, the first intents could time out while later ones are staged
        // (rule 61).
        self.claims.keep_alive();
        let mut intents = Vec::with_capacity(segments.len());
        // In ascending order, a stage waits only for locks above those of earlier key sets (rule
        // 37).
        for (&set, segments) in segments {
            self.claims.add(set);
            self.claims.on_progress();
            // A stage has a long timeout, so probes detect an outage or a blocked wait.
            let revision = tokio::select! {
                biased;
                revision = self.stage(id, set, segments) => revision?,
                failure = self.until_stalled(set) => return Err(failure),
            };
            intents.push(SetRevision { set, revision });
        }
        // A commit that is sent to an unavailable key set would keep all intents locked.
        self.probe(record_set).await?;
        let position = self.commit(id, &intents).await?;
        let record = position.revision();
        join_all(intents.iter().map(|&intent| self.resolve(record, intent))).await;
        // The position of a write of one key should be its revision. After a failover it is that
        // of the commit, which no key has.
        Ok(match intents[..] {
            [_] if let Ok((Outcome::Applied { revision }, applied)) =
                self.probe(record_set).await =>
            {
                Position { op: revision.op, ..applied }
            }
            _ => position,
        })
    }

    async fn probe(&self, set: KeySet) -> AttemptResult<(Outcome, Position)> {
        without_effect(
            self.session.submit(Command::KeepAlive { set, nonce: self.claims.nonce }).await,
        )
    }

    /// Returns once a key set has been unavailable or blocked for the session's timeout.
    async fn until_stalled(&self, set: KeySet) -> AttemptFailure {
        loop {
            self.session.sleep(LIVENESS_INTERVAL).await;
            match self.probe(set).await {
                Ok((Outcome::Alive { is_blocked: true, .. }, _)) => {}
                Ok(_) => self.claims.on_progress(),
                Err(failure) => return failure,
            }
            if Duration::from(self.claims.stalled_for()) >= self.session.timeout() {
                return AttemptFailure::NotDone(busy());
            }
        }
    }

    /// Returns the revision of the intent's last part.
    async fn stage(
        &self,
        id: TransactionId,
        set: KeySet,
        segments: &[Segment],
    ) -> AttemptResult<Revision> {
        let session = self.session.clone().with_timeout(STAGE_TIMEOUT.max(self.session.timeout()));
        let send =
            async |batch, role| without_effect(session.submit(batch_command(batch, role)).await);
        let mut first_part = 0;
        let mut revision = Revision::default();
        for Segment { pieces, batch } in segments {
            for (piece, steps) in (0..).zip(pieces) {
                let upload = Batch { conditions: Vec::new(), steps: steps.clone() };
                let role = BatchRole::Upload { nonce: id.nonce, first_part, piece };
                // The primary keeps the pieces only in memory, so a failover aborts the attempt
                // (rule 61).
                if send(upload, role).await?.0 != Outcome::Pending {
                    return Err(AttemptFailure::Aborted);
                }
            }
            let role = BatchRole::Stage { id, set, first_part, pieces: pieces.len() as u32 };
            match send(batch.clone(), role).await? {
                (Outcome::Staged { parts }, position) => {
                    first_part = parts;
                    revision = position.revision();
                }
                (Outcome::ConditionFailed { index }, _)
                    if let Some(failed) = batch.conditions.get(index as usize) =>
                {
                    return Err(AttemptFailure::ConditionFailed(failed.clone()));
                }
                _ => return Err(AttemptFailure::Aborted),
            }
        }
        Ok(revision)
    }

    /// Once the commit is sent, only its definite failure aborts the intents (rule 38).
    async fn commit(&self, id: TransactionId, intents: &[SetRevision]) -> AttemptResult<Position> {
        intents.iter().for_each(|intent| self.claims.forget(intent.set));
        let session = match self.is_removal {
            true => self.session.clone().with_timeout(REMOVAL_TIMEOUT.into()),
            false => self.session.clone(),
        };
        let command =
            batch_command(Batch::default(), BatchRole::Commit { id, intents: intents.to_vec() });
        let outcome = tokio::select! {
            biased;
            outcome = session.submit(command) => outcome.ok_or(AttemptFailure::Closed)?,
            () = until_all_left(session.engine().recipients()), if self.is_removal => {
                let reason = UnknownOutcomeReason::Deadline { waiting: Waiting::Answer };
                SessionCallOutcome::Unknown(reason)
            }
        };
        let failure = match outcome {
            SessionCallOutcome::Done(Reply::Executed {
                position,
                outcome: Outcome::Results(_),
            }) => return Ok(position),
            SessionCallOutcome::Done(Reply::Executed { outcome: Outcome::Aborted, .. }) => {
                AttemptFailure::Aborted
            }
            SessionCallOutcome::NotDone(reason) => AttemptFailure::NotDone(reason),
            SessionCallOutcome::Done(_) => {
                return Err(AttemptFailure::Unknown(UnknownOutcomeReason::UnexpectedReply));
            }
            SessionCallOutcome::Unknown(reason) => return Err(AttemptFailure::Unknown(reason)),
        };
        // The commit has definitely failed, so dropping the claims must abort the intents.
        intents.iter().for_each(|intent| self.claims.add(intent.set));
        Err(failure)
    }

    /// Waits until an intent is applied, so that the caller's next request does not time out behind
    /// its locks. After a failure, recovery applies it.
    async fn resolve(&self, record: Revision, SetRevision { set, revision }: SetRevision) {
        let command = self.claims.resolution(set, Decision::Commit { record, intent: revision });
        let mut delay = Duration::from_millis(1);
        while let Ok((Outcome::Pending, _)) =
            without_effect(self.session.submit(command.clone()).await)
        {
            self.session.sleep(delay).await;
            delay = (2 * delay).min(BACKOFF);
        }
    }
}

fn busy() -> NotDoneReason {
    NotDoneReason::Deadline { waiting: Waiting::Turn, refusal: Some(Refusal::Busy) }
}

fn batch_command(batch: Batch, role: BatchRole) -> Command {
    Command::Batch(Box::new(BatchCommand { batch, role }))
}

/// The reply to a request before the commit. Whatever became of it, the transaction has no effect.
fn without_effect(outcome: Option<SessionCallOutcome>) -> AttemptResult<(Outcome, Position)> {
    match outcome.ok_or(AttemptFailure::Closed)? {
        SessionCallOutcome::Done(Reply::Executed { position, outcome })
        | SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(Reply::Executed {
            position,
            outcome,
        })) => Ok((outcome, position)),
        SessionCallOutcome::Done(_) => Err(AttemptFailure::NotDone(NotDoneReason::UnexpectedReply)),
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten) => {
            Err(AttemptFailure::Aborted)
        }
        SessionCallOutcome::Unknown(reason) => Err(AttemptFailure::NotDone(as_not_done(reason))),
        SessionCallOutcome::NotDone(reason) => Err(AttemptFailure::NotDone(reason)),
    }
}
