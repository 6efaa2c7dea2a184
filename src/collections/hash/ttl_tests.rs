//! Goal: fields with TTLs behave like a map with deadlines, also while some are stale, and the cost
//! of an expiry does not grow with the hash.
//! Method: seeded random operations on pages of four entries, compared with a map.

use std::collections::BTreeMap;

use super::*;
use crate::memory::MemoryCollection;
use crate::operation::OperationReply;
use crate::random::SeededNumbers;
use crate::raw::{RawCursor, RawOperation, RawReply};
use crate::test_elements::{element, some_elements};

/// The value and the deadline of each field.
type ModelHash = BTreeMap<Bytes, (Bytes, Option<u64>)>;

fn run_on(hash: &mut MemoryCollection, operation: HashOperation) -> HashReply {
    match hash.execute(&Operation::Hash(operation)) {
        Ok(OperationReply::Hash(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn at(now: u64, action: FieldTtlAction) -> HashOperation {
    HashOperation::Ttl(FieldTtlOperation { now: Some(now), action })
}

fn put(fields: impl Iterator<Item = Bytes>, change: FieldTtlChange) -> FieldTtlAction {
    let pairs = fields.map(|field| (field.clone(), field)).collect();
    FieldTtlAction::Put { pairs, change, condition: FieldPutCondition::default() }
}

fn summary(hash: &MemoryCollection) -> Option<FieldTtlSummary> {
    hash.header.as_ref().and_then(|(kind, header)| FieldTtlSummary::of(*kind, header))
}

fn assert_equal(hash: &mut MemoryCollection, model: &ModelHash, seed: u64) {
    let pairs = Vec::from_iter(model.iter().map(|(field, it)| (field.clone(), it.0.clone())));
    let HashReply::Entries(mut entries) = run_on(hash, HashOperation::Entries) else { panic!() };
    entries.sort();
    assert_eq!(entries, pairs);
    assert_eq!(run_on(hash, HashOperation::Len), HashReply::Count(model.len() as u64));
    assert_eq!(hash.header.is_none(), model.is_empty());
    let first = model.values().filter_map(|(_, deadline)| *deadline).min();
    assert_eq!(summary(hash).and_then(|it| it.next_deadline), first);

    let read = at(0, FieldTtlAction::Read(model.keys().cloned().collect()));
    let HashReply::Deadlines { deadlines, .. } = run_on(hash, read) else { panic!() };
    let wanted = model.values().map(|it| it.1.map_or(FieldDeadline::Never, FieldDeadline::At));
    assert_eq!(deadlines, Vec::from_iter(wanted));

    let count = model.len() as u64 / 2;
    let pick = HashOperation::Random(RandomPick { count, allows_repeats: false, seed });
    let HashReply::Entries(picked) = run_on(hash, pick) else { panic!() };
    assert_eq!(BTreeSet::from_iter(&picked).len() as u64, count);
    assert!(picked.iter().all(|pair| pairs.contains(pair)));
}

/// Changes the model, and returns the operation that does the same and its reply.
fn random_write(
    model: &mut ModelHash,
    numbers: &mut SeededNumbers,
    range: u64,
    now: u64,
) -> (HashOperation, HashReply) {
    let fields = Vec::from_iter(BTreeSet::from_iter(some_elements(numbers, range)));
    // Many fields share a deadline.
    let deadline = (now / 50 + 1 + numbers.below(3)) * 50;
    let len = model.len() as u64;
    match numbers.below(7) {
        0 => {
            model.extend(fields.iter().map(|it| (it.clone(), ("plain".into(), None))));
            let pairs = fields.into_iter().map(|it| (it, "plain".into())).collect();
            (HashOperation::Set(pairs), HashReply::Count(model.len() as u64 - len))
        }
        1 => {
            model.retain(|field, _| !fields.contains(field));
            (HashOperation::Remove(fields), HashReply::Count(len - model.len() as u64))
        }
        2 => {
            for field in &fields {
                model.entry(field.clone()).or_default().0 = field.clone();
            }
            (at(now, put(fields.into_iter(), FieldTtlChange::Keep)), HashReply::Count(1))
        }
        3 => {
            let shorten = |field| match model.get_mut(field) {
                None => FieldTtlOutcome::NoField,
                Some((_, Some(old))) if *old <= deadline => FieldTtlOutcome::Unmet,
                Some((_, old)) => {
                    *old = Some(deadline);
                    FieldTtlOutcome::Changed
                }
            };
            let outcomes = HashReply::TtlOutcomes(fields.iter().map(shorten).collect());
            let condition = FieldTtlCondition { has_ttl: None, is_later: Some(false) };
            let change = FieldTtlChange::At(deadline);
            (at(now, FieldTtlAction::Change { fields, change, condition }), outcomes)
        }
        _ => {
            model.extend(fields.iter().map(|it| (it.clone(), (it.clone(), Some(deadline)))));
            let change = FieldTtlChange::After(deadline - now);
            (at(now, put(fields.into_iter(), change)), HashReply::Count(1))
        }
    }
}

#[test]
fn a_hash_is_a_map_with_deadlines() {
    for (seed, range) in [(1, 3), (2, 30), (3, 300)] {
        let (mut hash, mut model) = (MemoryCollection::with_page_entries(4), ModelHash::new());
        let (mut numbers, mut had_stale_fields) = (SeededNumbers::new(seed), false);
        for now in 1..700 {
            if summary(&hash).is_some_and(|it| it.due_at <= now) {
                let is_due =
                    |_: &Bytes, it: &mut (_, Option<u64>)| it.1.is_some_and(|it| it <= now);
                let expired = HashReply::Count(model.extract_if(.., is_due).count() as u64);
                let delete = FieldTtlAction::DeleteExpired { removals_max: 1 };
                assert_eq!(run_on(&mut hash, at(now, delete)), expired, "seed {seed}");
            }
            let (operation, wanted) = random_write(&mut model, &mut numbers, range, now);
            assert_eq!(run_on(&mut hash, operation), wanted, "seed {seed} at {now}");
            assert_equal(&mut hash, &model, now);
            had_stale_fields |= summary(&hash).is_some_and(|it| it.stale > 0);
        }
        assert!(hash.has_exactly_its_pages() && (had_stale_fields || range == 3));
    }
}

#[test]
fn a_mass_expiry_takes_few_pages_and_its_space_is_freed_later() {
    let mut hash = MemoryCollection::default();
    run_on(&mut hash, at(1, put((0..20_000).map(element), FieldTtlChange::At(5))));
    run_on(&mut hash, at(1, put((0..10).map(element), FieldTtlChange::Remove)));
    let delete = |now| at(now, FieldTtlAction::DeleteExpired { removals_max: 200 });
    assert!(hash.cost(&Operation::Hash(delete(5))).1 < hash.pages.len() / 10);
    assert_eq!(run_on(&mut hash, delete(5)), HashReply::Count(19_990));
    assert_eq!(run_on(&mut hash, HashOperation::Len), HashReply::Count(10));
    let mut sweeps = 0;
    while let Some(FieldTtlSummary { due_at, .. }) = summary(&hash) {
        assert_eq!(run_on(&mut hash, delete(due_at)), HashReply::Count(0));
        sweeps += 1;
    }
    assert!(sweeps < 110 && hash.pages.len() <= 30, "{sweeps} sweeps, {} pages", hash.pages.len());
    assert!(hash.has_exactly_its_pages());
}

#[test]
fn a_copy_and_the_pieces_of_a_write_have_the_same_deadlines() {
    let write = Operation::Hash(at(1, put((0..300).map(element), FieldTtlChange::After(8))));
    let model = (0..300).map(|it| (element(it), (element(it), Some(9)))).collect();
    let (mut hash, mut copy) =
        (MemoryCollection::with_page_entries(4), MemoryCollection::default());
    for piece in write.split(500) {
        hash.execute(&piece).expect("a write");
    }
    let mut next_chunk = Some(RawCursor::default());
    while let Some(from) = next_chunk {
        let read = hash.execute(&Operation::Raw(RawOperation::Read { from, bytes_max: 700 }));
        let Ok(OperationReply::Raw(RawReply::Chunk { chunk, next })) = read else { panic!() };
        assert_eq!(summary(&copy), None);
        copy.execute(&Operation::Raw(RawOperation::Append(chunk))).expect("a write");
        next_chunk = next;
    }
    assert_equal(&mut hash, &model, 1);
    assert_equal(&mut copy, &model, 1);
}
