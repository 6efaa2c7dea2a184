//! Transactions whose results may be the only copy of the data that they remove (rule 49).
//!
//! An unknown outcome would lose that data. So once a server may have applied such a transaction,
//! it is retried beyond the session's timeout, but only while a recipient waits for its results.
//! Otherwise a retry could take data for a client that has left.

use std::collections::BTreeSet;

use tandem_protocol::collections::OperationAccess;
use tandem_protocol::message::{Action, Batch, Condition, Only, Requirement, Step, StepAction};
use tandem_protocol::time::Span;
use tokio::sync::watch;

/// The longest time for which a removal is retried. Servers keep its outcome for longer.
pub const REMOVAL_TIMEOUT: Span = Span::from_millis(3_600_000);

/// A client that waits for results, until its `RecipientGuard` is dropped.
#[derive(Clone, Debug)]
pub struct Recipient(watch::Receiver<()>);

/// See `Recipient`.
#[derive(Debug)]
pub struct RecipientGuard {
    _sender: watch::Sender<()>,
}

impl Recipient {
    #[must_use]
    pub fn new() -> (Recipient, RecipientGuard) {
        let (sender, receiver) = watch::channel(());
        (Recipient(receiver), RecipientGuard { _sender: sender })
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.0.has_changed().is_ok()
    }
}

/// Completes when all `recipients` have left.
pub(super) async fn until_all_left(recipients: &[Recipient]) {
    for Recipient(receiver) in recipients {
        // Nothing is ever sent, so this returns when the guard is dropped.
        let _ = receiver.clone().changed().await;
    }
}

/// Whether `batch` consumes elements, or overwrites data that the transaction has read. The reads
/// of an optimistic transaction are its conditions.
pub(super) fn takes_data(batch: &Batch) -> bool {
    if batch.steps.iter().any(consumes) {
        return true;
    }
    // Most batches only read or only write, and need no set of keys.
    if !batch.steps.iter().any(may_overwrite) {
        return false;
    }
    let reads = batch.steps.iter().filter(|it| returns_data(it)).map(|it| &it.key);
    let conditions = batch.conditions.iter().filter(|it| has_read_data(it)).map(|it| &it.key);
    let read: BTreeSet<_> = reads.chain(conditions).collect();
    batch.steps.iter().any(|step| read.contains(&step.key) && may_overwrite(step))
}

fn consumes(step: &Step) -> bool {
    matches!(&step.action, StepAction::Collection(it) if it.access() == OperationAccess::Consume)
}

fn returns_data(step: &Step) -> bool {
    !step.is_write() && !matches!(step.action, StepAction::Stat | StepAction::Merged(_))
}

fn has_read_data(condition: &Condition) -> bool {
    match &condition.requires {
        Requirement::Key(only) | Requirement::Uncontended(only) => {
            !matches!(only, Only::Absent | Only::AbsentSince(_))
        }
        Requirement::Lease { .. } | Requirement::Reserved(..) | Requirement::Draining => false,
    }
}

fn may_overwrite(step: &Step) -> bool {
    match &step.action {
        StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
            !matches!(update.action, Action::Append | Action::Increment(_) | Action::Check)
        }
        StepAction::Collection(_) | StepAction::PutWithLease { .. } | StepAction::MoveIn => {
            step.is_write()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: pops, `GETDEL` and `GETSET` take data, and plain writes do not.
    //! Method: the steps of each command.

    use tandem_protocol::collections::Operation;
    use tandem_protocol::collections::list::{ListEnd, ListOperation};
    use tandem_protocol::message::{Ttl, Update, When};

    use super::*;

    #[test]
    fn only_removals_with_a_result_take_data() {
        let takes = |steps| takes_data(&Batch { conditions: Vec::new(), steps });
        let list = |operation| Step::collection("a".into(), &Operation::List(operation));
        let delete = Update { only: Only::Always, action: Action::Delete };
        let delete = Step::update("a".into(), delete, "".into());
        assert!(takes(vec![list(ListOperation::Pop { end: ListEnd::Left, count: 1 })]));
        assert!(takes(vec![Step::get("a".into()), delete.clone()]));
        assert!(takes(vec![list(ListOperation::Range { start: 0, stop: -1 }), delete.clone()]));
        assert!(!takes(vec![list(ListOperation::push(ListEnd::Left, vec!["x".into()]))]));
        assert!(!takes(vec![Step::get("b".into()), Step::stat("a".into()), delete.clone()]));

        let action = Action::Expire(Ttl::Milliseconds(1), When::Always);
        let expire = Step::update("a".into(), Update { only: Only::Always, action }, "".into());
        assert!(takes(vec![Step::get("a".into()), expire]));
        let deletes_if = |only| {
            let conditions = vec![Condition::new("a".into(), only)];
            takes_data(&Batch { conditions, steps: vec![delete.clone()] })
        };
        assert_eq!([Only::Present, Only::Absent].map(deletes_if), [true, false]);
    }
}
