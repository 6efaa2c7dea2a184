//! The recovery time after each power cut: from the restart to the first acknowledged write, and to
//! an acknowledged write on every key set.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::load::{OpSample, OpStatus};
use crate::nemesis::FaultKind;
use crate::run::RunTrace;

/// The recovery times of a run. A recovery that the next fault interrupted is omitted.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RecoveryTimes {
    /// To the first acknowledged write, ascending.
    pub first: Vec<Span>,
    /// To an acknowledged write on every key set, ascending.
    pub all: Vec<Span>,
}

impl RecoveryTimes {
    pub fn of(trace: &RunTrace) -> RecoveryTimes {
        let mut times = RecoveryTimes::default();
        for (number, cut) in trace.faults.iter().enumerate() {
            let Some(start) = cut.end.filter(|_| cut.kind == FaultKind::Power) else { continue };
            let until = trace.faults.get(number + 1).map_or(trace.end, |next| next.begin);
            let first_writes = first_writes(&trace.samples, start, until);
            times.first.extend(first_writes.values().min().map(|it| it.since(start)));
            if first_writes.len() == usize::from(trace.key_sets) {
                times.all.extend(first_writes.values().max().map(|it| it.since(start)));
            }
        }
        times.first.sort_unstable();
        times.all.sort_unstable();
        times
    }

    pub fn describe(&self) -> String {
        let both = |of: &[Span]| format!("median {}, worst {} ms", ms(median(of)), ms(worst(of)));
        format!(
            "from the start of all processes to the first acknowledged write {} ({} cuts); to one \
             on every key set {} ({} cuts)",
            both(&self.first),
            self.first.len(),
            both(&self.all),
            self.all.len()
        )
    }

    pub fn value(&self) -> Value {
        let each = |of: &[Span]| {
            json!({
                "cuts": of.len(), "median_ms": median(of).as_millis(),
                "worst_ms": worst(of).as_millis(),
            })
        };
        json!({"first_write": each(&self.first), "every_key_set": each(&self.all)})
    }
}

/// The time of each key set's first acknowledged write between two times.
fn first_writes(samples: &[OpSample], from: Time, until: Time) -> BTreeMap<KeySet, Time> {
    let mut first_writes: BTreeMap<KeySet, Time> = BTreeMap::new();
    let counts = |it: &&OpSample| {
        it.is_write && it.status == OpStatus::Ok && (from..until).contains(&it.answered)
    };
    for sample in samples.iter().filter(counts) {
        let first = first_writes.entry(sample.set).or_insert(sample.answered);
        *first = (*first).min(sample.answered);
    }
    first_writes
}

fn median(sorted: &[Span]) -> Span {
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

fn worst(sorted: &[Span]) -> Span {
    sorted.last().copied().unwrap_or_default()
}

fn ms(span: Span) -> u64 {
    span.as_millis()
}

#[cfg(test)]
mod tests {
    //! Goal: recovery time runs from the restart to the first write, and only until the next power
    //! cut.
    //! Method: synthetic writes to two key sets, some before the restart and some after the next
    //! cut.

    use super::*;
    use crate::nodes::Node;

    #[test]
    fn first_writes_are_found_between_two_cuts() {
        let at = |ms: u64| Time(ms * 1_000_000);
        let write = |set: u16, ms: u64| OpSample {
            client: Node::Client(1),
            set: KeySet(set),
            is_write: true,
            sent: at(ms - 1),
            answered: at(ms),
            status: OpStatus::Ok,
        };
        let failed = OpSample { status: OpStatus::Unknown, ..write(1, 110) };
        let read = OpSample { is_write: false, ..write(1, 110) };
        let samples = [write(0, 99), write(0, 130), write(0, 120), failed, read, write(1, 200)];
        assert_eq!(
            first_writes(&samples, at(100), at(200)),
            BTreeMap::from([(KeySet(0), at(120))])
        );
        let both = BTreeMap::from([(KeySet(0), at(120)), (KeySet(1), at(200))]);
        assert_eq!(first_writes(&samples, at(100), at(201)), both);
        let spans = [1, 2, 9].map(Span::from_millis);
        assert_eq!((ms(median(&spans)), ms(worst(&spans))), (2, 9));
    }
}
