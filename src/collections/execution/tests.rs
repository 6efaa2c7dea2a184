//! Goal: the result of an operation does not depend on its slices, the work of a slice is bounded,
//! and loading pages does not make the total work quadratic.
//! Method: each operation runs as one part and in slices, on pages that are loaded only when it
//! asks for them.

use std::collections::BTreeMap;

use super::*;
use crate::collection::PageSource;
use crate::hash::HashOperation;
use crate::hashed::ElementScan;
use crate::header::CollectionId;
use crate::list::{ListEnd, ListOperation, ListRun};
use crate::memory::MemoryCollection;
use crate::random::RandomPick;
use crate::raw::{RawChunk, RawCursor, RawOperation, RawReply};
use crate::set::SetOperation;
use crate::sorted_set::{MemberRange, ScoreCondition, ScoredMember, SortedSetOperation};
use crate::stream::{
    ClaimOutput, GroupStart, PendingEntry, StreamAutoClaim, StreamClaim, StreamConsumer,
    StreamEntry, StreamGroupRead, StreamId, StreamIdRange, StreamOperation, StreamPendingQuery,
    StreamReadStart,
};
use crate::test_elements::element;
use crate::tree::node::PageNumber;

/// More than the small collections that are read in one part, and than the index updates of a
/// sorted set.
const LEN: u64 = 1_200;
const GROUP: Bytes = Bytes::from_static(b"group");
const SCAN: ElementScan = ElementScan { cursor: 1, count: LEN / 2 };

/// By how much a slice may exceed its size. The largest indivisible work is the sweep of an index.
const OVERRUN_MAX: u64 = 2_500;

#[derive(Default)]
struct LoadedPages(BTreeMap<PageNumber, Bytes>);

impl PageSource for LoadedPages {
    fn page(&self, _: CollectionId, number: PageNumber) -> Option<Bytes> {
        self.0.get(&number).cloned()
    }
}

/// Returns the reply, the work of the longest slice, and the total work.
fn run_in_slices(
    stored: &mut MemoryCollection,
    operation: &Operation,
    size: u64,
) -> (OperationReply, u64, u64) {
    let header = stored.header.as_ref().map(|(kind, header)| (*kind, header));
    let mut execution = Execution::start(Cow::Borrowed(operation), header).expect("it is valid");
    let (mut loaded, mut longest, mut total) = (LoadedPages::default(), 0, 0);
    loop {
        let mut slice = WorkSlice::new(size);
        let result = execution.resume(stored.context(&loaded), &mut slice);
        (longest, total) = (longest.max(slice.used), total + slice.used);
        match result {
            Ok(None) => {}
            Ok(Some(Executed { reply, change, .. })) => {
                change.into_iter().for_each(|change| stored.apply(change));
                return (reply, longest, total);
            }
            Err(Stop::MissingPages(_, numbers)) => {
                loaded.0.extend(numbers.into_iter().map(|it| (it, stored.pages[&it].clone())));
            }
            Err(stop) => panic!("{stop:?}"),
        }
    }
}

/// The entries of all trees, except the index of a sorted set, which may differ in stale entries.
fn contents(stored: &mut MemoryCollection) -> Option<RawChunk> {
    let read = RawOperation::Read { from: RawCursor::default(), bytes_max: u32::MAX };
    match stored.execute(&Operation::Raw(read)).expect("it is valid") {
        OperationReply::Raw(RawReply::Chunk { mut chunk, next: None }) => {
            if chunk.kind == ValueKind::SortedSet {
                chunk.entries.retain(|it| it.0 == 0);
                chunk.metadata.clear();
            }
            Some(chunk)
        }
        OperationReply::Raw(RawReply::Absent) => None,
        reply => panic!("{reply:?}"),
    }
}

/// Runs the operations in order, on one key.
fn check(operations: impl IntoIterator<Item = Operation>) {
    let mut whole = MemoryCollection::with_page_entries(8);
    let mut sliced = [5, 100].map(|size| (size, whole.clone()));
    for (index, operation) in operations.into_iter().enumerate() {
        let (expected, _, needed) = run_in_slices(&mut whole, &operation, u64::MAX);
        let entries = contents(&mut whole);
        for (size, stored) in &mut sliced {
            let (reply, longest, total) = run_in_slices(stored, &operation, *size);
            let name = format!("operation {index} in slices of {size}");
            assert!(reply == expected, "{name} has another reply");
            assert!(contents(stored) == entries, "{name} leaves other entries");
            assert!(stored.has_exactly_its_pages(), "{name} leaks pages");
            assert!(longest <= *size + OVERRUN_MAX, "{name} has a slice of {longest}");
            // A failure in the last part can precede all work of the whole operation.
            let is_linear = total <= 5 * needed + 10 * LEN || reply.is_failure();
            assert!(is_linear || *size < 100, "{name} takes {total} instead of {needed}");
        }
    }
}

/// Every `step`-th element, in a scattered order, with repeats and with absent elements.
fn scattered(step: u64) -> impl Iterator<Item = u64> {
    (0..LEN / step + 20).map(move |it| it * 7 * step % (LEN + 10))
}

fn names(step: u64) -> Vec<Bytes> {
    scattered(step).map(element).collect()
}

fn pick(allows_repeats: bool) -> RandomPick {
    RandomPick { count: LEN / 2, allows_repeats, seed: 3 }
}

/// Runs the operations on one working copy for as long as it stays open, and each on its own.
fn check_open(operations: impl Iterator<Item = Operation>) {
    let mut expected = MemoryCollection::with_page_entries(4);
    let (mut stored, mut open, mut deferred) = (expected.clone(), None::<Arc<OpenCollection>>, 0);
    for (index, operation) in operations.enumerate() {
        let started = match open.clone() {
            Some(open) => Execution::start_on(Cow::Borrowed(&operation), open),
            None => Execution::start(Cow::Borrowed(&operation), stored.stored()),
        };
        let (mut execution, mut loaded) = (started.expect("it is valid"), LoadedPages::default());
        execution.allow_open();
        let Executed { reply, change, .. } = loop {
            match execution.resume(stored.context(&loaded), &mut WorkSlice::new(40)) {
                Ok(Some(executed)) => break executed,
                Ok(None) => {}
                Err(Stop::MissingPages(_, numbers)) => {
                    loaded.0.extend(numbers.into_iter().map(|it| (it, stored.pages[&it].clone())));
                }
                Err(stop) => panic!("{stop:?}"),
            }
        };
        assert_eq!(Ok(reply), expected.execute(&operation), "operation {index}");
        if let Some(change) = change {
            open = execution.take_open().map(Arc::new);
            deferred += u32::from(open.is_some());
            if open.is_none() {
                stored.apply(change);
            }
        }
        if let Some(collection) = open.take_if(|_| index % 23 == 0) {
            stored.apply(Arc::unwrap_or_clone(collection).close(&mut WorkSlice::new(1)));
            assert!(contents(&mut stored) == contents(&mut expected), "operation {index}");
            assert!(stored.has_exactly_its_pages(), "operation {index} leaks pages");
        }
    }
    assert!(deferred > 200, "only {deferred} changes have stayed open");
}

#[test]
fn an_open_collection_has_the_same_replies_and_elements() {
    let draws = || (0..1_500_u64).map(|it| xxhash_rust::xxh3::xxh3_64(&it.to_le_bytes()) >> 8);
    let some = |draw: u64| Vec::from_iter((0..1 + draw % 7).map(|it| element((draw + it) % 150)));
    check_open(draws().map(|draw| {
        let end = if draw % 2 == 0 { ListEnd::Left } else { ListEnd::Right };
        Operation::List(match draw / 7 % 13 {
            0..4 => ListOperation::push(end, some(draw)),
            4..8 => ListOperation::Pop { end, count: 1 + draw % 3 },
            8 => ListOperation::Trim { start: (draw % 9) as i64, stop: -2 },
            9 => ListOperation::Remove { element: element(draw % 150), from: end, count: 2 },
            // It fails after its first parts have removed elements.
            10 => ListOperation::RemoveRuns(vec![ListRun { kept: 1, removed: 1 }; 2_000]),
            11 => ListOperation::Set { index: (draw % 40) as i64, element: element(draw) },
            _ => ListOperation::Range { start: 0, stop: -1 },
        })
    }));
    check_open(draws().map(|draw| {
        let score = |at| if draw % 11 == 0 && at == 5 { f64::NAN } else { (draw % 50) as f64 };
        let scored =
            (0..).zip(some(draw)).map(|(at, member)| ScoredMember { member, score: score(at) });
        Operation::SortedSet(match draw / 7 % 2 {
            0 => SortedSetOperation::Remove(some(draw)),
            _ => SortedSetOperation::Add {
                members: scored.collect(),
                condition: ScoreCondition::default(),
            },
        })
    }));
}

#[test]
fn a_sorted_insert_has_the_same_effect_for_a_fraction_of_the_work() {
    let names = || (0..20_000).map(|it| element(it % 19_000));
    let small = (0..600).map(|it| (element(it % 9), element(it)));
    let scored = names()
        .zip(0..)
        .map(|(member, it)| ScoredMember { member, score: f64::from(it * 7_919 % 20_000) });
    let condition = ScoreCondition { only_greater: true, ..ScoreCondition::default() };
    let add =
        Operation::SortedSet(SortedSetOperation::Add { members: scored.collect(), condition });
    // Its saving is in descents, which do not count as work.
    assert!(add.clone().sorted() != add);
    for (operation, saving) in [
        (add, 1),
        (Operation::Set(SetOperation::Add(names().collect())), 3),
        (Operation::Hash(HashOperation::Set(names().zip(names().rev()).collect())), 3),
        (Operation::Hash(HashOperation::Set(small.collect())), 1),
    ] {
        let read = match operation {
            Operation::Set(_) => Operation::Set(SetOperation::Members),
            Operation::SortedSet(_) => Operation::Raw(RawOperation::Read {
                from: RawCursor::default(),
                bytes_max: u32::MAX,
            }),
            _ => Operation::Hash(HashOperation::Entries),
        };
        let [(plain, plain_work), (sorted, sorted_work)] = [operation.clone(), operation.sorted()]
            .map(|operation| {
                let mut stored = MemoryCollection::default();
                let (reply, _, work) = run_in_slices(&mut stored, &operation, 2_048);
                assert!(stored.has_exactly_its_pages());
                ((reply, stored.execute(&read)), work)
            });
        assert!(
            plain == sorted && saving * sorted_work <= plain_work,
            "{sorted_work} {plain_work}"
        );
    }
}

#[test]
fn lists() {
    use ListEnd::{Left, Right};
    use ListOperation as Op;
    let elements = || (0..LEN).map(|it| element(it % 5)).collect();
    let runs = |count| Op::RemoveRuns(vec![ListRun { kept: 2, removed: 1 }; count]);
    let find =
        |from, count| Op::Find { element: element(1), from, skipped: 9, count, compared_max: LEN };
    let operations = [
        Op::Push { end: Left, elements: elements(), only_if_exists: true },
        Op::push(Left, elements()),
        Op::push(Right, elements()),
        Op::InsertAt { rank: LEN, element: element(9) },
        Op::Range { start: 3, stop: -4 },
        find(Left, 100),
        find(Right, u64::MAX),
        Op::Insert { side: Right, pivot: element(9), element: element(8) },
        Op::Insert { side: Right, pivot: element(7), element: element(8) },
        Op::Remove { element: element(2), from: Right, count: 300 },
        Op::Remove { element: element(3), from: Left, count: u64::MAX },
        runs(LEN as usize),
        runs(300),
        Op::Pop { end: Right, count: 500 },
        Op::Pop { end: Left, count: u64::MAX },
    ];
    check(operations.map(Operation::List));
}

#[test]
fn hashes() {
    use HashOperation as Op;
    let pairs = |step| scattered(step).map(|it| (element(it), element(it + step))).collect();
    let operations = [
        Op::Set(pairs(20)),
        Op::Entries,
        Op::Set(pairs(1)),
        Op::Get(names(2)),
        Op::Entries,
        Op::Fields,
        Op::Random(pick(true)),
        Op::ScanMatching { scan: SCAN, pattern: "*1*".into() },
        Op::Take(names(3)),
        Op::Remove(names(1)),
    ];
    check(operations.map(Operation::Hash));
}

#[test]
fn sets() {
    use SetOperation as Op;
    let integers = || (0..LEN).map(|it| it.to_string().into()).collect();
    let operations = [
        Op::Add(integers()),
        Op::Members,
        Op::Add(names(1)),
        Op::Contains(names(2)),
        Op::Random(pick(false)),
        Op::Scan(SCAN),
        Op::Remove(names(3)),
        Op::Pop { count: 300, seed: 1 },
        Op::Discard { count: 300, seed: 2 },
        Op::Pop { count: 1_100, seed: 3 },
        Op::Add(integers()),
        Op::Discard { count: u64::MAX, seed: 4 },
    ];
    check(operations.map(Operation::Set));
}

#[test]
fn sorted_sets() {
    use SortedSetOperation as Op;
    let add = |numbers: &mut dyn Iterator<Item = u64>, last| {
        let scored = |it| ScoredMember { member: element(it), score: (it * 13 % 101) as f64 };
        let last = ScoredMember { member: element(0), score: last };
        let members = numbers.map(scored).chain([last]).collect();
        Op::Add { members, condition: ScoreCondition::default() }
    };
    let ranks = |start, stop| MemberRange::Rank { start, stop };
    let operations = [
        add(&mut scattered(1), f64::NAN),
        add(&mut (0..2 * LEN), 5.5),
        Op::Range { range: ranks(5, -5), is_reversed: true, offset: 7, limit: LEN },
        Op::Scan(SCAN),
        Op::RemoveRange(ranks(100, 1_200)),
        Op::Scores(names(1)),
        add(&mut scattered(2), 1.5),
        Op::Remove(names(6)),
        Op::Pop { count: 100, is_reversed: true },
        Op::RemoveRange(ranks(20, -30)),
        Op::Scores(names(1)),
        Op::Pop { count: u64::MAX, is_reversed: false },
    ];
    check(operations.map(Operation::SortedSet));
}

#[test]
fn streams() {
    use StreamOperation as Op;
    let id = |it| StreamId::new(it + 1, 0);
    let ids = |step| Vec::from_iter(scattered(step).map(id));
    let entry = |it| StreamEntry { id: id(it), fields: vec![("field".into(), element(it))] };
    let create = |group| {
        let start = GroupStart::After(StreamId::ZERO);
        Op::CreateGroup { group, start, entries_read: None, creates_stream: true }
    };
    let read = |consumer, count, pending_after| {
        let (consumer, is_acknowledged) = (element(consumer), false);
        let (group, now) = (GROUP, count);
        Op::ReadGroup(StreamGroupRead {
            group,
            consumer,
            pending_after,
            count,
            is_acknowledged,
            now,
        })
    };
    let query = |consumer, count| {
        let (ids, delivered_until) = (StreamIdRange::ALL, Some(400));
        Op::Pending(StreamPendingQuery { group: GROUP, consumer, ids, delivered_until, count })
    };
    let auto_claim = |count, min_idle| {
        let (consumer, start, output) = (element(3), id(5), ClaimOutput::Entries);
        let (group, now) = (GROUP, 1_000);
        Op::AutoClaim(StreamAutoClaim { group, consumer, min_idle, start, count, output, now })
    };
    let consumer = |it| StreamConsumer { name: element(it), seen_time: it, active_time: None };
    let restore_pending = |consumers| {
        let pending = |it| PendingEntry {
            id: id(it),
            consumer: element(it % consumers),
            delivery_time: it,
            delivery_count: 1,
        };
        Op::RestorePending { group: element(1), entries: (0..300).map(pending).collect() }
    };
    let operations = [
        Op::RestoreEntries((0..LEN).chain([5]).map(entry).collect()),
        Op::RestoreEntries((0..LEN).map(entry).collect()),
        create(GROUP),
        create(element(1)),
        create(element(2)),
        Op::RestoreConsumers { group: element(1), consumers: (0..100).map(consumer).collect() },
        restore_pending(101),
        restore_pending(60),
        Op::Range { ids: StreamIdRange::ALL, count: 900, is_reversed: true },
        Op::Read { start: StreamReadStart::After(id(9)), count: u64::MAX },
        read(0, 700, None),
        read(1, 300, None),
        Op::Delete(ids(6)),
        read(0, 500, Some(id(3))),
        query(None, 100),
        query(Some(element(1)), u64::MAX),
        Op::FullInfo { count: u64::MAX },
        Op::FullInfo { count: 3 },
        Op::Groups { after: None, count: u64::MAX },
        Op::Consumers { group: element(1), after: Some(element(4)), count: 80 },
        Op::PendingSummary { group: element(1) },
        auto_claim(20, 900),
        auto_claim(200, 450),
        Op::Claim(StreamClaim {
            group: GROUP,
            consumer: element(2),
            min_idle: 1,
            ids: ids(4),
            delivery_time: None,
            delivery_count: None,
            is_forced: true,
            last_id: None,
            output: ClaimOutput::Entries,
            now: 1_000,
        }),
        Op::DeleteConsumer { group: GROUP, consumer: element(0) },
        Op::Acknowledge { group: GROUP, ids: ids(1) },
        read(0, LEN, None),
    ];
    check(operations.map(Operation::Stream));
}

#[test]
fn copies() {
    let mut source = MemoryCollection::default();
    source.execute(&Operation::Set(SetOperation::Add(names(1)))).expect("it is a set");
    let chunk = contents(&mut source).expect("it exists");
    let mut invalid = chunk.clone();
    invalid.entries.push((u8::MAX, Default::default()));
    let read = RawOperation::Read { from: RawCursor::default(), bytes_max: 9_000 };
    check([RawOperation::Append(invalid), RawOperation::Append(chunk), read].map(Operation::Raw));
}
