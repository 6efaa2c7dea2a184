//! Goal: the largest key and value that `cluster.toml` allows fit every frame, queue, window, log,
//! store and backup block that they pass through.
//! Method: check all size limits against each other for the smallest, the default and the largest
//! configuration, and encode the largest messages.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use tandem_backup::BLOCK_BYTES_MAX;
use tandem_client as client;
use tandem_config::{ClusterConfig, loopback_example};
use tandem_protocol::limits::{
    CONCURRENT_COPIES_MAX, KEY_BYTES_MAX, KEY_SETS_MAX, LARGE_BYTES, ServerLimits,
};
use tandem_protocol::message::{
    BATCH_STEPS_MAX, Command, Expect, LeaseRequest, PeerMessage, Reply, Request,
};
use tandem_protocol::row::RowChange;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    CopyRunId, EntryChange, Epoch, Key, KeySet, Op, Position, Record, ReplicationLogEntry,
    Revision, Value, Written,
};
use tandem_protocol::wire::{self, Kind};
use tandem_server::data::ANSWERS_BYTES_MAX;
use tandem_store::change_log::TRANSACTION_BYTES_MAX;

/// An upper bound on the bytes of a message other than keys and values.
const OVERHEAD: usize = 1 << 10;

/// Upper bounds on the encoded size of an entry, of a row or an event, and of a `SetRevision`,
/// without keys and values.
const ENTRY_HEADER_BYTES_MAX: usize = 122;
const ROW_HEADER_BYTES_MAX: usize = 44;
const SET_REVISION_BYTES_MAX: usize = 18;

fn limits(engine: &str, key: &str, value: &str) -> Option<ServerLimits> {
    let text = loopback_example("demo", 2, 4700)
        .replace("engine = \"durable\"", &format!("engine = {engine:?}"))
        .replace("key_bytes_max = \"63KiB\"", &format!("key_bytes_max = {key}"))
        .replace("inline_bytes_max = \"1MiB\"", "")
        .replace("value_bytes_max = \"64MiB\"", &format!("value_bytes_max = {value}"));
    ClusterConfig::parse(&text, "cluster.toml").ok().map(|config| config.server_limits())
}

fn all() -> [ServerLimits; 5] {
    let mebibytes = |count: u32| (count << 20).to_string();
    let durable = KEY_BYTES_MAX.to_string();
    let known = [
        ("durable", "1", "1"),
        ("durable", "1024", &mebibytes(1)),
        ("durable", "1024", &mebibytes(5)),
        ("durable", &durable, &mebibytes(64)),
        ("memory", "65536", &mebibytes(64)),
    ];
    known.map(|(engine, key, value)| limits(engine, key, value).expect("a valid configuration"))
}

#[test]
fn larger_limits_than_the_tested_ones_are_rejected() {
    let [.., durable, memory] = all();
    let more = [
        ("durable", durable.key_bytes_max + 1, 1),
        ("memory", memory.key_bytes_max + 1, 1),
        ("memory", 1, memory.value_bytes_max + 1),
    ];
    for (engine, key, value) in more {
        assert_eq!(limits(engine, &key.to_string(), &value.to_string()), None, "{engine}");
    }
}

#[test]
fn every_limit_fits_the_others() {
    for limits in all() {
        let wire = wire_limits(&limits);
        let (key, value) = (limits.key_bytes_max as usize, limits.value_bytes_max as usize);
        let write = limits.write_bytes_max();
        let cas = key + 2 * value + OVERHEAD;
        let batch = limits.sizes().batch_bytes_max() as usize;
        let entry = limits.sizes().entry_bytes_max();
        let body = |kind| wire.body_bytes_max(kind);
        let at_least = |name: &str, found: usize, needed: usize| {
            assert!(found >= needed, "{name}: {found} of {needed} bytes, with {limits:?}");
        };
        at_least("an entry", entry, write + OVERHEAD);
        let revisions = usize::from(KEY_SETS_MAX) * SET_REVISION_BYTES_MAX;
        at_least("a commit's entry", entry, batch + (64 << 10) + 2 * revisions);
        // Frames: a message can exceed its batch limit by one entry or row.
        let (prepare, chunk) = (limits.prepare_bytes_max, limits.chunk_bytes_max as usize);
        let page = limits.page_bytes_max as usize;
        let headers = limits.window_ops_max * ENTRY_HEADER_BYTES_MAX;
        at_least("a message of writes", body(Kind::Peer), prepare + headers + entry + OVERHEAD);
        let headers = limits.chunk_items_max as usize * ROW_HEADER_BYTES_MAX;
        at_least("a copy chunk", body(Kind::Peer), chunk + headers + entry + 2 * key + OVERHEAD);
        let headers = limits.page_items_max as usize * ROW_HEADER_BYTES_MAX;
        at_least("a page", body(Kind::Reply), page + headers + entry + OVERHEAD);
        at_least("an old client's page", body(Kind::Answer), page + headers + write + OVERHEAD);
        // A page of a watch or of a backfill ends with all changes of an entry. Each step changes
        // at most a key and two index rows.
        let headers = 3 * BATCH_STEPS_MAX * (ROW_HEADER_BYTES_MAX - RowChange::OVERHEAD_BYTES);
        let smaller = body(Kind::Reply).min(body(Kind::Peer));
        at_least("a page of events", smaller, page.max(chunk) + headers + entry + OVERHEAD);
        let changes = TRANSACTION_BYTES_MAX as usize + key + 64 * OVERHEAD;
        at_least("a transaction's changes", smaller, changes + entry);
        at_least("an old client's changes", body(Kind::Answer), changes + write);
        at_least("a cas", body(Kind::Command).min(body(Kind::Request)), cas);
        at_least("a batch", body(Kind::Command), batch + (64 << 10));
        // Queues: the item that crosses a limit is still queued when the next item is rejected.
        let link = limits.link_bytes_max();
        at_least("a link's queue", link, 2 * limits.worker_window_bytes_max + 2 * entry);
        at_least("a link's queue", link, limits.learner_lag_bytes_max + entry);
        at_least("a client's answers", link, ANSWERS_BYTES_MAX + body(Kind::Reply));
        at_least("requests of a worker", limits.worker_queue_bytes_max, cas.max(batch));
        at_least("requests of a key set", limits.queue_bytes_max, LARGE_BYTES);
        at_least("a learner's lag", limits.learner_lag_bytes(), 2 * entry);
        // Replica transfers, scans and backups.
        let copied =
            limits.concurrent_copies_max() * limits.chunks_in_flight_max as usize * (chunk + entry);
        at_least("copies in progress", 512 << 20, copied);
        at_least("a scan's pages", client::engine::HELD_BYTES_MAX, 2 * write);
        at_least("a backup block", BLOCK_BYTES_MAX as usize, chunk + entry + OVERHEAD);
        // The length field has 32 bits in a log frame, and 16 bits for a key in the store.
        at_least("a batch of the log", u32::MAX as usize, 4 * link);
    }
    assert_eq!(usize::from(u16::MAX), KEY_BYTES_MAX as usize + size_of::<KeySet>());
}

#[test]
fn only_large_values_raise_timeouts_and_reduce_concurrent_copies() {
    let [least, usual, larger, largest, _] = all();
    for limits in [least, usual] {
        assert_eq!(limits.large_write_allowance(), Span::ZERO);
        assert_eq!(limits.concurrent_copies_max(), CONCURRENT_COPIES_MAX);
        assert_eq!(limits.learner_lag_bytes(), limits.learner_lag_bytes_max);
    }
    assert!(larger.large_write_allowance() < largest.large_write_allowance());
    assert!(
        largest.large_write_allowance() < Span::from_millis(20_000),
        "a stuck copy is noticed late"
    );
    assert!(largest.concurrent_copies_max() < larger.concurrent_copies_max());
}

fn wire_limits(limits: &ServerLimits) -> wire::Limits {
    let ServerLimits { key_bytes_max, value_bytes_max, .. } = *limits;
    wire::Limits { key_bytes_max, value_bytes_max }
}

#[test]
fn the_largest_messages_are_sent() {
    let [.., limits] = all();
    let wire = wire_limits(&limits);
    let key = Key::from(vec![b'k'; limits.key_bytes_max as usize]);
    let value = Value::from(vec![b'v'; limits.value_bytes_max as usize]);
    let set = KeySet(0);
    let mut buffer = BytesMut::new();

    let expect = Expect::Value(value.clone());
    let new = Some(value.clone());
    let request = Request::new(Command::Cas { key: key.clone(), expect, value: new });
    wire::encode_command(&mut buffer, &wire, 1, &request).expect("a cas");
    buffer.clear();

    let small = entry(&Key::from("k"), &Bytes::from(vec![0; limits.prepare_bytes_max - 1]));
    let entries = vec![Rc::new(small), Rc::new(entry(&key, &value))];
    let ask = LeaseRequest { sent: Time(0), lease: Span(1) };
    let message =
        PeerMessage::Prepare { set, epoch: Epoch(1), entries, commit: Op(0), lease_request: ask };
    wire::encode_peer(&mut buffer, &wire, &message).expect("writes");
    buffer.clear();

    let revision = Revision::default();
    let record = Record { key: key.clone(), value, revision };
    let records = vec![record.clone()];
    let run = CopyRunId(1);
    let through = Some(key);
    let read_at = Op(0);
    let after = through.clone();
    let message = PeerMessage::LegacyCopyChunk { set, run, after, through, read_at, records };
    wire::encode_peer(&mut buffer, &wire, &message).expect("a copy chunk");
    buffer.clear();

    let records = vec![record.into()];
    let answer =
        Reply::Page { position: Position::default(), records, more: true, keys_only: false };
    wire::encode_reply(&mut buffer, &wire, 1, &answer).expect("a page");
}

fn entry(key: &Key, value: &Value) -> ReplicationLogEntry {
    ReplicationLogEntry {
        epoch: Epoch(1),
        first_epoch: Epoch(1),
        op: Op(1),
        origin: None,
        key: key.clone(),
        change: EntryChange::Put(value.clone()),
        written: Written::Stored,
    }
}
