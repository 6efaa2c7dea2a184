//! The steps of a transaction world as text, for counterexamples.

use super::TransactionWorld;
use super::actions::{Receiver, Succession, TransactionAction};
use super::keys::SetId;
use super::log::{EntryKind, ModelEntry};
use super::primary::Requester;
use super::spec::{AttemptId, Role};

/// An action, followed by its effects.
#[must_use]
pub fn step(before: &TransactionWorld, action: TransactionAction) -> String {
    let mut after = before.clone();
    // A violation is reported after the last step, and the effects up to it are still shown.
    let _ = after.take(action);
    let mut parts = vec![cause(before, action)];
    for set in SetId::ALL {
        let (old, new) = (before.primary(set), after.primary(set));
        let committed = usize::from(old.log.commit_point().op);
        if matches!(action, TransactionAction::Replace { .. }) {
            let kept = new.log.committed_entries().iter().skip(committed);
            parts.extend(kept.map(|&it| format!("it commits {}", entry(it))));
        }
        for (op, &it) in (1..).zip(new.log.entries()).skip(old.log.entries().len()) {
            parts.push(format!("{set:?} logs {} at {}", entry(it), new.log.revision(op)));
        }
        if new.memory.queue.len() > old.memory.queue.len() {
            parts.push("it waits".to_owned());
        }
        if new.memory.confirmations.len() > old.memory.confirmations.len() {
            parts.push("it confirms".to_owned());
        }
        if before.reader.awaits(set) && !after.reader.awaits(set) {
            parts.push(format!("the read is done with {set:?}"));
        }
    }
    for attempt in before.spec.attempts() {
        parts.extend(messages(before, &after, attempt));
    }
    parts.join("; ")
}

fn cause(world: &TransactionWorld, action: TransactionAction) -> String {
    let name = |at| match at {
        Receiver::Primary(set) => format!("{set:?}"),
        Receiver::Deposed(_) => format!("the deposed primary of {:?}", world.receiver(at).set),
    };
    match action {
        TransactionAction::Begin { attempt, start, .. } => {
            format!("{attempt} begins with start revision {start}")
        }
        TransactionAction::Advance(attempt) => format!("{attempt} has all its replies"),
        TransactionAction::GiveUp(attempt) => format!("the coordinator of {attempt} times out"),
        TransactionAction::Batch { attempt, at, .. } => {
            let batch = batch(world, attempt, world.receiver(at).set);
            format!("{} receives the {batch} of {attempt}", name(at))
        }
        TransactionAction::Read(set) => {
            format!("{set:?} receives the read of {}", world.spec.read.within(set))
        }
        TransactionAction::FollowerRead { set, op } => {
            format!("a secondary of {set:?} serves the read at op {op}")
        }
        TransactionAction::Dequeue { set, position } => {
            match world.primary(set).memory.queue[position].requester {
                Requester::Attempt(attempt) => {
                    format!("{set:?} resumes the {} of {attempt}", batch(world, attempt, set))
                }
                Requester::Reader => format!("{set:?} resumes the read"),
            }
        }
        TransactionAction::Replicate(set) => {
            let (revision, it) = world.primary(set).log.clone().commit_next();
            format!("{set:?} commits {revision}, {}", entry(it))
        }
        TransactionAction::Resolve { attempt, set, record } => {
            let decision = if record.is_some() { "commit" } else { "abort" };
            format!("{set:?} receives the decision to {decision} {attempt}")
        }
        TransactionAction::Query { attempt, at } => {
            format!("{} receives a query about {attempt}", name(at))
        }
        TransactionAction::Confirm { attempt, at } => {
            format!("{} is asked whether it has resolved {attempt}", name(at))
        }
        TransactionAction::DeleteRecord(attempt) => format!("the record of {attempt} is collected"),
        TransactionAction::Replace { set, keeps, cause } => {
            let event = match cause {
                Succession::Failover => "fails over",
                Succession::Raise => "gets a new loss epoch",
                Succession::Loss => "is lost and reopened",
            };
            let all = world.primary(set).log.newest_op();
            format!("{set:?} {event}, and keeps {keeps} of {all} entries")
        }
        TransactionAction::Fill(set) => format!("{set:?} runs out of space"),
    }
}

fn batch(world: &TransactionWorld, attempt: AttemptId, set: SetId) -> &'static str {
    match world.spec.program(attempt).role(set) {
        Role::Standalone => "write",
        Role::Prepare => "prepare",
        Role::Commit => "commit",
    }
}

/// The messages about an attempt that a step has sent.
fn messages(before: &TransactionWorld, after: &TransactionWorld, id: AttemptId) -> Vec<String> {
    let (old, new) = (&before.attempts[id.index()], &after.attempts[id.index()]);
    let program = before.spec.program(id);
    let is_new =
        |&set: &SetId| old.request(program, set).is_none() && new.request(program, set).is_some();
    let describe = |set| format!("it sends its {} to {set:?}", batch(before, id, set));
    let mut sent: Vec<String> = SetId::ALL.into_iter().filter(is_new).map(describe).collect();
    if !old.can_advance() && new.can_advance() {
        sent.push(format!("{id} is told that it is prepared"));
    }
    if new.abort_sent && !old.abort_sent {
        sent.push(format!("{id} is reported as aborted"));
    }
    if new.commit_sent != old.commit_sent {
        sent.push(format!("{id} is reported as committed"));
    }
    sent
}

fn entry(entry: ModelEntry) -> String {
    let attempt = entry.attempt;
    match entry.kind {
        EntryKind::Write(_) => format!("the write of {attempt}"),
        EntryKind::Intent(_) => format!("the intent of {attempt}"),
        EntryKind::FirstPart(_) => format!("the first part of the intent of {attempt}"),
        EntryKind::Record { .. } => format!("the record of {attempt}"),
        EntryKind::ConditionFailed => format!("the failed condition of {attempt}"),
        EntryKind::CommitRejected => format!("the failed commit of {attempt}"),
        EntryKind::ApplyIntent { .. } => format!("the application of the intent of {attempt}"),
        EntryKind::DiscardIntent => format!("the removal of the intent of {attempt}"),
        EntryKind::RaiseWatermark(revision) => format!("the watermark {revision}"),
        EntryKind::DeleteRecord { .. } => format!("the deletion of the record of {attempt}"),
    }
}
