//! Goal: the worlds reach the situations that they are meant for, and the checks that no planted
//! bug breaks can fail too. `tools/model --mutants` shows that for all other checks.
//! Method: searches for a goal state, and states that are built by hand.

use std::collections::HashSet;
use std::rc::Rc;

use super::actions::{Receiver, TransactionAction};
use super::keys::{Keys, SetId};
use super::log::{EntryKind, ModelRevision};
use super::spec::AttemptId;
use super::{TransactionWorld, worlds};
use crate::search::State;

const FIRST: AttemptId = AttemptId::ALL[0];
const SECOND: AttemptId = AttemptId::ALL[1];

fn begin(name: &str) -> TransactionWorld {
    let spec = worlds::all().into_iter().find(|it| it.name == name);
    TransactionWorld::begin(Rc::new(spec.expect("it is one of the worlds")))
}

/// Searches depth first.
fn reaches(first: TransactionWorld, is_goal: impl Fn(&TransactionWorld) -> bool) -> bool {
    let (mut seen, mut stack) = (HashSet::new(), vec![first]);
    while let Some(world) = stack.pop() {
        if is_goal(&world) {
            return true;
        }
        let next = world.enabled().into_iter().rev().filter_map(|action| world.step(&action));
        stack.extend(next.filter(|it| seen.insert(it.fingerprint())));
    }
    false
}

fn has_entry(
    world: &TransactionWorld,
    attempt: AttemptId,
    set: SetId,
    is_kind: fn(EntryKind) -> bool,
) -> bool {
    world.primary(set).log.find(attempt, is_kind).is_some()
}

#[test]
fn both_transactions_can_commit_and_be_collected_despite_a_failover() {
    let is_deletion = |kind| matches!(kind, EntryKind::DeleteRecord { .. });
    assert!(reaches(begin("txn-two"), |world| {
        has_entry(world, FIRST, SetId::C, is_deletion)
            && has_entry(world, SECOND, SetId::B, is_deletion)
            && !world.deposed.is_empty()
    }));
}

#[test]
fn only_a_loss_can_leave_a_transaction_partially_applied() {
    let is_partial = |world: &TransactionWorld| {
        has_entry(world, FIRST, SetId::A, |it| matches!(it, EntryKind::ApplyIntent { .. }))
            && world
                .primary(SetId::B)
                .log
                .committed_entries()
                .last()
                .is_some_and(|it| it.attempt == FIRST && it.kind == EntryKind::DiscardIntent)
    };
    let with_faults = |faults| {
        let spec = super::TransactionSpec { faults, ..(*begin("txn-one").spec).clone() };
        TransactionWorld::begin(Rc::new(spec))
    };
    assert!(reaches(with_faults(begin("txn-two-loss").faults), is_partial));
    assert!(!reaches(with_faults(begin("txn-two-raise").faults), is_partial));
}

#[test]
fn a_failover_can_separate_the_parts_of_an_intent() {
    for has_first_part in [true, false] {
        assert!(reaches(begin("txn-parts"), |world| {
            world.deposed.iter().any(|it| it.set == SetId::A)
                && !world.primary(SetId::A).log.has_window()
                && {
                    let rows = world.primary(SetId::A).log.committed();
                    (rows.has_first_part(FIRST), rows.has_last_part(FIRST))
                        == (has_first_part, !has_first_part)
                }
        }));
    }
}

#[test]
fn an_intent_that_no_query_resolves_is_reported() {
    let mut world = begin("txn-one");
    // No key set has this loss epoch, so no primary answers for it.
    let start = ModelRevision { loss_epoch: 1, op: 0 };
    for action in [
        TransactionAction::Begin { attempt: FIRST, start, contended: Keys::NONE },
        TransactionAction::Batch { attempt: FIRST, at: Receiver::Primary(SetId::A), loads: false },
        TransactionAction::Replicate(SetId::A),
    ] {
        assert_eq!(world.violation(), None);
        world = world.step(&action).expect("the action has an effect");
    }
    let violation = world.violation().expect("the intent stays");
    assert_eq!(violation.property, "drains");
    assert_eq!(violation.message, "recovery never removes the intent of T1 in A");
}
