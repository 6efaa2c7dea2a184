//! Goal: operations on a large stream need few rounds and pages, and entries are compact.
//! Method: `MemoryCollection::cost` on 20,000 entries, most of which are pending.

use super::*;

const LEN: u64 = 20_000;

#[test]
fn operations_need_few_rounds_and_pages() {
    let mut stream = TestStream::filled(MemoryCollection::default(), LEN);
    let consumer = |index: u64| Bytes::from(format!("c{}", index % 100));
    let consumers = (0..100)
        .map(|it| StreamConsumer { name: consumer(it), seen_time: 0, active_time: None })
        .collect();
    stream.run(StreamOperation::RestoreConsumers { group: GROUP, consumers });
    let entries = (1..LEN - 1_000).step_by(2).map(|it| PendingEntry {
        id: id(it),
        consumer: consumer(it / 2),
        delivery_time: 0,
        delivery_count: 1,
    });
    stream.run(StreamOperation::RestorePending { group: GROUP, entries: entries.collect() });
    let start = GroupStart::After(id(LEN - 1_000));
    stream.run(StreamOperation::SetGroupId { group: GROUP, start, entries_read: None });

    let scattered: Vec<_> = (1..LEN).step_by(97).map(id).collect();
    let claim = StreamClaim {
        group: GROUP,
        consumer: "new".into(),
        min_idle: 0,
        ids: scattered.clone(),
        delivery_time: None,
        delivery_count: None,
        is_forced: true,
        last_id: None,
        output: ClaimOutput::Entries,
        now: 1,
    };
    let auto_claim = StreamAutoClaim {
        group: GROUP,
        consumer: "new".into(),
        min_idle: 0,
        start: id(5_000),
        count: 200,
        output: ClaimOutput::Entries,
        now: 1,
    };
    let history = StreamGroupRead { pending_after: Some(id(0)), ..group_read("c7", 100, 1) };
    let trim = |len| approximately(TrimThreshold::MaxLen(len), u64::MAX);
    let ids = StreamIdRange::after(id(LEN / 2));
    for (index, (operation, rounds_max, pages_max)) in [
        (StreamOperation::Read { start: StreamReadStart::End, count: 9 }, 1, 0),
        (add(NewEntryId::Automatic { now: 0 }, None), 3, 2),
        (add(NewEntryId::Automatic { now: 0 }, Some(trim(LEN - 50))), 8, 6),
        (StreamOperation::Trim(trim(150)), 12, 12),
        (StreamOperation::Range { ids, count: 10, is_reversed: false }, 8, 8),
        (read_new("c1", 1, 1), 16, 16),
        (read_new("c1", 1_000, 1), 24, 60),
        (StreamOperation::ReadGroup(history), 36, 300),
        (StreamOperation::Acknowledge { group: GROUP, ids: vec![id(777)] }, 6, 6),
        (StreamOperation::Acknowledge { group: GROUP, ids: scattered.clone() }, 8, 500),
        (StreamOperation::Delete(scattered), 4, 250),
        (StreamOperation::Claim(claim), 12, 700),
        (StreamOperation::AutoClaim(auto_claim), 28, 250),
        (StreamOperation::PendingSummary { group: GROUP }, 16, 250),
        (StreamOperation::FullInfo { count: 10 }, 28, 400),
        (StreamOperation::DeleteConsumer { group: GROUP, consumer: consumer(3) }, 16, 150),
        (StreamOperation::DestroyGroup { group: GROUP }, 16, 16),
    ]
    .into_iter()
    .enumerate()
    {
        let (rounds, pages) = stream.0.cost(&Operation::Stream(operation));
        assert!(rounds <= rounds_max && pages <= pages_max, "{index}: {rounds}, {pages}");
    }
}

#[test]
fn repeated_names_are_stored_once() {
    let mut stream = TestStream(MemoryCollection::default());
    let entry = |it| StreamEntry { id: id(1_700_000_000_000 + it), fields: fields(it) };
    stream.run(StreamOperation::RestoreEntries((0..1_000).map(entry).collect()));
    let bytes: usize = stream.0.pages.values().map(Bytes::len).sum();
    assert!(bytes < 20 * 1_000, "{bytes}");
}
