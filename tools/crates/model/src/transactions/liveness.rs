//! Checks that no state needs a timeout to break a deadlock, and that recovery always finishes.

use super::TransactionWorld;
use super::actions::{Receiver, TransactionAction};
use super::coordinator::Attempt;
use super::keys::SetId;
use super::primary::Requester;
use super::spec::{ATTEMPTS_MAX, AttemptId};
use crate::search::{Checked, ModelViolation};

/// Checks that the wait-for graph has no cycle (rule 37). An attempt releases its locks only after
/// all of its batches were evaluated, so each attempt is one node.
pub fn check_no_deadlock(world: &TransactionWorld) -> Checked {
    // The reader holds nothing while it waits, so it is a separate node in each key set.
    let node = |requester, set: SetId| match requester {
        Requester::Attempt(attempt) => attempt.index(),
        Requester::Reader => ATTEMPTS_MAX + set.index(),
    };
    let mut waits_for = [0_u8; ATTEMPTS_MAX + SetId::ALL.len()];
    for primary in &world.primaries {
        for (position, &waiter) in primary.memory.queue.iter().enumerate() {
            for blocker in primary.blockers(&world.spec, waiter, position) {
                waits_for[node(waiter.requester, primary.set)] |= 1 << node(blocker, primary.set);
            }
        }
    }
    // Warshall's algorithm for the transitive closure.
    for via in 0..waits_for.len() {
        let onward = waits_for[via];
        waits_for.iter_mut().filter(|it| **it & (1 << via) != 0).for_each(|it| *it |= onward);
    }
    let is_in_cycle = |it: &AttemptId| waits_for[it.index()] & (1 << it.index()) != 0;
    let cycle: Vec<_> =
        world.spec.attempts().filter(is_in_cycle).map(|it| it.to_string()).collect();
    if cycle.is_empty() {
        return Ok(());
    }
    let message = format!("{} wait for each other", cycle.join(" and "));
    Err(ModelViolation { property: "no-deadlock", message })
}

/// Checks that the primaries alone remove all waiters, intents and records (rules 39 and 40), if
/// all coordinators crash now, all messages are lost, and no further fault happens.
pub fn check_drains(world: &TransactionWorld) -> Checked {
    let mut world = world.clone();
    world.attempts.iter_mut().for_each(Attempt::abandon);
    while let Some(leftover) = find_leftover(&world) {
        let before = progress(&world);
        recover(&mut world).map_err(|violation| ModelViolation {
            message: format!("if recovery runs from here, {}", violation.message),
            ..violation
        })?;
        if progress(&world) == before {
            let message = format!("recovery never removes {}", leftover.describe());
            return Err(ModelViolation { property: "drains", message });
        }
    }
    Ok(())
}

enum Leftover {
    Intent(AttemptId, SetId),
    Record(AttemptId),
    Waiter(SetId),
}

impl Leftover {
    fn describe(&self) -> String {
        match self {
            Leftover::Intent(attempt, set) => format!("the intent of {attempt} in {set:?}"),
            Leftover::Record(attempt) => format!("the record of {attempt}"),
            Leftover::Waiter(set) => format!("a waiter in {set:?}"),
        }
    }
}

fn find_leftover(world: &TransactionWorld) -> Option<Leftover> {
    world.primaries.iter().find_map(|primary| {
        let (rows, set) = (primary.log.committed(), primary.set);
        let intent = world.spec.attempts().find(|&it| rows.intent(it).is_some());
        let record = world.spec.attempts().find(|&it| rows.has_record(it));
        (intent.map(|it| Leftover::Intent(it, set))).or(record.map(Leftover::Record)).or((!primary
            .memory
            .queue
            .is_empty()
            || primary.has_read())
        .then_some(Leftover::Waiter(set)))
    })
}

/// Changes in every round of recovery that achieves something.
fn progress(world: &TransactionWorld) -> [(u8, usize); SetId::ALL.len()] {
    world.primaries.each_ref().map(|it| (it.log.newest_op(), it.memory.queue.len()))
}

/// Runs one round of recovery, in which every timeout has expired.
fn recover(world: &mut TransactionWorld) -> Checked {
    for attempt in world.spec.attempts() {
        let program = world.spec.program(attempt);
        for set in program.participant_keys().sets() {
            if world.primary(set).log.committed().intent(attempt).is_some() {
                world.query(attempt, Receiver::Primary(program.record_set()), true);
                let sent = world.attempts[attempt.index()];
                if sent.abort_sent || sent.commit_sent.is_some() {
                    let record = sent.commit_sent;
                    world.take(TransactionAction::Resolve { attempt, set, record })?;
                }
            }
        }
        if world.collectable_record(attempt).is_some() {
            for at in program.participant_keys().sets().map(Receiver::Primary) {
                world.take(TransactionAction::Confirm { attempt, at })?;
            }
            world.take(TransactionAction::DeleteRecord(attempt))?;
        }
    }
    for set in SetId::ALL {
        let primary = world.primary(set);
        if !primary.memory.queue.is_empty() && !primary.is_blocked(&world.spec, 0) {
            world.take(TransactionAction::Dequeue { set, position: 0 })?;
        }
        while world.primary(set).log.has_window() {
            world.take(TransactionAction::Replicate(set))?;
        }
    }
    Ok(())
}
