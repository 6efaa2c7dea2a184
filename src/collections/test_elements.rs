//! Elements and checks that the tests of hashes, sets and sorted sets share.

use bytes::Bytes;

use crate::collection::{CollectionLimits, ExecutionContext};
use crate::execution::execute;
use crate::memory::MemoryCollection;
use crate::operation::Operation;
use crate::random::SeededNumbers;

pub fn element(number: u64) -> Bytes {
    format!("e{number:05}").into()
}

/// Up to four of the first `range` elements, possibly with repeats.
pub fn some_elements(numbers: &mut SeededNumbers, range: u64) -> Vec<Bytes> {
    (0..=numbers.below(4)).map(|_| element(numbers.below(range))).collect()
}

/// The size of the rows that a write changes, under limits like those of a primary. The write is
/// first executed without limits, and then replayed, which must make the same change.
pub fn replayed_bytes(stored: &MemoryCollection, operation: &Operation) -> usize {
    let change = |operation: &Operation, limits| {
        let context = ExecutionContext { limits, ..stored.context(stored) };
        let executed = execute(operation, stored.stored(), context).expect("within limits");
        executed.change.expect("a change")
    };
    let first = change(operation, stored.limits);
    let limits = CollectionLimits { read_entries_max: 1_500, ..stored.limits };
    let replayed = change(first.replay.as_ref().unwrap_or(operation), limits);
    assert_eq!((&first.header, &first.pages), (&replayed.header, &replayed.pages));
    first.pages.iter().filter_map(|it| it.1.as_ref()).map(Bytes::len).sum()
}

/// The size of all pages, divided by `len`.
pub fn bytes_per_element(stored: &MemoryCollection, len: u64) -> u64 {
    stored.pages.values().map(|it| it.len() as u64).sum::<u64>() / len
}
