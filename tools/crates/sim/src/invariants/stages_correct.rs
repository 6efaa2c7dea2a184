//! The parts of a stage have exactly the changes of its steps, and a commit lists only complete
//! stages (rule 61).
//!
//! The steps are those that the client has sent, also to an earlier primary. A stage is checked
//! when its last part commits: its keys were latched since its evaluation, so their state is still
//! the same.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{
    Batch, BatchRole, Command, Outcome, SetRevision, Step, TransactionNonce,
};
use tandem_protocol::system::{Intent, ResidentKey};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, KeySet};

use super::Invariant;
use crate::oracle::commits::{Attempt, Commit};
use crate::oracle::semantics::are_same;
use crate::oracle::semantics::batch::{condition_may, execute};
use crate::oracle::state::messages_of;
use crate::oracle::uploads::{SegmentId, Uploads};
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default)]
pub struct StagesCorrect {
    uploads: Uploads,
    stages: BTreeMap<SegmentId, Batch>,
    /// The number of parts in the complete stages of each intent.
    complete_parts: BTreeMap<(TransactionNonce, KeySet), u32>,
}

impl Invariant for StagesCorrect {
    const NAME: &'static str = "stages-correct";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        let Fact::Received { set, command } = *fact else { return Ok(()) };
        self.uploads.add(set, command);
        if let Command::Batch(stage) = command
            && let BatchRole::Stage { id, first_part, .. } = stage.role
            && let Some(batch) = self.uploads.whole_batch(set, command)
        {
            self.stages.insert(SegmentId { nonce: id.nonce, set, first_part }, batch);
        }
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { set, ref entry, .. } = *commit;
        let attempt = |nonce| truth.commits.attempts.get(&nonce);
        let is_lost = |attempt: &Attempt| truth.is_affected_by_loss(attempt);
        if let Some((nonce, listed)) = entry.new_record()
            && let Some(attempt) = attempt(nonce).filter(|it| it.is_staged() && !is_lost(it))
        {
            return check_record(attempt, listed, truth);
        }
        let Some((ResidentKey::IntentPart(nonce, number), _)) = entry.new_intent_row() else {
            return Ok(());
        };
        if entry.changes.len() + entry.pages.len() + entry.messages.len() > 0 {
            return Err("makes changes before its transaction has committed".to_owned());
        }
        let Some(Outcome::Staged { parts }) = entry.outcome else { return Ok(()) };
        let first_part = self.complete_parts.insert((nonce, set), parts).unwrap_or(0);
        match self.stages.get(&SegmentId { nonce, set, first_part }) {
            _ if attempt(nonce).is_some_and(is_lost) => Ok(()),
            Some(batch) if parts == number + 1 && parts > first_part => {
                let staged = commit.after.parts(nonce).filter(|(it, _)| *it >= first_part);
                check_parts(batch, &Vec::from_iter(staged.map(|(_, part)| part)), commit)
            }
            _ => Err(format!("ends no stage that starts at part {first_part}")),
        }
    }
}

fn check_parts(batch: &Batch, parts: &[&Intent], commit: &Commit) -> Result<(), String> {
    let (state, now) = (&commit.before, commit.entry.clock);
    let rows = Vec::from_iter(parts.iter().flat_map(|part| part.rows.iter().cloned()));
    let execution = execute(batch, state, now.unwrap_or(Expiry(0)), |key| state.collection(key));
    let changes = state.logical_changes(&rows);
    let messages = Vec::from_iter(batch.steps.iter().filter_map(Step::message_row));
    let locked = BTreeSet::from_iter(parts.iter().flat_map(|it| it.exclusive().chain(&it.shared)));
    let steps = batch.steps.iter().filter(|step| step.message_row().is_none());
    let mut keys = batch.conditions.iter().map(|it| &it.key).chain(steps.map(|it| &it.key));
    let is_correct = execution.is_well_formed
        && batch.conditions.iter().all(|condition| condition_may(condition, true, state))
        && keys.all(|key| locked.contains(key))
        && messages_of(&rows).eq(&messages)
        && are_same(execution.changes.values(), &changes, state, now.is_some());
    if is_correct {
        return Ok(());
    }
    Err(format!("stages {batch:?} as {changes:?} in {parts:?}, instead of {execution:?}"))
}

/// The record lists the last part in each key set, and that part has ended a stage.
fn check_record(
    attempt: &Attempt,
    listed: &[SetRevision],
    truth: &GroundTruth,
) -> Result<(), String> {
    let last_parts: BTreeMap<_, _> =
        attempt.intents.iter().map(|(&(set, _), part)| (set, part.revision)).collect();
    let ends_stage = |(&set, &revision)| {
        let entry = truth.committed_at(set, revision);
        entry.is_some_and(|entry| matches!(entry.outcome, Some(Outcome::Staged { .. })))
    };
    let expected = last_parts.iter().map(|(&set, revision)| (set, revision.op));
    if expected.eq(listed.iter().map(|it| (it.set, it.revision.op)))
        && last_parts.iter().all(ends_stage)
    {
        return Ok(());
    }
    Err(format!("commits {attempt:?}, which is incomplete"))
}

#[cfg(test)]
mod tests {
    //! Goal: a stage that lacks a step or a lock is found, and so is a premature commit.
    //! Method: an upload and a stage with one put each, and their parts by hand.

    use tandem_protocol::message::{Action, BatchCommand, Only, Ttl, Update};
    use tandem_protocol::row::RowChange;

    use super::super::tests::*;
    use super::*;

    fn history() -> History<StagesCorrect> {
        let (mut history, id, set) = (History::new(), transaction_id(1), KeySet(0));
        let upload = BatchRole::Upload { nonce: id.nonce, first_part: 0, piece: 0 };
        for (key, role) in
            [("a", upload), ("b", BatchRole::Stage { id, set, first_part: 0, pieces: 1 })]
        {
            let put = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
            let steps = vec![Step::update(key.into(), put, "x".into())];
            let batch = Batch { conditions: Vec::new(), steps };
            let command = &Command::Batch(Box::new(BatchCommand { batch, role }));
            history.fact(&Fact::Received { set, command }).expect("requests are not checked");
        }
        history
    }

    #[test]
    fn wrong_parts_are_found() {
        let stage = |first: &[RowChange]| {
            let mut history = history();
            history.commit(0, &[part(1, 0, first)])?;
            history.commit_outcome(0, &[part(1, 1, &[row("b", "x")])], Outcome::Staged { parts: 2 })
        };
        assert_eq!(stage(&[row("a", "x")]), Ok(()));
        assert!(stage(&[]).is_err());
        assert!(stage(&[row("a", "y")]).is_err());
    }

    #[test]
    fn the_commit_of_an_incomplete_stage_is_found() {
        let mut history = history();
        assert_eq!(history.commit(0, &[part(1, 0, &[row("a", "x")])]), Ok(()));
        assert!(history.commit(1, &[record(1)]).is_err());
    }
}
