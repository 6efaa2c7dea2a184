//! Goal: a hash behaves like a map in insertion order, scans return each field once, and costs are
//! logarithmic.
//! Method: seeded random operations on pages of four entries, compared with a vector.

use std::collections::BTreeMap;

use super::*;
use crate::memory::MemoryCollection;
use crate::operation::OperationReply;
use crate::random::SeededNumbers;
use crate::test_elements::{bytes_per_element, element, replayed_bytes, some_elements};

fn run_on(hash: &mut MemoryCollection, operation: HashOperation) -> HashReply {
    match hash.execute(&Operation::Hash(operation)) {
        Ok(OperationReply::Hash(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn set_fields(numbers: impl Iterator<Item = u64>) -> HashOperation {
    HashOperation::Set(numbers.map(|it| (element(it), element(it))).collect())
}

#[derive(Default)]
struct ModelHash(Vec<(Bytes, Bytes)>);

impl ModelHash {
    fn get(&self, field: &Bytes) -> Option<Bytes> {
        self.0.iter().find(|it| it.0 == field).map(|it| it.1.clone())
    }

    fn set(&mut self, field: &Bytes, value: &Bytes) -> u64 {
        let len = self.0.len();
        match self.0.iter().position(|it| it.0 == field) {
            Some(index) => self.0[index].1 = value.clone(),
            None => self.0.push((field.clone(), value.clone())),
        }
        (self.0.len() - len) as u64
    }

    fn take(&mut self, field: &Bytes) -> Option<Bytes> {
        let index = self.0.iter().position(|it| it.0 == field)?;
        Some(self.0.remove(index).1)
    }
}

#[test]
fn a_small_hash_is_a_map_in_insertion_order() {
    for (seed, range) in [(1, 3), (2, 20), (3, 150)] {
        let (mut hash, mut model) = (MemoryCollection::with_page_entries(4), ModelHash::default());
        let mut numbers = SeededNumbers::new(seed);
        for _ in 0..1_000 {
            let fields = some_elements(&mut numbers, range);
            let (field, value) = (fields[0].clone(), Bytes::from(numbers.below(99).to_string()));
            let (wanted, operation) = match numbers.below(8) {
                0 | 1 => (
                    HashReply::Count(fields.iter().map(|it| model.set(it, &value)).sum()),
                    HashOperation::Set(fields.into_iter().map(|it| (it, value.clone())).collect()),
                ),
                2 if model.get(&field).is_some() => {
                    (HashReply::Count(0), HashOperation::SetNew { field, value })
                }
                2 => (
                    HashReply::Count(model.set(&field, &value)),
                    HashOperation::SetNew { field, value },
                ),
                3 => (
                    HashReply::Count(fields.iter().filter_map(|it| model.take(it)).count() as u64),
                    HashOperation::Remove(fields),
                ),
                4 => (
                    HashReply::Values(fields.iter().map(|it| model.take(it)).collect()),
                    HashOperation::Take(fields),
                ),
                5 => (
                    HashReply::Values(fields.iter().map(|it| model.get(it)).collect()),
                    HashOperation::Get(fields),
                ),
                6 => {
                    let new =
                        model.get(&field).and_then(|it| canonical_integer(&it)).unwrap_or(0) - 7;
                    model.set(&field, &new.to_string().into());
                    (HashReply::Integer(new), HashOperation::Increment { field, by: -7 })
                }
                _ => (
                    HashReply::Page { cursor: 0, entries: model.0.clone() },
                    HashOperation::Scan(ElementScan { cursor: 0, count: 1 }),
                ),
            };
            assert_eq!(run_on(&mut hash, operation), wanted, "seed {seed}");
            assert_eq!(hash.header.is_none(), model.0.is_empty());
        }
        assert_eq!(run_on(&mut hash, HashOperation::Entries), HashReply::Entries(model.0));
        assert!(hash.has_exactly_its_pages());
    }
}

#[test]
fn a_failed_increment_changes_nothing() {
    let mut hash = MemoryCollection::default();
    let pairs = [("text", "a"), ("big", "9223372036854775807"), ("float", "0.1")];
    run_on(&mut hash, HashOperation::Set(pairs.map(|it| (it.0.into(), it.1.into())).into()));
    let before = hash.clone();
    let integer = |field: &'static str| HashOperation::Increment { field: field.into(), by: 1 };
    let decimal = |field: &'static str, by: &'static str| HashOperation::IncrementFloat {
        field: field.into(),
        by: by.into(),
    };
    assert_eq!(run_on(&mut hash, integer("float")), HashReply::NotANumber);
    assert_eq!(run_on(&mut hash, integer("big")), HashReply::Overflow);
    assert_eq!(run_on(&mut hash, decimal("text", "1")), HashReply::NotANumber);
    assert_eq!(run_on(&mut hash, decimal("new", "nan")), HashReply::NotANumber);
    assert_eq!(run_on(&mut hash, decimal("new", "inf")), HashReply::Overflow);
    assert_eq!(hash, before);
    assert_eq!(run_on(&mut hash, decimal("float", "0.2")), HashReply::Float("0.3".into()));
}

#[test]
fn a_scan_returns_each_lasting_field_once_even_if_hashes_collide() {
    let mut by_hash = BTreeMap::new();
    let collision = (10_000..).find_map(|number| {
        by_hash.insert(hashed::key(&element(number)).slice(..4), number).map(|it| [it, number])
    });
    let lasting: Vec<u64> = (0..600).chain(collision.expect("a collision")).collect();
    let mut hash = MemoryCollection::with_page_entries(4);
    run_on(&mut hash, set_fields(lasting.iter().copied().chain(1_000..1_300)));
    let (mut cursor, mut seen) = (0, Vec::new());
    for step in 0.. {
        let reply = run_on(&mut hash, HashOperation::Scan(ElementScan { cursor, count: 1 }));
        let HashReply::Page { cursor: next, entries } = reply else { panic!("{reply:?}") };
        seen.extend(entries.into_iter().map(|it| it.0));
        run_on(&mut hash, HashOperation::Remove(vec![element(1_000 + step)]));
        run_on(&mut hash, set_fields([5_000 + step / 2].into_iter()));
        cursor = next;
        if cursor == 0 {
            break;
        }
    }
    for field in lasting.into_iter().map(element) {
        assert_eq!(seen.iter().filter(|it| **it == field).count(), 1, "{field:?}");
    }
}

#[test]
fn rounds_do_not_grow_with_the_arguments() {
    let mut hash = MemoryCollection::with_page_entries(4);
    run_on(&mut hash, set_fields(0..1_000));
    let fields: Vec<Bytes> = (300..1_500).map(element).collect();
    for operation in [
        set_fields(800..1_200),
        HashOperation::Get(fields.clone()),
        HashOperation::Remove(fields.clone()),
        HashOperation::Take(fields.clone()),
        HashOperation::Entries,
        HashOperation::Random(RandomPick { count: 300, allows_repeats: true, seed: 1 }),
    ] {
        assert!(hash.cost(&Operation::Hash(operation)).0 <= 12);
    }
    assert!(replayed_bytes(&hash, &Operation::Hash(HashOperation::Take(fields))) > 0);
}

#[test]
fn entries_are_compact_and_large_values_are_read_only_on_request() {
    let mut hash = MemoryCollection::default();
    run_on(&mut hash, set_fields(0..3_000));
    assert!(bytes_per_element(&hash, 3_000) <= 12 + 8);

    let (mut hash, value) = (MemoryCollection::default(), Bytes::from(vec![0; 100_000]));
    run_on(&mut hash, HashOperation::Set((0..20).map(|it| (element(it), value.clone())).collect()));
    assert_eq!(hash.cost(&Operation::Hash(set_fields(20..21))), (2, 1));
    let repeated = Operation::Hash(HashOperation::Get(vec![element(0); 1_000]));
    assert_eq!(hash.execute(&repeated), Err(Stop::TooLarge));
}
