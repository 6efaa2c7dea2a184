//! Goal: a read skips its validation only if all values were current at its start (rule 41).
//! Method: a coordinator that is driven by hand, and whose first key is always old.

use tandem_protocol::message::{KeyMetadata, Step};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, LossEpoch, Op, Value};

use super::*;

const PARTITIONER: Partitioner = Partitioner { count: 2, by_tag: false };
const BASE: Revision = Revision { loss_epoch: LossEpoch(1), op: Op(10) };

fn at(op: u64) -> Revision {
    Revision { op: Op(op), ..BASE }
}

/// Reads a second key that has `revision` while its key set is at `read_at`.
fn is_validated(revision: Option<Revision>, read_at: Revision) -> bool {
    let stat = |set| {
        let mut keys = (0..).map(|number: u32| Key::from(number.to_string()));
        let key = keys.find(|key| PARTITIONER.key_set(key) == KeySet(set));
        Step::stat(key.expect("every key set has keys"))
    };
    let settings = TransactionSettings {
        nonce: TransactionNonce(1),
        partitioner: PARTITIONER,
        sizes: SizeLimits { key_bytes_max: 100, value_bytes_max: 100 },
        deadline: Time(u64::MAX / 2),
    };
    let batch = Batch { conditions: Vec::new(), steps: vec![stat(0), stat(1)] };
    let (mut coordinator, mut effects) = (Coordinator::new(batch, settings, |_| BASE), Vec::new());
    coordinator.handle(Time(0), CoordinatorInput::Tick, &mut effects);
    for (call, revision, read_at) in [(0, Some(at(3)), at(20)), (1, revision, read_at)] {
        let result = match revision {
            Some(_) => StepResult::Stat(KeyMetadata {
                revision,
                ..KeyMetadata::of(ValueKind::String, &Value::new(), 0)
            }),
            None => StepResult::Absent,
        };
        let Revision { loss_epoch, op } = read_at;
        let position = Position { loss_epoch, op, ..Position::default() };
        let reply = Reply::Executed { position, outcome: Outcome::Results(vec![result]) };
        let (call, outcome) = (CoordinatorCall(call), SessionCallOutcome::Done(reply));
        coordinator.handle(Time(0), CoordinatorInput::Completed { call, outcome }, &mut effects);
    }
    match effects[2..] {
        [CoordinatorEffect::Complete(TransactionOutcome::Committed { .. })] => false,
        [CoordinatorEffect::Submit { .. }, CoordinatorEffect::Submit { .. }] => true,
        _ => panic!("{effects:?}"),
    }
}

#[test]
fn only_a_newer_key_needs_a_validation() {
    assert!(!is_validated(Some(BASE), at(20)));
    assert!(is_validated(Some(at(11)), at(20)));
}

#[test]
fn an_absent_key_needs_a_validation_if_its_key_set_has_changed() {
    assert!(!is_validated(None, BASE));
    assert!(is_validated(None, at(11)));
}

#[test]
fn an_old_value_needs_a_validation_after_a_loss() {
    let before_loss = Revision { loss_epoch: LossEpoch(0), op: Op(30) };
    assert!(!is_validated(Some(before_loss), at(20)));
    assert!(is_validated(Some(at(5)), Revision { loss_epoch: LossEpoch(2), op: Op(6) }));
}
