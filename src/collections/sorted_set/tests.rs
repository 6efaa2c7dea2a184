//! Goal: a sorted set behaves like a sorted vector, also while its index has stale entries, and
//! costs are logarithmic.
//! Method: seeded random operations on pages of four entries, compared with a map.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};

use super::*;
use crate::header::CollectionHeader;
use crate::memory::MemoryCollection;
use crate::operation::OperationReply;
use crate::random::SeededNumbers;
use crate::test_elements::{bytes_per_element, element, replayed_bytes, some_elements};

const SCORES: [f64; 9] =
    [f64::NEG_INFINITY, -1e300, -1.5, -0.0, 0.0, 5e-324, 0.1, 2.0, f64::INFINITY];

fn run_on(set: &mut MemoryCollection, operation: SortedSetOperation) -> SortedSetReply {
    match set.execute(&Operation::SortedSet(operation)) {
        Ok(OperationReply::SortedSet(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

/// Adds elements whose score is their number times `factor`.
fn add(numbers: Range<u64>, factor: f64) -> SortedSetOperation {
    let members = numbers.map(|it| ScoredMember { member: element(it), score: it as f64 * factor });
    SortedSetOperation::Add { members: members.collect(), condition: ScoreCondition::default() }
}

fn remove_ranks(start: i64, stop: i64) -> SortedSetOperation {
    SortedSetOperation::RemoveRange(MemberRange::Rank { start, stop })
}

fn index_len(set: &MemoryCollection) -> u64 {
    let header = CollectionHeader::decode(&set.header.as_ref().expect("a header").1);
    header.expect("a valid header").roots[entries::INDEX_TREE].len()
}

#[derive(Default)]
struct ModelSortedSet(BTreeMap<Bytes, f64>);

impl ModelSortedSet {
    fn sorted(&self, is_reversed: bool) -> Vec<ScoredMember> {
        let members = self.0.iter().map(|it| ScoredMember { member: it.0.clone(), score: *it.1 });
        let mut members: Vec<ScoredMember> = members.collect();
        members.sort_by(|one, other| one.score.partial_cmp(&other.score).expect("no NaN"));
        if is_reversed {
            members.reverse();
        }
        members
    }

    fn select(&self, range: &MemberRange, is_reversed: bool) -> Vec<ScoredMember> {
        let absolute = |rank: i64| if rank < 0 { rank + self.0.len() as i64 } else { rank };
        let bound = |bound: &ScoreBound| match *bound {
            ScoreBound::Included(score) => Bound::Included(score),
            ScoreBound::Excluded(score) => Bound::Excluded(score),
        };
        let contains = |(rank, it): &(i64, ScoredMember)| match range {
            MemberRange::Rank { start, stop } => {
                (absolute(*start)..=absolute(*stop)).contains(rank)
            }
            MemberRange::Score { min, max } => (bound(min), bound(max)).contains(&it.score),
            MemberRange::Lex { .. } => unreachable!("the model has no lexicographical ranges"),
        };
        (0..).zip(self.sorted(is_reversed)).filter(contains).map(|it| it.1).collect()
    }

    fn allows(&self, member: &Bytes, new: f64, condition: ScoreCondition) -> bool {
        match self.0.get(member) {
            None => !condition.only_existing,
            Some(_) if condition.only_new => false,
            Some(old) if condition.only_greater => new.is_nan() || new > *old,
            Some(old) => !condition.only_less || new.is_nan() || new < *old,
        }
    }

    fn remove(&mut self, members: &[ScoredMember]) -> u64 {
        members.iter().filter_map(|it| self.0.remove(&it.member)).count() as u64
    }

    fn run(&mut self, operation: &SortedSetOperation) -> SortedSetReply {
        use {SortedSetOperation as Op, SortedSetReply as Reply};
        match operation {
            Op::Scores(members) => {
                Reply::Scores(members.iter().map(|it| self.0.get(it).copied()).collect())
            }
            Op::Rank { member, is_reversed } => {
                let found = (0..).zip(self.sorted(*is_reversed)).find(|it| it.1.member == member);
                Reply::Rank(found.map(|(rank, it)| (rank, it.score)))
            }
            Op::Count(range) => Reply::Count(self.select(range, false).len() as u64),
            Op::Range { range, is_reversed, offset, limit } => {
                let members = self.select(range, *is_reversed).into_iter();
                Reply::Members(members.skip(*offset as usize).take(*limit as usize).collect())
            }
            Op::Add { members, condition } => {
                let (mut added, mut updated) = (0, 0);
                for it in members {
                    if self.allows(&it.member, it.score, *condition) {
                        let old = self.0.insert(it.member.clone(), it.score);
                        added += u64::from(old.is_none());
                        updated += u64::from(old.is_some_and(|old| old != it.score));
                    }
                }
                Reply::Added { added, updated }
            }
            Op::Increment { member, by, condition } => {
                match self.0.get(member).unwrap_or(&0.0) + by {
                    new if !self.allows(member, new, *condition) => Reply::Score(None),
                    new if new.is_nan() => Reply::NotANumber,
                    new => {
                        self.0.insert(member.clone(), new);
                        Reply::Score(Some(new))
                    }
                }
            }
            Op::Remove(members) => {
                Reply::Count(members.iter().filter_map(|it| self.0.remove(it)).count() as u64)
            }
            Op::RemoveRange(range) => Reply::Count(self.remove(&self.select(range, false))),
            Op::Pop { count, is_reversed } => {
                let mut members = self.sorted(*is_reversed);
                members.truncate(*count as usize);
                self.remove(&members);
                Reply::Members(members)
            }
            _ => unreachable!("not generated"),
        }
    }
}

fn random_operation(numbers: &mut SeededNumbers, elements: u64) -> SortedSetOperation {
    let members = some_elements(numbers, elements);
    let (member, is_reversed) = (members[0].clone(), numbers.below(2) == 0);
    let score = |numbers: &mut SeededNumbers| SCORES[numbers.below(9) as usize];
    let mut bound =
        || [ScoreBound::Included, ScoreBound::Excluded][numbers.below(2) as usize](score(numbers));
    let mut range = MemberRange::Score { min: bound(), max: bound() };
    if numbers.below(2) == 0 {
        let start = numbers.below(40) as i64 - 20;
        range = MemberRange::Rank { start, stop: start + numbers.below(8) as i64 - 2 };
    }
    let (flag, only_existing) = (numbers.below(6), numbers.below(4) == 0);
    let condition = ScoreCondition {
        only_new: flag == 0,
        only_existing,
        only_greater: flag == 1,
        only_less: flag == 2,
    };
    match numbers.below(30) {
        0..12 => {
            let members =
                members.into_iter().map(|member| ScoredMember { member, score: score(numbers) });
            SortedSetOperation::Add { members: members.collect(), condition }
        }
        12..15 => SortedSetOperation::Increment { member, by: score(numbers), condition },
        15..17 => SortedSetOperation::Remove(members),
        17 => SortedSetOperation::RemoveRange(range),
        18 => SortedSetOperation::Pop { count: numbers.below(4), is_reversed },
        19..21 => SortedSetOperation::Rank { member, is_reversed },
        21..23 => SortedSetOperation::Count(range),
        23..26 => SortedSetOperation::Scores(members),
        _ => SortedSetOperation::Range {
            range,
            is_reversed,
            offset: numbers.below(3),
            limit: numbers.below(30),
        },
    }
}

fn scan_all(set: &mut MemoryCollection) -> BTreeMap<Bytes, f64> {
    let (mut cursor, mut seen) = (0, BTreeMap::new());
    loop {
        let reply = run_on(set, SortedSetOperation::Scan(ElementScan { cursor, count: 100 }));
        let SortedSetReply::Page { cursor: next, members } = reply else { panic!("{reply:?}") };
        assert!(members.into_iter().all(|it| seen.insert(it.member, it.score).is_none()));
        cursor = next;
        if cursor == 0 {
            return seen;
        }
    }
}

#[test]
fn a_sorted_set_matches_its_model() {
    for (seed, elements) in [(1, 3), (2, 30), (3, 300)] {
        let (mut set, mut model) =
            (MemoryCollection::with_page_entries(4), ModelSortedSet::default());
        let mut numbers = SeededNumbers::new(seed);
        for _ in 0..1_500 {
            let operation = random_operation(&mut numbers, elements);
            assert_eq!(run_on(&mut set, operation.clone()), model.run(&operation), "{operation:?}");
            assert_eq!(set.header.as_ref().map_or(0, |_| index_len(&set)), model.0.len() as u64);
        }
        assert_eq!(scan_all(&mut set), model.0);
        assert!(set.has_exactly_its_pages());
    }
}

#[test]
fn stale_index_entries_are_invisible_and_are_swept() {
    let (mut set, mut model) = (MemoryCollection::with_page_entries(4), ModelSortedSet::default());
    for operation in [add(0..3_000, 1.0), remove_ranks(100, 1_899)] {
        assert_eq!(run_on(&mut set, operation.clone()), model.run(&operation));
    }
    assert!(index_len(&set) > 2_900);
    assert_eq!(scan_all(&mut set), model.0);
    let mut numbers = SeededNumbers::new(1);
    for _ in 0..200 {
        let operation = random_operation(&mut numbers, 3_000);
        if !matches!(operation, SortedSetOperation::RemoveRange(MemberRange::Score { .. })) {
            assert_eq!(run_on(&mut set, operation.clone()), model.run(&operation), "{operation:?}");
        }
    }
    assert!(index_len(&set) <= model.0.len() as u64 * 4 / 3 + 5);
    assert_eq!(scan_all(&mut set), model.0);
    // When few members remain, the index is rebuilt.
    assert_eq!(run_on(&mut set, remove_ranks(5, -6)), model.run(&remove_ranks(5, -6)));
    assert_eq!(index_len(&set), 10);
    let lookup = SortedSetOperation::Scores((0..3_000).map(element).collect());
    assert_eq!(run_on(&mut set, lookup.clone()), model.run(&lookup));
    assert!(set.has_exactly_its_pages());
}

#[test]
fn lexicographical_ranges_need_only_ordered_members() {
    use LexBound::{Excluded, Highest, Included, Lowest};
    for factor in [0.0, 1.0] {
        let mut set = MemoryCollection::with_page_entries(4);
        run_on(&mut set, add(0..50, factor));
        for (min, max, count) in [
            (Lowest, Highest, 50),
            (Highest, Lowest, 0),
            (Included(element(10)), Included(element(20)), 11),
            (Excluded(element(10)), Excluded(element(20)), 9),
            (Excluded(element(10)), Included(element(10)), 0),
            (Included("".into()), Excluded("e0001".into()), 10),
            (Excluded(element(48)), Highest, 1),
        ] {
            let operation = SortedSetOperation::Count(MemberRange::Lex { min, max });
            assert_eq!(run_on(&mut set, operation), SortedSetReply::Count(count));
        }
    }
}

#[test]
fn nan_is_refused() {
    let (mut set, nan) =
        (MemoryCollection::default(), ScoreBound::Included(f64::from_bits(u64::MAX >> 1)));
    for operation in [
        add(0..2, f64::INFINITY),
        SortedSetOperation::Count(MemberRange::Score { min: nan, max: nan }),
    ] {
        assert_eq!(run_on(&mut set, operation), SortedSetReply::NotANumber);
    }
    assert_eq!(set.header, None);
}

#[test]
fn costs_are_logarithmic_and_entries_are_compact() {
    let mut set = MemoryCollection::default();
    run_on(&mut set, add(0..5_000, 1.0));
    assert!(bytes_per_element(&set, 5_000) <= 2 * 6 + 22);
    let pop = |count| SortedSetOperation::Pop { count, is_reversed: true };
    let all = MemberRange::Score { min: ScoreBound::Included(9.0), max: ScoreBound::Included(4e3) };
    let last = SortedSetOperation::Range {
        range: all.clone(),
        is_reversed: false,
        offset: 3_000,
        limit: 1,
    };
    for operation in [add(7..8, 500.0), pop(1), SortedSetOperation::Count(all), last] {
        assert!(set.cost(&Operation::SortedSet(operation)).1 <= 8);
    }
    let remove = SortedSetOperation::Remove((4_000..6_000).map(element).collect());
    for operation in [add(4_000..6_000, 0.3), remove, pop(1_000), remove_ranks(1_000, 3_500)] {
        assert!(set.cost(&Operation::SortedSet(operation)).0 <= 12);
    }
    for operation in [pop(3_000), remove_ranks(1_000, 3_500)] {
        assert!(replayed_bytes(&set, &Operation::SortedSet(operation)) < 8_000);
    }
}
