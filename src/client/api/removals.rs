//! Recognizes the transactions whose results may be the only copy of the data that they remove.

use std::collections::BTreeSet;

use tandem_protocol::collections::OperationAccess;
use tandem_protocol::message::{Action, Batch, Step, StepAction};

/// Whether `batch` consumes elements, or replaces a key that the transaction has read. The reads of
/// an optimistic transaction are its conditions.
pub(super) fn takes_data(batch: &Batch) -> bool {
    let consumes = |step: &Step| matches!(&step.action, StepAction::Collection(it) if it.access() == OperationAccess::Consume);
    if batch.steps.iter().any(consumes) {
        return true;
    }
    let reads = batch.steps.iter().filter(|it| !it.is_write() && it.action != StepAction::Stat);
    let conditions = batch.conditions.iter().map(|it| &it.key);
    let read: BTreeSet<_> = reads.map(|it| &it.key).chain(conditions).collect();
    batch.steps.iter().any(|step| replaces(step) && read.contains(&step.key))
}

fn replaces(step: &Step) -> bool {
    matches!(&step.action, StepAction::Update { update, .. } | StepAction::UpdateString { update, .. }
        if matches!(update.action, Action::Put(_) | Action::Delete))
}

#[cfg(test)]
mod tests {
    //! Goal: pops, `GETDEL` and `GETSET` take data, and plain writes do not.
    //! Method: the steps of each command.

    use tandem_protocol::collections::Operation;
    use tandem_protocol::collections::list::{ListEnd, ListOperation};
    use tandem_protocol::message::{Only, Update};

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
        assert!(!takes(vec![Step::get("b".into()), Step::stat("a".into()), delete]));
    }
}
