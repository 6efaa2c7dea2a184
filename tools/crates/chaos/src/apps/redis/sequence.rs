//! Checks commands that each take the next position of one key: `INCR`, and `APPEND` of an entry
//! with a unique ID. The reply of such a command reveals its position, so no search is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use redis_protocol::resp2::types::OwnedFrame;
use tandem_protocol::time::Time;

use super::connection::{CommandOutcome, integer};

const ENTRY_BYTES: usize = 10;

/// A command as its client saw it.
#[derive(Clone, Copy, Debug)]
pub struct SequencedCall {
    /// Unique, and increasing in the order in which a connection sends its commands.
    pub id: u64,
    /// Identifies the connection: a workload has one writer at each sidecar.
    pub sidecar: u8,
    pub sent: Time,
    pub answered: Time,
    /// The position counts from 1.
    pub outcome: CommandOutcome<u64>,
}

/// A new ID, from 1 on.
pub fn new_id() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

/// The text that the call `id` appends.
pub fn entry(id: u64) -> String {
    format!("{id:0digits$},", digits = ENTRY_BYTES - 1)
}

/// The IDs in a log; none if it is malformed.
pub fn entries(log: &str) -> Option<Vec<u64>> {
    let ids = log.split_terminator(',').map(|it| it.parse().ok()).collect::<Option<Vec<u64>>>()?;
    (ids.len() * ENTRY_BYTES == log.len()).then_some(ids)
}

/// The position of an entry, from the reply to its `APPEND`.
pub fn position(reply: &OwnedFrame) -> Option<u64> {
    let (length, entry) = (integer(reply)?, ENTRY_BYTES as u64);
    length.is_multiple_of(entry).then_some(length / entry)
}

/// Checks the increments of a counter whose final value is `value`.
pub fn check_counter(calls: &[SequencedCall], value: u64) -> Vec<String> {
    let mut failures = check_positions(calls, value);
    let possible =
        calls.iter().filter(|it| it.outcome != CommandOutcome::NotApplied).count() as u64;
    if value > possible {
        failures.push(format!(
            "duplicated: the counter is {value}, but at most {possible} increments were applied"
        ));
    }
    failures
}

/// Checks the appends to a log whose final value is `log`.
pub fn check_log(calls: &[SequencedCall], log: &str) -> Vec<String> {
    let Some(ids) = entries(log) else { return vec![format!("malformed: {log:?}")] };
    let mut failures = check_positions(calls, ids.len() as u64);
    let outcomes: BTreeMap<u64, CommandOutcome<u64>> =
        calls.iter().map(|it| (it.id, it.outcome)).collect();
    let mut seen = BTreeSet::new();
    for (position, id) in (1..).zip(ids) {
        let is_first = seen.insert(id);
        failures.push(match outcomes.get(&id) {
            _ if !is_first => format!("duplicated: entry {id} was appended twice"),
            None => format!("entry {id} was never sent"),
            Some(CommandOutcome::NotApplied) => {
                format!("entry {id} exists, but was reported as failed")
            }
            Some(&CommandOutcome::Applied(reported)) if reported != position => {
                format!("entry {id} is at position {position}, but was reported at {reported}")
            }
            Some(CommandOutcome::Applied(_) | CommandOutcome::Uncertain) => continue,
        });
    }
    let lost = calls.iter().filter(|it| it.outcome.applied().is_some() && !seen.contains(&it.id));
    failures.extend(lost.map(|it| format!("lost: the acknowledged entry {} is missing", it.id)));
    failures
}

/// Checks that acknowledged calls have distinct positions up to `last`, in an order that respects
/// each connection and real time.
fn check_positions(calls: &[SequencedCall], last: u64) -> Vec<String> {
    let mut applied: Vec<(u64, &SequencedCall)> =
        calls.iter().filter_map(|it| Some((it.outcome.applied()?, it))).collect();
    applied.sort_by_key(|it| it.0);
    let mut failures = Vec::new();
    for (index, &(position, call)) in applied.iter().enumerate() {
        if !(1..=last).contains(&position) {
            failures
                .push(format!("lost: position {position} was acknowledged, the last is {last}"));
        }
        for &(later_position, later) in &applied[index + 1..] {
            let precedes =
                later.answered < call.sent || (later.sidecar == call.sidecar && later.id < call.id);
            if later_position == position {
                failures.push(format!("lost: position {position} was acknowledged twice"));
            } else if precedes {
                failures.push(format!(
                    "reordered: command {} got position {later_position}, and the later command \
                     {} got {position}",
                    later.id, call.id
                ));
            }
        }
    }
    failures
}

#[cfg(test)]
pub mod tests {
    //! Goal: every lost, duplicated or reordered command fails, and every allowed outcome passes.
    //! Method: a pipeline with each kind of outcome, and final values with one defect at a time.

    use super::CommandOutcome::{Applied, NotApplied, Uncertain};
    use super::*;

    /// One pipeline of sidecar 1; the IDs count from 1.
    pub fn pipeline(outcomes: &[CommandOutcome<u64>]) -> Vec<SequencedCall> {
        let call = |(id, &outcome)| SequencedCall {
            id,
            sidecar: 1,
            sent: Time(1),
            answered: Time(2),
            outcome,
        };
        (1..).zip(outcomes).map(call).collect()
    }

    pub fn log(ids: &[u64]) -> String {
        ids.iter().copied().map(entry).collect()
    }

    #[track_caller]
    pub fn fails(failures: &[String], expected: &str) {
        assert!(failures.iter().any(|it| it.contains(expected)), "{failures:?}");
    }

    #[test]
    fn a_counter_has_each_acknowledged_increment_and_each_uncertain_one_at_most_once() {
        let calls = pipeline(&[Applied(1), Uncertain, NotApplied, Applied(2)]);
        assert_eq!(check_counter(&calls, 2), [""; 0]);
        assert_eq!(check_counter(&calls, 3), [""; 0]);
        fails(&check_counter(&calls, 1), "lost");
        fails(&check_counter(&calls, 4), "duplicated");
        fails(&check_counter(&pipeline(&[Applied(1), Applied(1)]), 2), "acknowledged twice");
    }

    #[test]
    fn positions_follow_the_connection_and_real_time() {
        let mut calls = pipeline(&[Applied(2), Applied(1)]);
        fails(&check_counter(&calls, 2), "reordered");
        calls[1].sidecar = 2;
        assert_eq!(check_counter(&calls, 2), [""; 0], "concurrent connections have no order");
        (calls[1].sent, calls[1].answered) = (Time(3), Time(4));
        fails(&check_counter(&calls, 2), "reordered");
    }

    #[test]
    fn a_log_has_each_acknowledged_entry_once_at_its_position() {
        let calls = pipeline(&[Applied(1), Uncertain, NotApplied, Applied(2)]);
        let check = |ids: &[u64]| check_log(&calls, &log(ids));
        assert_eq!(check(&[1, 4]), [""; 0]);
        assert_eq!(check(&[1, 4, 2]), [""; 0], "an uncertain command may be applied late");
        fails(&check(&[1, 2]), "entry 4 is missing");
        fails(&check(&[1, 4, 2, 2]), "duplicated");
        fails(&check(&[1, 4, 3]), "reported as failed");
        fails(&check(&[1, 4, 9]), "never sent");
        fails(&check(&[4, 1]), "was reported at");
        fails(&check_log(&calls, "1,4,"), "malformed");
    }
}
