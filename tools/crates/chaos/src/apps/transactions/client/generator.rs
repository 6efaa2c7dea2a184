//! Generates random transactions.

use tandem_os::clock;
use tandem_sim::rng::Rng;

use super::Recorder;
use crate::apps::transactions::operation::{ACCOUNTS, Operation};

/// The number of lists in use. Every second the oldest is replaced, which bounds their length.
const ACTIVE_LISTS: u64 = 6;

const OPERATIONS_MAX: u64 = 5;

/// A transaction on lists, a transfer, or a read of all accounts.
pub fn transaction(recorder: &Recorder, rng: &mut Rng) -> Vec<Operation> {
    match rng.weighted(&[5, 1, 3, 2]) {
        0 => list_operations(recorder, rng),
        1 => active_lists().map(Operation::ReadList).collect(),
        2 => transfer(rng),
        _ => (0..ACCOUNTS).map(Operation::ReadAccount).collect(),
    }
}

/// Appends and reads, which may use a list repeatedly.
pub fn list_operations(recorder: &Recorder, rng: &mut Rng) -> Vec<Operation> {
    let (first, count) = (active_lists().start, rng.between(2, OPERATIONS_MAX));
    let operation = |_| {
        let list = first + rng.below(ACTIVE_LISTS);
        match rng.below(5) {
            0..3 => Operation::Append { list, element: recorder.new_id() },
            _ => Operation::ReadList(list),
        }
    };
    (0..count).map(operation).collect()
}

/// All processes share the clock, so they agree on these lists.
fn active_lists() -> std::ops::Range<u64> {
    let first = clock::now().0 / 1_000_000_000;
    first..first + ACTIVE_LISTS
}

fn transfer(rng: &mut Rng) -> Vec<Operation> {
    let from = rng.below(ACCOUNTS);
    let to = (from + rng.between(1, ACCOUNTS - 1)) % ACCOUNTS;
    let amount = rng.between(1, 50) as i64;
    vec![
        Operation::Deposit { account: from, amount: -amount },
        Operation::Deposit { account: to, amount },
    ]
}
