//! Writes and events of one key set for the tests of the audit. The write of op `n` is invoked at
//! `100 n` ms and acknowledged 10 ms later.

use tandem_history::Text;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LossEpoch, Op, Revision};

use super::watcher::{Observation, WatchRecord};
use super::{Acknowledgement, Change, Effect, Write};

pub fn at(ms: u64) -> Time {
    Time(1_000_000_000_000) + Span::from_millis(ms)
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

/// An acknowledged write with the same effect on all `keys`.
pub fn write(keys: &[&str], effect: &Effect, op: u64) -> Write {
    let change = |key: &&str| Change { key: Text::from(*key), effect: effect.clone() };
    let acknowledgement = Acknowledgement { received: at(100 * op + 10), revision: revision(op) };
    Write {
        set: KeySet(0),
        invoked: at(100 * op),
        changes: keys.iter().map(change).collect(),
        acknowledgement: Some(acknowledgement),
    }
}

pub fn put(key: &str, value: &str, op: u64) -> Write {
    write(&[key], &Effect::put(value), op)
}

pub fn put_for(key: &str, value: &str, ttl_ms: u64, op: u64) -> Write {
    write(&[key], &Effect::Put { value: Text::from(value), ttl_ms: Some(ttl_ms) }, op)
}

pub fn unknown(write: Write) -> Write {
    Write { acknowledgement: None, ..write }
}

pub fn observation(key: &str, value: Option<&str>, op: u64) -> Observation {
    Observation {
        set: KeySet(0),
        key: Text::from(key),
        value: value.map(Text::from),
        value_bytes: 0,
        revision: revision(op),
        received: at(100 * op + 20),
    }
}

pub fn changed(key: &str, value: &str, op: u64) -> WatchRecord {
    WatchRecord::Changed(observation(key, Some(value), op))
}

pub fn deleted(key: &str, op: u64) -> WatchRecord {
    WatchRecord::Changed(observation(key, None, op))
}
