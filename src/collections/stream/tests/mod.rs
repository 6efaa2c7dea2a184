//! Goal: streams behave as in Redis, are compact, and need few pages and rounds.
//! Method: operations on a `MemoryCollection`. `model.rs` compares seeded random operations with
//! sorted maps, and `costs.rs` measures large streams. This file has the examples.

mod consumers;
mod costs;
mod model;

use bytes::Bytes;

use super::*;
use crate::memory::MemoryCollection;
use crate::operation::{Operation, OperationReply};

const GROUP: Bytes = Bytes::from_static(b"group");

struct TestStream(MemoryCollection);

impl TestStream {
    fn new() -> TestStream {
        TestStream(MemoryCollection::with_page_entries(4))
    }

    /// A stream with the IDs from 1-0 to `len`-0, and `GROUP` at its start.
    fn filled(collection: MemoryCollection, len: u64) -> TestStream {
        let mut stream = TestStream(collection);
        let entries = (1..=len).map(|it| StreamEntry { id: id(it), fields: fields(it) });
        stream.run(StreamOperation::RestoreEntries(entries.collect()));
        stream.run(create_group(GROUP));
        stream
    }

    fn run(&mut self, operation: StreamOperation) -> StreamReply {
        match self.0.execute(&Operation::Stream(operation)) {
            Ok(OperationReply::Stream(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn entries(&mut self, operation: StreamOperation) -> Vec<StreamEntry> {
        let StreamReply::Entries(entries) = self.run(operation) else { panic!("no entries") };
        entries
    }

    fn info(&mut self) -> StreamInfo {
        let reply = self.run(StreamOperation::FullInfo { count: u64::MAX });
        let StreamReply::Info(info) = reply else { panic!("{reply:?}") };
        *info
    }
}

fn id(milliseconds: u64) -> StreamId {
    StreamId::new(milliseconds, 0)
}

fn fields(number: u64) -> Vec<(Bytes, Bytes)> {
    vec![("temperature".into(), number.to_string().into()), ("unit".into(), "C".into())]
}

fn add(id: NewEntryId, trim: Option<StreamTrim>) -> StreamOperation {
    StreamOperation::Add { id, fields: fields(0), creates_stream: true, trim }
}

fn approximately(threshold: TrimThreshold, limit: u64) -> StreamTrim {
    StreamTrim { threshold, is_approximate: true, limit }
}

fn create_group(group: Bytes) -> StreamOperation {
    let start = GroupStart::After(StreamId::ZERO);
    StreamOperation::CreateGroup { group, start, entries_read: None, creates_stream: true }
}

fn group_read(consumer: &'static str, count: u64, now: u64) -> StreamGroupRead {
    let (group, consumer) = (GROUP, consumer.into());
    StreamGroupRead { group, consumer, pending_after: None, count, is_acknowledged: false, now }
}

fn read_new(consumer: &'static str, count: u64, now: u64) -> StreamOperation {
    StreamOperation::ReadGroup(group_read(consumer, count, now))
}

#[test]
fn keys_sort_like_ids() {
    let numbers = [0, 1, 255, 256, 65_535, 1 << 40, u64::MAX];
    let ids = numbers.iter().flat_map(|&high| numbers.map(|low| StreamId::new(high, low)));
    let keys: Vec<_> = ids.clone().map(|it| it.key(b"p")).collect();
    assert!(keys.is_sorted());
    assert!(keys.iter().map(|it| StreamId::from_key(it, b"p")).eq(ids.map(Ok)));
}

#[test]
fn ids_increase_even_if_the_clock_does_not() {
    use NewEntryId::{Automatic, Exact, NextSequence};
    let mut stream = TestStream::new();
    for (new, expected) in [
        (Exact(StreamId::ZERO), Err(StreamFailure::IdNotIncreasing)),
        (NextSequence { milliseconds: 0 }, Ok((0, 1))),
        (Automatic { now: 9 }, Ok((9, 0))),
        (Automatic { now: 5 }, Ok((9, 1))),
        (NextSequence { milliseconds: 8 }, Err(StreamFailure::IdNotIncreasing)),
        (Exact(StreamId::new(9, u64::MAX)), Ok((9, u64::MAX))),
        (NextSequence { milliseconds: 9 }, Err(StreamFailure::IdNotIncreasing)),
        (Automatic { now: 9 }, Ok((10, 0))),
        (Exact(StreamId::MAX), Ok((u64::MAX, u64::MAX))),
        (Automatic { now: 9 }, Err(StreamFailure::IdsExhausted)),
    ] {
        let added = |(high, low)| StreamReply::Added { id: StreamId::new(high, low), trimmed: 0 };
        assert_eq!(stream.run(add(new, None)), expected.map_or_else(StreamReply::Failed, added));
    }
}

#[test]
fn approximate_trimming_deletes_whole_blocks_with_any_page_size() {
    for collection in [MemoryCollection::with_page_entries(4), MemoryCollection::default()] {
        let mut stream = TestStream::filled(collection, 1_000);
        stream.run(StreamOperation::Delete(vec![id(1), id(100), id(101)]));
        for (threshold, limit, deleted) in [
            (TrimThreshold::MaxLen(900), u64::MAX, 0),
            (TrimThreshold::MaxLen(0), 97, 0),
            (TrimThreshold::MaxLen(0), 200, 197),
            (TrimThreshold::MinId(id(400)), u64::MAX, 100),
            (TrimThreshold::MaxLen(555), u64::MAX, 100),
            (TrimThreshold::MaxLen(0), u64::MAX, 600),
        ] {
            let trim = StreamOperation::Trim(approximately(threshold, limit));
            assert_eq!(stream.run(trim), StreamReply::Count(deleted), "{threshold:?} {limit}");
        }
        assert_eq!((stream.info().len, stream.info().last_id), (0, id(1_000)));
    }
}

#[test]
fn large_entries_make_small_blocks_and_short_deliveries() {
    let mut stream = TestStream::filled(MemoryCollection::default(), 0);
    let (id, fields) =
        (NewEntryId::Automatic { now: 1 }, vec![("a".into(), vec![0; 400_000].into())]);
    let trim = Some(approximately(TrimThreshold::MaxLen(5), 10_000));
    for _ in 0..9 {
        stream.run(StreamOperation::Add { id, fields: fields.clone(), creates_stream: true, trim });
    }
    let lengths = [0; 3].map(|_| stream.entries(read_new("a", u64::MAX, 1)).len());
    assert_eq!(lengths, [3, 2, 0]);
}

#[test]
fn a_read_that_finds_nothing_rarely_writes() {
    let mut stream = TestStream::filled(MemoryCollection::default(), 0);
    let mut writes = |now| {
        let before = stream.0.clone();
        assert_eq!(stream.entries(read_new("a", 1, now)), []);
        stream.0 != before
    };
    assert_eq!([5_000, 5_001, 5_999, 0, 6_000].map(&mut writes), [true, false, false, false, true]);
}

#[test]
fn lag_is_unknown_while_a_deleted_entry_is_ahead() {
    let mut stream = TestStream::filled(MemoryCollection::default(), 5);
    let mut after = |operation| {
        stream.run(operation);
        let group = stream.info().groups.remove(0);
        (group.entries_read, group.lag)
    };
    assert_eq!(after(StreamOperation::Len), (None, Some(5)));
    assert_eq!(after(read_new("a", 1, 0)), (Some(1), Some(4)));
    assert_eq!(after(StreamOperation::Delete(vec![id(3)])), (Some(1), None));
    assert_eq!(after(read_new("a", 2, 0)), (None, None));
    assert_eq!(after(read_new("a", 1, 0)), (Some(5), Some(0)));
}

#[test]
fn corrupt_bytes_cause_no_panic() {
    let mut stream = TestStream::filled(MemoryCollection::default(), 4);
    stream.run(read_new("a", 2, 7));
    let (kind, header) = stream.0.header.clone().expect("the stream exists");
    let trim = Some(approximately(TrimThreshold::MaxLen(1), 9));
    let mut corrupt = 0;
    for (index, byte) in (0..header.len()).flat_map(|index| [0, 9, 255].map(|it| (index, it))) {
        for operation in [
            StreamOperation::FullInfo { count: 9 },
            StreamOperation::PendingSummary { group: GROUP },
            StreamOperation::DeleteConsumer { group: GROUP, consumer: "a".into() },
            add(NewEntryId::Automatic { now: 9 }, trim),
            read_new("b", 9, 9),
        ] {
            let mut header = header.to_vec();
            header[index] = byte;
            stream.0.header = Some((kind, header.into()));
            corrupt += usize::from(stream.0.execute(&Operation::Stream(operation)).is_err());
        }
    }
    assert!(corrupt > 0);
}
