//! Goal: every later version can read existing disks. The encoding of log records and checkpoint
//! rows never changes, and rows without their newer parts stay valid.
//! Method: one sample per variant is compared with its `name hex` line in `golden.txt`. After
//! *adding* a variant, regenerate the file with `TANDEM_GOLDEN=write cargo test -p tandem-disk
//! golden`. A change to an existing line breaks existing servers. To prove that every variant has a
//! sample, the decoder must reject the next variant number.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::damage::DamagedRanges;
use tandem_protocol::message::{DedupRecord, DedupSnapshot, Outcome, RecordedOutcome};
use tandem_protocol::row::{Expiration, LeaseId, Row, RowChange, StoredValue, ValueKind};
use tandem_protocol::time::Span;
use tandem_protocol::types::*;
use tandem_protocol::wire::VectoredBuffer;
use tandem_replication::effect::StoreEffect;
use tandem_replication::history::EpochHistory;
use tandem_replication::lease::PersistedPromise;
use tandem_replication::recovered_replica::{PersistentState, RecoveredReplica};

use super::super::checkpoint::{decode_row, encode_row};
use super::super::record::LogRecord;
use crate::durable::base::BaseStoreError;
use crate::durable::layers::Tombstones;
use crate::durable::store::rows;

const GOLDEN: &str = include_str!("golden.txt");
const SET: KeySet = KeySet(300);
const REVISION: Revision = Revision { loss_epoch: LossEpoch(1), op: Op(1_000) };

fn entry(op: u64, change: EntryChange) -> Rc<ReplicationLogEntry> {
    let origin = Origin {
        session: SessionId(77),
        number: RequestNumber(11),
        answered_below: RequestNumber(9),
        base: REVISION,
    };
    Rc::new(ReplicationLogEntry {
        epoch: Epoch(7),
        first_epoch: Epoch(6),
        op: Op(op),
        origin: Some(origin),
        key: Bytes::from("key"),
        change,
        written: Written::Stored,
    })
}

fn dedup() -> DedupSnapshot {
    let record = DedupRecord {
        session: SessionId(77),
        number: RequestNumber(11),
        answered_below: RequestNumber(9),
        position: Position { loss_epoch: LossEpoch(1), epoch: Epoch(7), op: Op(999) },
        written: Written::Counter(-3),
    };
    DedupSnapshot { horizon: Op(5), records: vec![record] }
}

fn persistent_state() -> PersistentState {
    let member = |server: u16| Member {
        server: ServerId(server),
        incarnation: Incarnation(40 + u64::from(server)),
    };
    let configuration = Configuration {
        loss_epoch: LossEpoch(1),
        epoch: Epoch(7),
        primary: member(1),
        secondaries: vec![member(2)],
    };
    let kept = PersistedPromise { primary: member(1), epoch: Epoch(7), promise: Span(310_000_000) };
    let (configuration, persisted) = (Some(configuration), vec![kept]);
    PersistentState { configuration, persisted, complete_at: Some(Op(990)) }
}

fn records() -> Vec<(&'static str, LogRecord)> {
    let set = SET;
    let record =
        || Record { key: Bytes::from("key"), value: Bytes::from("value"), revision: REVISION };
    let entries = vec![
        entry(1_001, EntryChange::Put(Bytes::from("value"))),
        entry(1_002, EntryChange::Delete),
        entry(1_003, EntryChange::Expiring(Bytes::from("value"), Expiry(1_795_000_000_000))),
    ];
    let (key, at) = (Bytes::from("key"), Op(1_000));
    let mut records = vec![
        ("identity", LogRecord::Identity(Incarnation(41))),
        ("append", LogRecord::Append { set, entries }),
        ("cut", LogRecord::Cut { set, through: Op(1_002) }),
        (
            "commit",
            LogRecord::Commit { set, revision: REVISION, epoch: Epoch(7), keep_tombstone: true },
        ),
        (
            "chunk",
            LogRecord::Chunk {
                set,
                after: Some(Bytes::from("a")),
                through: None,
                read_at: REVISION,
                records: vec![record()],
            },
        ),
        ("drop_tombstones", LogRecord::DropTombstones { set }),
        ("clear", LogRecord::Clear { set, at, dedup: dedup() }),
        ("remember", LogRecord::Remember { set, persistent_state: persistent_state() }),
        ("rebase", LogRecord::Rebase { set, at, dedup: dedup() }),
        (
            "changes",
            LogRecord::Changes {
                set,
                read_at: REVISION,
                records: vec![record()],
                deleted: vec![key.clone()],
            },
        ),
        ("outcomes", LogRecord::Outcomes { set, outcomes: outcomes() }),
        ("expire", LogRecord::Expire { set, keys: vec![(key, Expiry(1_795_000_000_000))] }),
    ];
    records.extend(records_of_format_2());
    records
}

const EXPIRATIONS: [Expiration; 3] = [
    Expiration::Never,
    Expiration::At(Expiry(1_795_000_000_000)),
    Expiration::WithLease(LeaseId { set: SET, nonce: 0x0102_0304_0506_0708 }),
];

fn records_of_format_2() -> Vec<(&'static str, LogRecord)> {
    let (set, read_at, key, value) =
        (SET, REVISION, || Bytes::from("key"), || Bytes::from("value"));
    let row = |expiration| Row {
        expiration,
        ..Row::from(Record { key: key(), value: value(), revision: REVISION })
    };
    let put = |expiration| RowChange { expiration, ..RowChange::put(key(), value()) };
    let rows = || EXPIRATIONS.map(row).to_vec();
    let change = RowsChange {
        rows: EXPIRATIONS.map(put).into_iter().chain([RowChange::delete(key())]).collect(),
        outcome: Some(Outcome::Committed { record: REVISION }),
    };
    let entries = vec![entry(1_001, EntryChange::Rows(Box::new(change)))];
    let after = Some(Bytes::from("a"));
    vec![
        ("append.rows", LogRecord::Append { set, entries }),
        ("row_chunk", LogRecord::RowChunk { set, after, through: None, read_at, rows: rows() }),
        ("row_changes", LogRecord::RowChanges { set, read_at, rows: rows(), deleted: vec![key()] }),
    ]
}

fn outcomes() -> Vec<RecordedOutcome> {
    let position = Position { loss_epoch: REVISION.loss_epoch, epoch: Epoch(7), op: Op(999) };
    let (session, number, outcome) = (SessionId(7), RequestNumber(300), Outcome::Aborted);
    vec![RecordedOutcome { session, number, position, outcome }]
}

fn row() -> (RecoveredReplica, Tombstones) {
    let mut history = EpochHistory::default();
    history.record(LogEntryId { epoch: Epoch(6), op: Op(900) });
    let recovered_replica = RecoveredReplica {
        partial: Default::default(),
        set: SET,
        persistent_state: persistent_state(),
        committed: Op(1_000),
        committed_epoch: Epoch(7),
        dedup: dedup(),
        window: vec![entry(1_001, EntryChange::Put(Bytes::from("value")))],
        expiries: vec![(Bytes::from("key"), Expiry(1_795_000_000_000))],
        history,
        outcomes: Vec::new(),
    };
    (recovered_replica, Tombstones::from([(Box::from(&b"gone"[..]), REVISION)]))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut hex, byte| {
        write!(hex, "{byte:02x}").expect("writing to a string cannot fail");
        hex
    })
}

#[test]
fn no_record_changes_its_bytes() {
    let mut text = String::new();
    for (name, record) in records() {
        let mut batch = VectoredBuffer::default();
        record.encode(&mut batch);
        let bytes = batch.joined();
        assert_eq!(LogRecord::decode(&bytes).expect("it was just encoded"), [record]);
        writeln!(text, "record.{name} {}", hex(&bytes)).expect("writing to a string cannot fail");
    }
    let (recovered_replica, tombstones) = row();
    let bytes = encode_row(&recovered_replica, &tombstones, &DamagedRanges::default());
    writeln!(text, "row {}", hex(&bytes)).expect("writing to a string cannot fail");
    let strings = ["plain", "deadline", "lease"].into_iter().zip(EXPIRATIONS);
    let strings = strings.map(|(name, expiration)| (name, expiration, ValueKind::String));
    let collections =
        [("list", EXPIRATIONS[0], ValueKind::List), ("hash", EXPIRATIONS[1], ValueKind::Hash)];
    for (name, expiration, kind) in strings.chain(collections) {
        let mut bytes = Vec::new();
        rows::encode(&mut bytes, b"value", REVISION, expiration, kind);
        let stored =
            StoredValue { value: Bytes::from("value"), revision: REVISION, expiration, kind };
        assert_eq!(rows::decode(SET, &bytes[..].into()).expect("it was just encoded"), stored);
        writeln!(text, "stored.{name} {}", hex(&bytes)).expect("writing to a string cannot fail");
    }
    if std::env::var_os("TANDEM_GOLDEN").is_some_and(|value| value == "write") {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/durable/tests/golden.txt");
        std::fs::write(file, &text).expect("the source tree can be written");
        return;
    }
    assert_eq!(text, GOLDEN, "the on-disk format changed");
}

#[test]
fn every_kind_of_record_has_a_sample() {
    let first = |record: &LogRecord| {
        let mut batch = VectoredBuffer::default();
        record.encode(&mut batch);
        batch.joined()[0]
    };
    let sampled: BTreeSet<u8> = records().iter().map(|(_, record)| first(record)).collect();
    let count = u8::try_from(sampled.len()).expect("there are a few");
    assert!(sampled.iter().copied().eq(0..count), "a variant has no sample: {sampled:?}");
    let next = [&[count][..], &[0; 64]].concat();
    assert!(LogRecord::decode(&next).is_err(), "a variant after the last sampled one decodes");
}

#[test]
fn only_chunks_with_an_expiration_need_format_2() {
    for expiration in EXPIRATIONS {
        let (key, value) = (Bytes::from("key"), Bytes::new());
        let rows =
            vec![Row { key, value, revision: REVISION, expiration, kind: ValueKind::String }];
        let (set, run, read_at) = (SET, CopyRunId(1), REVISION);
        let (records, deleted) = (rows.clone(), Vec::new());
        for effect in [
            StoreEffect::StoreChanges { set, run, through: None, read_at, records, deleted },
            StoreEffect::StoreChunk {
                set,
                run,
                after: None,
                through: None,
                read_at,
                records: rows,
            },
        ] {
            let record = LogRecord::of(&effect).expect("a chunk is logged");
            let is_format_1 = matches!(record, LogRecord::Chunk { .. } | LogRecord::Changes { .. });
            assert_eq!(is_format_1, expiration == Expiration::Never, "{record:?}");
        }
    }
}

#[test]
fn a_stored_row_with_an_unknown_flag_is_refused() {
    let mut bytes = Vec::new();
    rows::encode(&mut bytes, b"value", REVISION, Expiration::Never, ValueKind::String);
    bytes[4] = 4;
    let refused = rows::decode(SET, &bytes[..].into());
    assert!(matches!(refused, Err(BaseStoreError::UnsupportedFormat(_))), "{refused:?}");
}

#[test]
fn rows_of_earlier_versions_are_read() {
    let (replica, tombstones) = row();
    let intact = DamagedRanges::default;
    let read = decode_row(&encode_row(&replica, &tombstones, &intact()));
    assert_eq!(read, Ok((replica.clone(), tombstones.clone(), intact())));
    // An older row records its last write only in its deduplication records, if at all.
    let history = EpochHistory::starting_at(replica.committed, &replica.dedup);
    let older = RecoveredReplica { history, ..replica.clone() };
    let row = postcard::to_vec(&(&replica, &tombstones, &replica.expiries));
    let read = decode_row(&row.expect("encoding into memory cannot fail"));
    assert_eq!(read, Ok((older.clone(), tombstones.clone(), intact())), "a row without a history");
    let oldest = RecoveredReplica { expiries: Vec::new(), ..older };
    let row = postcard::to_vec(&(&replica, &tombstones));
    let read = decode_row(&row.expect("encoding into memory cannot fail"));
    assert_eq!(read, Ok((oldest, tombstones, intact())), "a row without expiries");
}

#[test]
fn a_row_keeps_its_outcomes() {
    let (without, tombstones) = row();
    let with = RecoveredReplica { outcomes: outcomes(), ..without.clone() };
    let encoded = encode_row(&with, &tombstones, &DamagedRanges::default());
    assert!(encoded.starts_with(&encode_row(&without, &tombstones, &DamagedRanges::default())));
    assert_eq!(decode_row(&encoded), Ok((with, tombstones, DamagedRanges::default())));
}

#[test]
fn the_first_release_ignores_the_history_in_a_row() {
    let (recovered_replica, tombstones) = row();
    let row = encode_row(&recovered_replica, &tombstones, &DamagedRanges::default());
    // The first release reads rows like this.
    let ((_, _), rest): ((RecoveredReplica, Tombstones), &[u8]) =
        postcard::take_from_bytes(&row).expect("the first parts");
    let expiries: Vec<(Key, Expiry)> = postcard::from_bytes(rest).expect("the expiries");
    assert_eq!(expiries, recovered_replica.expiries);
}
