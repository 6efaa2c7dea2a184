//! The transactions that wait for locks never form a cycle (rule 37).
//!
//! An attempt waits for another if a primary has received its commit, a stage, or its prepare with
//! permission to wait, and an intent of the other has a conflicting lock.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{Batch, BatchRole, Command, TransactionNonce};
use tandem_protocol::system::ResidentKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::uploads::Uploads;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default)]
pub struct NoDeadlock {
    /// The unanswered requests that may wait.
    requests: BTreeMap<TransactionNonce, BTreeMap<KeySet, WaitingRequest>>,
    uploads: Uploads,
}

#[derive(Clone, Debug)]
struct WaitingRequest {
    /// The row that the request creates.
    intent: ResidentKey,
    batch: Batch,
}

/// The attempt and the intent's row of a request that may wait.
fn waiter(command: &Command) -> Option<(TransactionNonce, ResidentKey)> {
    let Command::Batch(command) = command else { return None };
    match command.role {
        BatchRole::Prepare { id, may_wait: true, .. } | BatchRole::Commit { id, .. } => {
            Some((id.nonce, ResidentKey::Intent(id.nonce)))
        }
        BatchRole::Stage { id, first_part, .. } => {
            Some((id.nonce, ResidentKey::IntentPart(id.nonce, first_part)))
        }
        BatchRole::Prepare { .. }
        | BatchRole::Standalone
        | BatchRole::Upload { .. }
        | BatchRole::Script(_) => None,
    }
}

impl Invariant for NoDeadlock {
    const NAME: &'static str = "no-deadlock";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Received { set, command } => {
                self.uploads.add(set, command);
                let Some((nonce, intent)) = waiter(command) else { return Ok(()) };
                let Some(batch) = self.uploads.whole_batch(set, command) else { return Ok(()) };
                self.requests
                    .entry(nonce)
                    .or_default()
                    .insert(set, WaitingRequest { intent, batch });
                self.find_cycle(nonce, truth)
            }
            Fact::Answered { set, request, .. } => {
                if let Some((nonce, _)) = waiter(&request.command)
                    && let Some(requests) = self.requests.get_mut(&nonce)
                    && requests.remove(&set).is_some()
                    && requests.is_empty()
                {
                    self.requests.remove(&nonce);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The entry that resolves an intent of a deadlock is the last chance to see that deadlock.
    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let mut nonces = commit.entry.deleted_intents().filter_map(ResidentKey::intent_nonce);
        nonces.try_for_each(|nonce| self.find_cycle(nonce, truth))
    }
}

impl NoDeadlock {
    fn find_cycle(&self, start: TransactionNonce, truth: &GroundTruth) -> Result<(), String> {
        let (mut reached, mut frontier) = (BTreeSet::new(), vec![start]);
        while let Some(nonce) = frontier.pop() {
            let holders = self.awaited_by(nonce, truth);
            frontier.extend(holders.into_iter().filter(|it| reached.insert(*it)));
        }
        if reached.contains(&start) {
            return Err(format!("{start:?} waits for itself, through {reached:?}"));
        }
        Ok(())
    }

    fn awaited_by(&self, nonce: TransactionNonce, truth: &GroundTruth) -> Vec<TransactionNonce> {
        let attempt = truth.commits.attempts.get(&nonce);
        let mut holders = Vec::new();
        for (&set, WaitingRequest { intent, batch }) in
            self.requests.get(&nonce).into_iter().flatten()
        {
            // A duplicate of a request that has succeeded does not wait.
            if attempt
                .is_some_and(|it| it.record.is_some() || it.intents.contains_key(&(set, *intent)))
            {
                continue;
            }
            let state = truth.state(set);
            // A message does not lock the key that has the name of its channel (rule 56).
            let steps = batch.steps.iter().filter(|step| step.message_row().is_none());
            for key in batch.conditions.iter().map(|it| &it.key).chain(steps.map(|it| &it.key)) {
                let is_exclusive = batch.steps.iter().any(|it| it.key == key && it.writes_key());
                holders.extend(state.conflicts(key, is_exclusive).map(|it| it.id.nonce));
            }
        }
        holders
    }
}

#[cfg(test)]
mod tests {
    //! Goal: two transactions that wait for each other are found.
    //! Method: each has an intent in one key set, and asks for the other's key.

    use tandem_protocol::message::{BatchCommand, Step};

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_cycle_is_found() {
        let cross = |second_may_wait| {
            let mut history = History::<NoDeadlock>::new();
            history.commit(0, &[intent(1, "a")])?;
            history.commit(1, &[intent(2, "b")])?;
            let requests = [(1, 1, "b", true), (2, 0, "a", second_may_wait)];
            requests.into_iter().try_for_each(|(nonce, set, key, may_wait)| {
                let batch = Batch { conditions: Vec::new(), steps: vec![Step::get(key.into())] };
                let role =
                    BatchRole::Prepare { id: transaction_id(nonce), may_wait, timeout_ms: 1 };
                let command = &Command::Batch(Box::new(BatchCommand { batch, role }));
                history.fact(&Fact::Received { set: KeySet(set), command })
            })
        };
        assert_eq!(cross(false), Ok(()));
        assert!(cross(true).is_err());
    }
}
