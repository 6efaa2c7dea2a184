//! A transaction is applied in all of its key sets or in none (rules 36 to 40).
//!
//! Its record decides: an intent is applied only after the record has committed, and discarded only
//! if no record ever commits. The replies of recovery must be final when they are sent. The only
//! exception is a transaction that overlaps an accepted data loss in one of its key sets (rule 42).

use tandem_protocol::message::{
    Command, Decision, Outcome, Reply, ResolveCommand, TransactionId, TransactionNonce,
};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Position, Revision};

use super::Invariant;
use crate::oracle::commits::{Attempt, Commit};
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default)]
pub struct Atomic;

impl Invariant for Atomic {
    const NAME: &'static str = "atomic";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Answered { set, request, answer, .. } = *fact else { return Ok(()) };
        let Reply::Executed { position, outcome } = answer else { return Ok(()) };
        match (&request.command, outcome) {
            (Command::QueryTransaction { id, .. }, _) => check_query(id, outcome, *position, truth),
            (Command::Resolve(command), Outcome::Resolved) => check_confirmed(set, command, truth),
            (&Command::KeepAlive { nonce, .. }, &Outcome::Applied { revision }) => {
                intact(nonce, truth).map_or(Ok(()), |attempt| check_applied(set, attempt, revision))
            }
            _ => Ok(()),
        }
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { set, entry, before, .. } = commit;
        if let Some((key, intent)) = entry.new_intent_row()
            && let Some(attempt) = intact(intent.id.nonce, truth)
            && let Some(earlier) = attempt.intents.get(&(*set, key))
        {
            // Only the last part of a stage is deduplicated. A delayed request may repeat the
            // others once they are discarded, and the attempt can no longer commit then.
            if !attempt.is_staged() || earlier.resolved.is_none() || attempt.record.is_some() {
                return Err(format!("prepares {:?} again", attempt.id));
            }
        }
        for intent in entry.deleted_intents().filter_map(|it| before.intents.get(&it)) {
            let (id, has_committed) = (intent.id, truth.has_committed(intent.id.nonce));
            if !has_committed && intent.exclusive().any(|it| entry.change_of(it).is_some()) {
                return Err(format!("applies {id:?}, which has not committed"));
            }
            if has_committed && !entry.applies(intent) && intact(id.nonce, truth).is_some() {
                return Err(format!("discards {id:?}, which has committed"));
            }
        }
        if let Some((nonce, listed)) = entry.new_record() {
            if !truth.commits.attempts.contains_key(&nonce) {
                return Err(format!("commits {nonce:?}, which has no intent"));
            }
            // The coordinator of a read-only transaction may abort it after sending the commit.
            let writes = |it: &&Attempt| {
                !entry.changes.is_empty() || it.intents.values().any(|it| !it.exclusive.is_empty())
            };
            if let Some(attempt) = intact(nonce, truth).filter(writes) {
                let is_prepared = |&set: &KeySet| {
                    attempt.intents_in(set).next().is_some()
                        && attempt.intents_in(set).all(|it| it.resolved.is_none())
                };
                if attempt.record.is_some()
                    || attempt.id.start < before.abort_watermark
                    || !listed.iter().all(|it| is_prepared(&it.set))
                {
                    return Err(format!("commits {attempt:?}, which can no longer commit"));
                }
            }
        }
        for attempt in entry.deleted_records().filter_map(|it| intact(it, truth)) {
            if attempt.intents.values().any(|it| it.resolved.is_none()) {
                return Err(format!("deletes the record of {attempt:?}, which has an intent"));
            }
        }
        Ok(())
    }
}

/// The attempt with this nonce, unless a data loss has affected it.
fn intact(nonce: TransactionNonce, truth: &GroundTruth) -> Option<&Attempt> {
    truth.commits.attempts.get(&nonce).filter(|it| !truth.is_affected_by_loss(it))
}

fn check_query(
    id: &TransactionId,
    outcome: &Outcome,
    position: Position,
    truth: &GroundTruth,
) -> Result<(), String> {
    let Some(attempt) = intact(id.nonce, truth) else { return Ok(()) };
    let is_final = match outcome {
        Outcome::Committed { .. } => attempt.record.is_some(),
        // No intent is left to act on this reply once the record is deleted.
        Outcome::Aborted if attempt.record.is_some() => attempt.is_record_deleted,
        Outcome::Aborted => {
            id.start.loss_epoch < position.loss_epoch
                || id.start < truth.state(id.record_set).abort_watermark
        }
        _ => *outcome == Outcome::Pending,
    };
    if is_final { Ok(()) } else { Err(format!("a query got {outcome:?} for {attempt:?}")) }
}

/// `revision` must have applied the last part that has keys (rule 61).
fn check_applied(set: KeySet, attempt: &Attempt, revision: Revision) -> Result<(), String> {
    let last = attempt.intents_in(set).filter(|part| !part.exclusive.is_empty()).last();
    if attempt.record.is_none()
        || last.and_then(|part| part.resolved).map(|it| it.op) != Some(revision.op)
    {
        return Err(format!("{set} reports that {revision:?} has applied {attempt:?}"));
    }
    Ok(())
}

fn check_confirmed(
    set: KeySet,
    command: &ResolveCommand,
    truth: &GroundTruth,
) -> Result<(), String> {
    let commits = command.resolutions.iter().filter(|it| it.decision != Decision::Abort);
    for attempt in commits.filter_map(|it| intact(it.nonce, truth)) {
        if attempt.intents_in(set).any(|it| it.resolved.is_none()) {
            return Err(format!("{set} confirmed {attempt:?} before its resolution had committed"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: each way to apply only a part of a transaction is found.
    //! Method: an intent in key set 0, and its record in key set 1, in all orders.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_partial_transaction_is_found() {
        let prepare = || (0, vec![intent(1, "a")]);
        let commit = || (1, vec![record(1)]);
        let apply = || (0, vec![resolution(1), row("a", "new")]);
        let discard = || (0, vec![resolution(1)]);
        let forget = || (1, vec![record_deletion(1)]);
        assert_eq!(run_commits::<Atomic>(&[prepare(), commit(), apply(), forget()]), Ok(()));
        assert_eq!(run_commits::<Atomic>(&[prepare(), discard()]), Ok(()));
        assert!(run_commits::<Atomic>(&[prepare(), apply()]).is_err());
        assert!(run_commits::<Atomic>(&[prepare(), commit(), discard()]).is_err());
        assert!(run_commits::<Atomic>(&[prepare(), discard(), commit()]).is_err());
        assert!(run_commits::<Atomic>(&[prepare(), commit(), forget()]).is_err());
    }
}
