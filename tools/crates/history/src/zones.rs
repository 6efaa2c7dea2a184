//! The zone checker, for read/write registers with unique values.
//!
//! All operations on one value are consecutive in a linearization: its put, then the reads that
//! returned it. If their latest invocation is after their earliest return, the key must have held
//! this value between the two: a *forward zone*. Otherwise they all overlap in a *backward zone*,
//! from the latest invocation to the earliest return, and can take effect together at any instant
//! in it. A linearization exists if and only if no read returns before its put is invoked, no two
//! forward zones overlap, and no backward zone lies within a forward zone (Gibbons and Korach,
//! "Testing Shared Memories", 1997; zones after Golab, Li and Shah, 2011). The cost is a sort, for
//! any number of clients and unknown writes: an unknown put simply has no return.

use std::collections::HashMap;

use crate::operation::{Operation, Reply, Request, Text};
use crate::verdict::{KeyResult, Violation};

/// A value, or the initial absence, with the operations on it.
struct ValueCluster<'a> {
    /// `None` for the initial absence, or if no put wrote the value.
    put: Option<&'a Operation>,
    /// The earliest return, and its operation.
    ended: Option<(u64, &'a Operation)>,
    /// The latest invocation, and its operation.
    began: Option<(u64, &'a Operation)>,
}

impl<'a> ValueCluster<'a> {
    fn new() -> ValueCluster<'a> {
        ValueCluster { put: None, ended: None, began: None }
    }

    fn add(&mut self, operation: &'a Operation) {
        if let Some(at) = operation.return_ns()
            && self.ended.is_none_or(|(first, _)| at < first)
        {
            self.ended = Some((at, operation));
        }
        if self.began.is_none_or(|(last, _)| last < operation.invoke_ns) {
            self.began = Some((operation.invoke_ns, operation));
        }
    }
}

/// An interval, with the operations at its ends.
#[derive(Clone, Copy)]
struct Zone<'a> {
    /// None means before all operations.
    low: Option<u64>,
    high: u64,
    ends: [&'a Operation; 2],
}

/// Checks the operations of one key.
#[must_use]
pub fn check_key(operations: &[&Operation]) -> KeyResult {
    let mut clusters: HashMap<&Text, ValueCluster<'_>> = HashMap::new();
    // The initial absence counts as a value from before all operations.
    let mut absent = ValueCluster::new();
    for &operation in operations {
        match &operation.request {
            Request::Get => {}
            Request::Put { value } => {
                if operation.answer().is_none() && !operation.is_ambiguous() {
                    continue;
                }
                let cluster = clusters.entry(value).or_insert_with(ValueCluster::new);
                if let Some(other) = cluster.put.replace(operation) {
                    let both = format!("lines {} and {}", other.line, operation.line);
                    return KeyResult::Unsupported(format!("{both} put the same value"));
                }
                cluster.add(operation);
            }
            Request::Delete | Request::Cas { .. } | Request::Incr { .. } => {
                return KeyResult::Unsupported("not only put and get".to_owned());
            }
        }
    }
    for &operation in operations {
        match operation.answer().map(|it| &it.reply) {
            Some(Reply::Value(None)) => absent.add(operation),
            Some(Reply::Value(Some(value))) => {
                let Some(cluster) = clusters.get_mut(value) else {
                    let message = "it found a value that no put stored, or whose put failed";
                    return KeyResult::Violated(Violation::of(message, &[operation]));
                };
                cluster.add(operation);
            }
            _ => {}
        }
    }
    match zones(clusters, &absent).and_then(|(forward, backward)| disjoint(forward, &backward)) {
        Ok(()) => KeyResult::Accepted,
        Err(violation) => KeyResult::Violated(violation),
    }
}

type Zones<'a> = (Vec<Zone<'a>>, Vec<Zone<'a>>);

/// The forward and the backward zones.
fn zones<'a>(
    clusters: HashMap<&Text, ValueCluster<'a>>,
    absent: &ValueCluster<'a>,
) -> Result<Zones<'a>, Violation> {
    let (mut forward, mut backward) = (Vec::new(), Vec::new());
    if let Some((high, last)) = absent.began {
        forward.push(Zone { low: None, high, ends: [last, last] });
    }
    for cluster in clusters.into_values() {
        // An unknown put that was never read has no known return, and may come at any later time.
        let (Some(put), Some((first, ended)), Some((last, began))) =
            (cluster.put, cluster.ended, cluster.began)
        else {
            continue;
        };
        if first < put.invoke_ns {
            let message = "the first found a value before its put, the second, was sent";
            return Err(Violation::of(message, &[ended, put]));
        }
        if first < last {
            forward.push(Zone { low: Some(first), high: last, ends: [ended, began] });
        } else {
            backward.push(Zone { low: Some(last), high: first, ends: [began, ended] });
        }
    }
    Ok((forward, backward))
}

/// Checks that no two forward zones overlap, and that none contains a backward one.
fn disjoint(mut forward: Vec<Zone<'_>>, backward: &[Zone<'_>]) -> Result<(), Violation> {
    forward.sort_by_key(|it| (it.low, it.high));
    for pair in forward.windows(2) {
        let [one, two] = pair else { continue };
        if two.low < Some(one.high) {
            let message = "the key held one value from the end of the first to the beginning of \
                         the second, and another from the end of the third to the beginning of \
                         the fourth; these overlap";
            let [a, b] = one.ends;
            let [c, d] = two.ends;
            return Err(Violation::of(message, &[a, b, c, d]));
        }
    }
    for zone in backward {
        // Forward zones are disjoint here, so only the last one that begins earlier can contain it.
        let after = forward.partition_point(|it| it.low < zone.low);
        let Some(around) = after.checked_sub(1).map(|index| &forward[index]) else { continue };
        if zone.high < around.high {
            let message = "the third can only be ordered between the first and the second, and \
                           the key held another value all that time";
            let [a, b] = around.ends;
            return Err(Violation::of(message, &[a, b, zone.ends[0]]));
        }
    }
    Ok(())
}
