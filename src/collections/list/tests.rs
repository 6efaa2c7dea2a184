//! Goal: a list behaves like a `VecDeque`, a replay makes the same change as its search, and the
//! cost of an operation is logarithmic in the length of the list.
//! Method: seeded random operations on pages of four elements, compared with a model; and the
//! rounds and pages that operations need on a long list.

use std::collections::VecDeque;

use super::ListEnd::{Left, Right};
use super::*;
use crate::collection::{CollectionLimits, ExecutionContext};
use crate::execution::execute;
use crate::memory::MemoryCollection;
use crate::operation::OperationReply;

const EVERYTHING: ListOperation = ListOperation::Range { start: 0, stop: -1 };

struct ListDice(u64);

impl ListDice {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 += 1;
        xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) % limit
    }

    fn end(&mut self) -> ListEnd {
        [Left, Right][self.below(2) as usize]
    }

    fn element(&mut self) -> Bytes {
        let length = if self.below(30) == 0 { 1_500 } else { 1 };
        vec![self.below(8) as u8; length].into()
    }

    fn count(&mut self) -> u64 {
        if self.below(25) == 0 { u64::MAX } else { self.below(6) }
    }

    fn index(&mut self, len: u64) -> i64 {
        match self.below(30) {
            0 => i64::MIN,
            1 => i64::MAX,
            _ => self.below(2 * len + 5) as i64 - len as i64 - 2,
        }
    }

    fn operation(&mut self, len: u64) -> ListOperation {
        let (end, element, count, index) =
            (self.end(), self.element(), self.count(), self.index(len));
        match self.below(40) {
            0 => ListOperation::Len,
            1..4 => ListOperation::Pop { end, count },
            4..6 => ListOperation::Rotate { from: end, to: self.end() },
            6..8 => ListOperation::Get { index },
            8..10 => ListOperation::Set { index, element },
            10..13 => ListOperation::Range { start: index, stop: self.index(len) },
            13 => ListOperation::Trim { start: index, stop: self.index(len) },
            14..17 => ListOperation::Insert { side: end, pivot: self.element(), element },
            17..21 => ListOperation::Remove { element, from: end, count },
            21..25 => {
                let (skipped, compared_max) = (self.below(3), self.count().saturating_mul(9));
                ListOperation::Find { element, from: end, skipped, count, compared_max }
            }
            _ => {
                let elements = (0..self.below(12)).map(|_| self.element()).collect();
                ListOperation::Push { end, elements, only_if_exists: self.below(3) == 0 }
            }
        }
    }
}

#[derive(Clone, Default, PartialEq)]
struct ListModel(VecDeque<Bytes>);

impl ListModel {
    fn push(&mut self, end: ListEnd, element: &Bytes) {
        self.0.insert(if end == Left { 0 } else { self.0.len() }, element.clone());
    }

    fn pop(&mut self, end: ListEnd) -> Option<Bytes> {
        if end == Left { self.0.pop_front() } else { self.0.pop_back() }
    }

    fn indexes(&self, start: i64, stop: i64) -> Vec<usize> {
        let len = self.0.len() as i64;
        let absolute = |index: i64| if index < 0 { index + len } else { index };
        let is_within =
            |index: &usize| (absolute(start)..=absolute(stop)).contains(&(*index as i64));
        (0..self.0.len()).filter(is_within).collect()
    }

    fn range(&self, start: i64, stop: i64) -> Vec<Bytes> {
        self.indexes(start, stop).into_iter().map(|index| self.0[index].clone()).collect()
    }

    fn matches(&self, element: &Bytes, from: ListEnd, compared_max: u64) -> Vec<usize> {
        let mut indexes: Vec<usize> = (0..self.0.len()).collect();
        if from == Right {
            indexes.reverse();
        }
        let compared = indexes.into_iter().take(compared_max as usize);
        compared.filter(|index| self.0[*index] == *element).collect()
    }

    fn run(&mut self, operation: &ListOperation) -> ListReply {
        let is_absent = self.0.is_empty();
        match operation {
            ListOperation::Len => ListReply::Count(self.0.len() as u64),
            ListOperation::Push { end, elements, only_if_exists } => {
                if !(is_absent && *only_if_exists) {
                    elements.iter().for_each(|element| self.push(*end, element));
                }
                self.run(&ListOperation::Len)
            }
            ListOperation::Range { start, stop } => ListReply::Elements(self.range(*start, *stop)),
            ListOperation::Trim { start, stop } => {
                self.0 = self.range(*start, *stop).into();
                ListReply::Done
            }
            ListOperation::Remove { element, from, count } => {
                let mut indexes = self.matches(element, *from, u64::MAX);
                indexes.truncate(*count as usize);
                indexes.sort_unstable();
                indexes.iter().rev().for_each(|index| drop(self.0.remove(*index)));
                ListReply::Count(indexes.len() as u64)
            }
            ListOperation::Find { element, from, skipped, count, compared_max } => {
                let found = self.matches(element, *from, *compared_max).into_iter();
                let found = found.skip(*skipped as usize).take(*count as usize);
                ListReply::Positions(found.map(|index| index as u64).collect())
            }
            _ if is_absent => ListReply::Absent,
            ListOperation::Pop { end, count } => {
                ListReply::Elements((0..*count).map_while(|_| self.pop(*end)).collect())
            }
            ListOperation::Rotate { from, to } => {
                let moved = Vec::from_iter(self.pop(*from));
                self.push(*to, &moved[0]);
                ListReply::Elements(moved)
            }
            ListOperation::Get { index } => match self.range(*index, *index) {
                found if found.is_empty() => ListReply::OutOfRange,
                found => ListReply::Elements(found),
            },
            ListOperation::Set { index, element } => {
                let Some(index) = self.indexes(*index, *index).pop() else {
                    return ListReply::OutOfRange;
                };
                self.0[index] = element.clone();
                ListReply::Done
            }
            ListOperation::Insert { side, pivot, element } => {
                let Some(index) = self.0.iter().position(|it| it == pivot) else {
                    return ListReply::NoPivot;
                };
                self.0.insert(index + usize::from(*side == Right), element.clone());
                self.run(&ListOperation::Len)
            }
            ListOperation::InsertAt { .. } | ListOperation::RemoveRuns(_) => {
                unreachable!("they are tested as replays")
            }
        }
    }
}

fn apply(list: &mut MemoryCollection, operation: ListOperation) -> ListReply {
    match list.execute(&Operation::List(operation)) {
        Ok(OperationReply::List(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

/// The replay of an operation that runs without limits, as in a client transaction.
fn replay_of(list: &MemoryCollection, operation: ListOperation) -> Option<Operation> {
    let limits = CollectionLimits { read_entries_max: u64::MAX, ..list.limits };
    let context = ExecutionContext { limits, ..list.context(list) };
    let executed = execute(&Operation::List(operation), list.stored(), context);
    executed.expect("the list is valid").change?.replay
}

fn list_of(len: u64, element: impl Fn(u64) -> String) -> MemoryCollection {
    let mut list = MemoryCollection::default();
    let elements = (0..len).map(|index| element(index).into()).collect();
    assert_eq!(apply(&mut list, ListOperation::push(Right, elements)), ListReply::Count(len));
    list
}

#[test]
fn a_list_is_a_deque() {
    let (mut replays, mut pages_max) = (0, 0);
    for seed in 0..3 {
        let (mut dice, mut model) = (ListDice(seed << 32), ListModel::default());
        let mut list = MemoryCollection::with_page_entries(4);
        for _ in 0..1_000 {
            let operation = dice.operation(model.0.len() as u64);
            let (mut before, model_before) = (list.clone(), model.clone());
            assert_eq!(apply(&mut list, operation.clone()), model.run(&operation), "{operation:?}");
            assert_eq!(apply(&mut list, EVERYTHING), model.run(&EVERYTHING), "{operation:?}");
            assert_eq!(list.header.is_none(), model.0.is_empty());
            assert!(list.has_exactly_its_pages());
            if model == model_before && !matches!(operation, ListOperation::Rotate { .. }) {
                assert_eq!(list, before, "{operation:?}");
            }
            if let Some(replay) = replay_of(&before, operation) {
                before.execute(&replay).expect("the list is valid");
                assert_eq!(before, list);
                replays += 1;
            }
            pages_max = pages_max.max(list.pages.len());
        }
    }
    assert!(replays > 200 && pages_max > 50, "{replays} {pages_max}");
}

#[test]
fn operations_read_few_pages_of_a_long_list() {
    let list = list_of(8_000, |index| index.to_string());
    let element = Bytes::from("7990");
    for operation in [
        ListOperation::push(Left, vec![element.clone(); 500]),
        ListOperation::Pop { end: Right, count: 40 },
        ListOperation::Rotate { from: Right, to: Left },
        ListOperation::Get { index: 4_000 },
        ListOperation::Set { index: -4_000, element: element.clone() },
        ListOperation::Range { start: 4_000, stop: 4_040 },
        ListOperation::Trim { start: 2_000, stop: 6_000 },
        ListOperation::Insert { side: Left, pivot: "9".into(), element: element.clone() },
        ListOperation::Remove { element: element.clone(), from: Right, count: 1 },
    ] {
        let (rounds, pages) = list.cost(&Operation::List(operation.clone()));
        assert!(rounds <= 8 && pages <= 8, "{operation:?}: {rounds} rounds, {pages} pages");
    }
    assert_eq!(list.cost(&Operation::List(ListOperation::Len)), (1, 0));
}

#[test]
fn a_search_beyond_the_limits_is_replayed_in_few_rounds() {
    let is_match = |index: u64| index % 100 == 7 || (2_000..4_000).contains(&index);
    let mut list = list_of(8_000, |index| if is_match(index) { "x" } else { "y" }.to_owned());
    list.limits.read_entries_max = 1_000;
    let remove = ListOperation::Remove { element: "x".into(), from: Left, count: u64::MAX };
    assert_eq!(list.execute(&Operation::List(remove.clone())), Err(Stop::TooLarge));
    let replay = replay_of(&list, remove).expect("a search has a replay");
    let (rounds, pages) = list.cost(&replay);
    assert!(rounds <= 4 && pages < 90, "{rounds} rounds, {pages} pages");
    assert_eq!(list.execute(&replay), Ok(OperationReply::List(ListReply::Count(2_060))));
}

#[test]
fn trimming_does_not_read_large_elements() {
    let list = list_of(200, |_| "x".repeat(2_000));
    let (rounds, pages) = list.cost(&Operation::List(ListOperation::Trim { start: 50, stop: 140 }));
    assert!(rounds <= 4 && pages <= 4, "{rounds} rounds, {pages} pages");
}

#[test]
fn ranks_beyond_the_list_change_nothing() {
    let mut list = list_of(3, |index| index.to_string());
    let before = list.clone();
    let run = |kept, removed| ListRun { kept, removed };
    for operation in [
        ListOperation::InsertAt { rank: 4, element: "x".into() },
        ListOperation::RemoveRuns(vec![run(0, 1), run(1, 2)]),
        ListOperation::RemoveRuns(vec![run(1, 1), run(u64::MAX, 1)]),
    ] {
        assert_eq!(apply(&mut list, operation), ListReply::OutOfRange);
    }
    assert_eq!(list, before);
}
