//! Goal: a snapshot terminates under constant writes and equals the key set at its revision, also
//! when it is advanced to a chosen revision.
//! Method: a model of a primary with tiny pages, which commits seeded transactions before every
//! reply and keeps all of its history to compare with.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use tandem_protocol::message::{ChangeEvent, Rejection, Reply};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, Op, Position, Record, Revision, Value};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Piece;
use super::progress::{SnapshotProgress, SnapshotRequest};
use crate::{Error, Result};

const KEYS: u64 = 40;
const PAGE_KEYS: usize = 5;
const LOG_PAGE_OPS: u64 = 8;

type State = BTreeMap<Key, (Value, Revision)>;

#[derive(Default)]
struct Primary {
    seed: u64,
    draws: u64,
    /// Writes between two replies.
    load: u64,
    transaction_keys_max: u64,
    /// The maximum number of keys in a reply from the trail.
    trail_keys_max: usize,
    /// Some entries change no key, but only system rows.
    has_system_entries: bool,
    /// The keys of each op; false = deleted.
    history: Vec<BTreeMap<Key, bool>>,
    log_start: Option<u64>,
    /// The last part of a large transaction, which changes the first key. It is applied when a
    /// request waits for it.
    unapplied: Option<BTreeMap<Key, bool>>,
}

fn position(op: u64) -> Position {
    Position { op: Op(op), ..Position::default() }
}

fn value(op: u64) -> Value {
    op.to_string().into()
}

impl Primary {
    fn draw(&mut self, below: u64) -> u64 {
        self.draws += 1;
        xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % below
    }

    fn write(&mut self, count: u64) {
        for _ in 0..count {
            if self.has_system_entries && self.draw(2) == 0 {
                self.history.push(BTreeMap::new());
            }
            let keys = 0..=self.draw(self.transaction_keys_max);
            let change = |_| (Key::from(self.draw(KEYS).to_string()), self.draw(4) > 0);
            let write = keys.map(change).collect();
            self.history.push(write);
        }
    }

    fn committed(&self) -> u64 {
        self.history.len() as u64
    }

    fn state_at(&self, end: u64) -> State {
        let mut state = State::new();
        for (op, write) in (1..=end).zip(&self.history) {
            for (key, &stored) in write {
                match stored {
                    true => state.insert(key.clone(), (value(op), position(op).revision())),
                    false => state.remove(key),
                };
            }
        }
        state
    }

    fn answer(&mut self, read: SnapshotRequest) -> Result<Reply> {
        self.write(self.load);
        if matches!(read, SnapshotRequest::Position | SnapshotRequest::OpenLog) {
            self.history.extend(self.unapplied.take());
        }
        let now = position(self.committed());
        match read {
            SnapshotRequest::Page { .. } | SnapshotRequest::Position => {
                let after = if let SnapshotRequest::Page { after } = read { after } else { None };
                // The page is read some writes after the position that it names.
                self.write(self.load / 2);
                let state = self.state_at(self.committed()).into_iter();
                let mut rest = state.filter(|(key, _)| Some(key) > after.as_ref());
                let record = |(key, (value, revision))| Record { key, value, revision }.into();
                let records = rest.by_ref().take(PAGE_KEYS).map(record).collect();
                Ok(Reply::Page {
                    position: now,
                    records,
                    more: rest.next().is_some(),
                    keys_only: false,
                })
            }
            SnapshotRequest::Trail { after } => self.trail(after.op.0),
            SnapshotRequest::OpenLog => {
                self.log_start.get_or_insert(now.op.0);
                Ok(Reply::events(now, Vec::new()))
            }
            SnapshotRequest::Log { after } => Ok(self.log(after.op.0)),
        }
    }

    fn trail(&mut self, after: u64) -> Result<Reply> {
        let now = position(self.committed());
        let (mut keys, mut ends) = (BTreeSet::new(), after);
        for write in &self.history[after as usize..] {
            let new = write.keys().filter(|key| !keys.contains(*key)).count();
            if keys.len() + new > self.trail_keys_max {
                break;
            }
            keys.extend(write.keys().cloned());
            ends += 1;
        }
        if ends == after && after < now.op.0 {
            let why = Rejection::ChangesForgotten;
            return Err(Error::Rejected { what: String::new(), position: now, why });
        }
        // The values are read some writes after the position too.
        self.write(self.load / 2);
        let mut state = self.state_at(self.committed());
        let (mut records, mut deleted) = (Vec::new(), Vec::new());
        for key in keys {
            match state.remove(&key) {
                Some((value, revision)) => records.push(Record { key, value, revision }),
                None => deleted.push(key),
            }
        }
        Ok(Reply::Changes { position: now, ends: Op(ends), records, deleted })
    }

    fn log(&self, after: u64) -> Reply {
        assert!(self.log_start.is_some_and(|start| start <= after), "the log was not recorded");
        assert!(after < self.committed(), "the watch would wait for a write");
        let end = self.committed().min(after + LOG_PAGE_OPS);
        let mut events = Vec::new();
        for op in after + 1..=end {
            for (key, stored) in &self.history[op as usize - 1] {
                let (key, value) = (key.clone(), stored.then(|| value(op)));
                let revision = position(op).revision();
                events.push(ChangeEvent {
                    key,
                    value,
                    revision,
                    age_ms: 0,
                    ttl_ms: None,
                    lease: None,
                    kind: ValueKind::String,
                });
            }
        }
        Reply::events(position(end), events)
    }
}

/// Reads until the end, checks the state against the primary's history, and returns the end.
fn read_to_end(primary: &mut Primary, progress: &mut SnapshotProgress, state: &mut State) -> u64 {
    for _ in 0..5_000 {
        let piece = match progress.next() {
            ControlFlow::Break(piece) => Some(piece),
            ControlFlow::Continue(read) => {
                progress.on_result(primary.answer(read)).expect("the snapshot succeeds")
            }
        };
        let (records, deleted) = match piece {
            None => continue,
            Some(Piece::Records(records)) => (records, Vec::new()),
            Some(Piece::Changes { records, deleted }) => (records, deleted),
            Some(Piece::Again) => (Vec::new(), state.keys().cloned().collect()),
            Some(Piece::End(end)) => {
                assert_eq!(*state, primary.state_at(end.op.0), "seed {}", primary.seed);
                return end.op.0;
            }
        };
        state.extend(records.into_iter().map(|it| (it.key, (it.value, it.revision))));
        state.retain(|key, _| !deleted.contains(key));
    }
    panic!("seed {}: the snapshot does not terminate", primary.seed);
}

fn filled(mut primary: Primary) -> Primary {
    primary.write(60);
    primary
}

#[test]
fn a_snapshot_is_exact_and_terminates_under_constant_writes() {
    for seed in 0..60 {
        // Transactions of up to 20 keys do not always fit into one reply from the trail.
        let (load, transaction_keys_max) = (seed % 4, [1, 6, 20][seed as usize % 3]);
        let primary = Primary { seed, load, transaction_keys_max, ..Primary::default() };
        let mut primary = filled(Primary { trail_keys_max: 16, ..primary });
        let (mut progress, mut state) = (SnapshotProgress::new(), State::new());
        read_to_end(&mut primary, &mut progress, &mut state);
        let is_exact = |_| {
            primary.write(3);
            let wanted = primary.committed();
            progress.advance_to(position(wanted).revision());
            let end = read_to_end(&mut primary, &mut progress, &mut state);
            assert!(end >= wanted, "seed {seed}");
            end == wanted
        };
        assert_eq!([1, 2, 3].map(is_exact)[1..], [true, true], "seed {seed}");
    }
}

#[test]
fn entries_without_changes_do_not_restart_a_snapshot() {
    for seed in 0..20 {
        let primary = Primary { seed, load: 2, transaction_keys_max: 2, ..Primary::default() };
        let mut primary =
            filled(Primary { trail_keys_max: 16, has_system_entries: true, ..primary });
        let mut progress = SnapshotProgress::new();
        read_to_end(&mut primary, &mut progress, &mut State::new());
        assert!(primary.log_start.is_some());
    }
}

#[test]
fn an_idle_key_set_is_read_without_the_log() {
    let mut primary = filled(Primary { transaction_keys_max: 1, ..Primary::default() });
    read_to_end(&mut primary, &mut SnapshotProgress::new(), &mut State::new());
    assert_eq!(primary.log_start, None);
}

#[test]
fn a_snapshot_does_not_end_within_a_large_transaction() {
    for load in [0, 2] {
        let unapplied = Some(BTreeMap::from([(Key::from("0"), true)]));
        let primary = Primary { load, transaction_keys_max: 1, unapplied, ..Primary::default() };
        let mut primary = filled(Primary { trail_keys_max: 16, ..primary });
        let mut progress = SnapshotProgress::new();
        read_to_end(&mut primary, &mut progress, &mut State::new());
        assert_eq!(primary.unapplied, None);
    }
}
