//! Goal: a set behaves like a set, random members are uniform and bounded, and costs are
//! logarithmic.
//! Method: seeded random operations on pages of four entries, compared with a `BTreeSet`.

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::memory::MemoryCollection;
use crate::operation::OperationReply;
use crate::test_elements::{element, replayed_bytes, some_elements};

fn run_on(set: &mut MemoryCollection, operation: SetOperation) -> SetReply {
    match set.execute(&Operation::Set(operation)) {
        Ok(OperationReply::Set(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn members_of(set: &mut MemoryCollection, operation: SetOperation) -> Vec<Bytes> {
    match run_on(set, operation) {
        SetReply::Members(members) => members,
        other => panic!("{other:?}"),
    }
}

fn filled(len: u64) -> MemoryCollection {
    let mut set = MemoryCollection::with_page_entries(4);
    run_on(&mut set, SetOperation::Add((0..len).map(element).collect()));
    set
}

#[test]
fn a_set_matches_its_model() {
    for (seed, range) in [(1, 3), (2, 20), (3, 300)] {
        let (mut set, mut model) = (filled(0), BTreeSet::new());
        let mut numbers = SeededNumbers::new(seed);
        for step in 0..1_000 {
            let (members, count) = (some_elements(&mut numbers, range), numbers.below(4));
            let (wanted, operation) = match numbers.below(7) {
                0..3 => {
                    let added = members.iter().filter(|it| model.insert(Bytes::clone(it))).count();
                    (SetReply::Count(added as u64), SetOperation::Add(members))
                }
                3 => {
                    let removed = members.iter().filter(|it| model.remove(*it)).count();
                    (SetReply::Count(removed as u64), SetOperation::Remove(members))
                }
                4 => {
                    let popped = members_of(&mut set, SetOperation::Pop { count, seed: step });
                    assert_eq!(popped.len(), model.len().min(count as usize));
                    assert!(popped.iter().all(|it| model.remove(it)));
                    (SetReply::Count(model.len() as u64), SetOperation::Len)
                }
                _ => {
                    let contained = members.iter().map(|it| model.contains(it)).collect();
                    (SetReply::Contained(contained), SetOperation::Contains(members))
                }
            };
            assert_eq!(run_on(&mut set, operation), wanted, "seed {seed}");
            assert_eq!(set.header.is_none(), model.is_empty());
        }
        assert_eq!(BTreeSet::from_iter(members_of(&mut set, SetOperation::Members)), model);
        assert!(set.has_exactly_its_pages());
    }
}

#[test]
fn a_small_set_of_integers_is_sorted() {
    let (mut set, sorted) =
        (filled(0), Vec::from_iter((-50..50).map(|it| Bytes::from(it.to_string()))));
    run_on(&mut set, SetOperation::Add(sorted.iter().rev().cloned().collect()));
    assert_eq!(members_of(&mut set, SetOperation::Members), sorted);
}

#[test]
fn a_pattern_filters_a_scan_and_counts_against_the_limits() {
    let mut set = filled(100);
    set.limits.read_bytes_max = 10_000;
    let scan = |pattern: Bytes| SetOperation::ScanMatching {
        scan: ElementScan { cursor: 0, count: 1 },
        pattern,
    };
    assert_eq!(
        run_on(&mut set, scan("*42".into())),
        SetReply::Page { cursor: 0, members: vec![element(42)] }
    );
    assert_eq!(set.execute(&Operation::Set(scan("*e".repeat(100).into()))), Err(Stop::TooLarge));
}

#[test]
fn random_members_are_uniform_and_bounded() {
    let mut set = filled(10);
    for allows_repeats in [false, true] {
        let mut counts = BTreeMap::new();
        for seed in 0..1_000 {
            let members = members_of(
                &mut set,
                SetOperation::Random(RandomPick { count: 5, allows_repeats, seed }),
            );
            assert!(allows_repeats || BTreeSet::from_iter(&members).len() == 5);
            members.into_iter().for_each(|it| *counts.entry(it).or_insert(0) += 1);
        }
        assert!(
            counts.len() == 10 && counts.values().all(|it| (420..580).contains(it)),
            "{counts:?}"
        );
    }
    let huge = |allows_repeats| {
        SetOperation::Random(RandomPick { count: u64::MAX, allows_repeats, seed: 0 })
    };
    assert_eq!(members_of(&mut set, huge(false)).len(), 10);
    assert_eq!(set.execute(&Operation::Set(huge(true))), Err(Stop::TooLarge));
}

#[test]
fn a_large_pop_rewrites_few_pages() {
    let mut set = filled(3_000);
    let pop = |count| SetOperation::Pop { count, seed: 7 };
    for count in [1, 1_000, 2_000] {
        assert!(set.cost(&Operation::Set(pop(count))).0 <= 20, "{count}");
    }
    assert!(replayed_bytes(&set, &Operation::Set(pop(100))) > 2_000);
    assert!(replayed_bytes(&set, &Operation::Set(pop(2_000))) < 2_000);
    let mut members = members_of(&mut set, pop(2_000));
    members.extend(members_of(&mut set, pop(u64::MAX)));
    members.sort();
    assert_eq!(members, Vec::from_iter((0..3_000).map(element)));
    assert_eq!(set, filled(0));
}
