//! Goal: the list-append checker accepts exactly the strictly serializable histories.
//! Method: the classic anomalies by hand, and a comparison with brute force on random histories.

use std::collections::BTreeMap;

use tandem_history::list_append::{
    ListAnomaly, ListOperation, ListOutcome, ListTransaction, check_lists,
};

fn append(key: u64, element: u64) -> ListOperation {
    ListOperation::Append { key, element }
}

fn read(key: u64, list: &[u64]) -> ListOperation {
    ListOperation::Read { key, list: list.to_vec() }
}

fn during(started: u64, ended: u64, operations: &[ListOperation]) -> ListTransaction {
    let (outcome, operations) = (ListOutcome::Committed(ended), operations.to_vec());
    ListTransaction { started, outcome, connection: None, operations }
}

fn is_cycle(history: &[ListTransaction]) -> bool {
    matches!(check_lists(history), Err(ListAnomaly::Cycle(_)))
}

#[test]
fn a_torn_transaction_is_rejected() {
    let writer = during(0, 9, &[append(1, 1), append(2, 1)]);
    let history =
        |second: &[u64]| [writer.clone(), during(1, 2, &[read(1, &[1]), read(2, second)])];
    assert_eq!(check_lists(&history(&[1])), Ok(()));
    assert_eq!(
        check_lists(&history(&[])).expect_err("it is torn").to_string(),
        "dependency cycle: T0 --its append to list 1 was read by--> T1 --did not see the append to \
         list 2 by--> T0"
    );
    let mut unknown = history(&[]);
    unknown[0].outcome = ListOutcome::Unknown;
    assert!(is_cycle(&unknown));
}

#[test]
fn a_stale_read_and_write_skew_are_rejected() {
    assert!(is_cycle(&[during(0, 1, &[append(1, 1)]), during(2, 3, &[read(1, &[])])]));
    let skewed = |reads, writes| during(0, 9, &[read(reads, &[]), append(writes, 1)]);
    assert!(is_cycle(&[skewed(1, 2), skewed(2, 1)]));
}

#[test]
fn a_reordered_pipeline_is_rejected() {
    let mut history = [during(0, 9, &[append(1, 1)]), during(0, 9, &[read(1, &[])])];
    assert_eq!(check_lists(&history), Ok(()));
    history.iter_mut().for_each(|it| it.connection = Some(7));
    assert!(is_cycle(&history));
}

/// Whether the transactions in `left` can follow `lists` in some order.
fn has_serial_order(
    history: &[ListTransaction],
    left: &[usize],
    lists: &BTreeMap<u64, Vec<u64>>,
) -> bool {
    let ended = |index: usize| {
        if let ListOutcome::Committed(at) = history[index].outcome { Some(at) } else { None }
    };
    let precedes = |one: usize, other: usize| {
        let is_sent_before = one < other
            && history[one].connection.is_some()
            && history[one].connection == history[other].connection;
        ended(one).is_some_and(|at| at < history[other].started || is_sent_before)
    };
    left.iter().all(|&it| ended(it).is_none())
        || left.iter().filter(|&&next| !left.iter().any(|&it| precedes(it, next))).any(|&next| {
            let mut lists = lists.clone();
            let fits = history[next].operations.iter().all(|operation| match operation {
                ListOperation::Append { key, element } => {
                    lists.entry(*key).or_default().push(*element);
                    true
                }
                ListOperation::Read { key, list } => {
                    ended(next).is_none() || lists.entry(*key).or_default() == list
                }
            });
            let others: Vec<usize> = left.iter().copied().filter(|&it| it != next).collect();
            fits && has_serial_order(history, &others, &lists)
        })
}

#[test]
fn the_checker_agrees_with_brute_force() {
    let mut state = 1_u64;
    let mut below = |limit: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % limit
    };
    let mut verdicts = [0; 2];
    for _ in 0..20_000 {
        // A serial execution, with occasional wrong reads, outcomes and times.
        let (mut lists, mut history, mut element) = ([Vec::new(), Vec::new()], Vec::new(), 0);
        for instant in 0..2 + below(4) {
            let mut operations = Vec::new();
            for _ in 0..=below(3) {
                let key = below(2);
                let list = &mut lists[key as usize];
                if below(2) == 0 {
                    element += 1;
                    list.extend((below(12) > 0).then_some(element));
                    operations.push(append(key, element));
                } else {
                    let missing = usize::from(below(12) == 0);
                    operations.push(read(key, &list[..list.len().saturating_sub(missing)]));
                }
            }
            let started = (instant + 3).saturating_sub(below(4));
            let mut transaction = during(started, instant + 3 + below(4), &operations);
            transaction.connection = (below(2) == 0).then_some(0);
            match below(20) {
                0 => transaction.outcome = ListOutcome::Aborted,
                1..=3 => transaction.outcome = ListOutcome::Unknown,
                _ => {}
            }
            history.insert(history.len().saturating_sub(usize::from(below(8) == 0)), transaction);
        }
        let possible: Vec<usize> =
            (0..history.len()).filter(|&it| history[it].outcome != ListOutcome::Aborted).collect();
        let is_valid = has_serial_order(&history, &possible, &BTreeMap::new());
        assert_eq!(check_lists(&history).is_ok(), is_valid, "{history:?}");
        verdicts[usize::from(is_valid)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 4_000), "{verdicts:?}");
}
