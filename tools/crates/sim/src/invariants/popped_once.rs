//! Every element that enters a queue is popped once, or is still present.
//!
//! An element leaves a queue only in an entry whose outcome returns it, and never enters it again.
//! `linearizable` checks that the client gets that outcome, and that an acknowledged push has added
//! its elements. This check also covers the writes whose reply no client has received.

use std::collections::BTreeSet;

use tandem_protocol::collections::OperationReply;
use tandem_protocol::collections::list::ListReply;
use tandem_protocol::message::{Outcome, StepResult};
use tandem_protocol::types::{Key, LossEpoch, Value};

use super::Invariant;
use crate::clients::collections::is_queue;
use crate::oracle::GroundTruth;
use crate::oracle::commits::Commit;
use crate::oracle::model::CollectionModel;
use crate::oracle::state::State;

#[derive(Clone, Debug, Default)]
pub struct PoppedOnce {
    /// A push that was lost with its key set may be repeated in the next loss epoch.
    pushed: BTreeSet<(LossEpoch, Value)>,
}

/// The elements of lists in the results of a batch.
pub fn popped_elements(results: &[StepResult]) -> impl Iterator<Item = Value> {
    results.iter().flat_map(|result| match result {
        StepResult::Collection(reply, _) => match reply.decode() {
            Some(OperationReply::List(ListReply::Elements(elements))) => elements,
            _ => Vec::new(),
        },
        _ => Vec::new(),
    })
}

impl Invariant for PoppedOnce {
    const NAME: &'static str = "popped-once";

    fn check_commit(&mut self, commit: &Commit, _: &GroundTruth) -> Result<(), String> {
        let Commit { revision, entry, before, after, .. } = commit;
        let Some(key) = entry.changes.iter().map(|it| &it.key).find(|it| is_queue(it)) else {
            return Ok(());
        };
        let mut kept = elements(before, key);
        if let Some(Outcome::Results(results)) = &entry.outcome {
            let popped = Vec::from_iter(popped_elements(results));
            if !kept.starts_with(&popped) {
                return Err(format!("pops {popped:?} from {kept:?}"));
            }
            kept.drain(..popped.len());
        }
        let queue = elements(after, key);
        let Some(pushed) = queue.strip_prefix(&kept[..]) else {
            return Err(format!("leaves {queue:?} in {key:?}, which should still have {kept:?}"));
        };
        match pushed.iter().find(|it| !self.pushed.insert((revision.loss_epoch, (*it).clone()))) {
            Some(element) => Err(format!("duplicates {element:?} in {key:?}")),
            None => Ok(()),
        }
    }
}

fn elements(state: &State, key: &Key) -> Vec<Value> {
    if let Some(CollectionModel::List(list)) = state.collection(key) {
        list.into()
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an element that vanishes from a queue is found, and so is one that enters it twice.
    //! Method: successive states of a queue, whose entries return nothing.

    use super::super::tests::*;
    use super::*;

    #[test]
    fn a_lost_or_duplicated_element_is_found() {
        let run = |states: &[&[u64]]| {
            let entries = states.iter().map(|it| (0, list_rows("0/queue", it.iter().copied())));
            run_commits::<PoppedOnce>(&Vec::from_iter(entries))
        };
        assert_eq!(run(&[&[1], &[1, 2]]), Ok(()));
        assert!(run(&[&[1, 2], &[2]]).is_err_and(|it| it.contains("should still have")));
        assert!(run(&[&[1], &[1, 1]]).is_err_and(|it| it.contains("duplicates")));
    }
}
