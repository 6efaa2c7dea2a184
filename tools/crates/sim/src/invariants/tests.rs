//! Builders of facts for the tests of the invariants.

use std::rc::Rc;

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::collections::{CollectionId, MemoryCollection, Operation};
use tandem_protocol::message::{ChangeEvent, Command, Outcome, Reply, Request};
use tandem_protocol::message::{SetRevision, TransactionId, TransactionNonce};
use tandem_protocol::row::{Expiration, RowChange, ValueKind};
use tandem_protocol::system::{IndexEntry, Intent, PageKey, ResidentKey, ResidentRow};
use tandem_protocol::types::{
    Configuration, EntryChange, Epoch, Incarnation, Key, LossEpoch, Member, Op, Origin, Position,
    ReplicationLogEntry, RequestNumber, Revision, ServerId, SessionId, Value, Written,
};
use tandem_protocol::types::{Expiry, KeySet, RowsChange};

use super::*;
use crate::Process;
use crate::oracle::state::{Committed, State};

pub fn member(server: u16, incarnation: u64) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(incarnation) }
}

pub fn configuration(epoch: u64, primary: Member, secondaries: &[Member]) -> Configuration {
    let secondaries = secondaries.to_vec();
    Configuration { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), primary, secondaries }
}

pub fn origin(session: u128, number: u64) -> Origin {
    Origin {
        session: SessionId(session),
        number: RequestNumber(number),
        answered_below: RequestNumber(0),
        base: Revision::default(),
    }
}

pub fn entry(
    epoch: u64,
    op: u64,
    key: &'static str,
    value: &'static str,
) -> Rc<ReplicationLogEntry> {
    Rc::new(ReplicationLogEntry {
        epoch: Epoch(epoch),
        first_epoch: Epoch(epoch),
        op: Op(op),
        origin: Some(origin(1, op)),
        key: Key::from_static(key.as_bytes()),
        change: EntryChange::Put(Value::from_static(value.as_bytes())),
        written: Written::Stored,
    })
}

pub fn position(epoch: u64, op: u64) -> Position {
    Position { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), op: Op(op) }
}

pub fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

pub fn put(key: &'static str, value: &'static str) -> Command {
    Command::Put {
        key: Key::from_static(key.as_bytes()),
        value: Value::from_static(value.as_bytes()),
    }
}

pub fn get(key: &'static str) -> Command {
    Command::Get { key: Key::from_static(key.as_bytes()) }
}

pub fn request(operation: Command, origin: Option<Origin>) -> Request {
    Request { origin, ..Request::new(operation) }
}

pub fn stored(epoch: u64, op: u64) -> Reply {
    Reply::committed(position(epoch, op), Written::Stored)
}

pub fn absent(epoch: u64, op: u64) -> Reply {
    Reply::Absent { position: position(epoch, op) }
}

/// A process applies `entry` to key set 0, at the entry's op.
pub fn applied(process: u32, entry: &ReplicationLogEntry) -> Fact<'_> {
    let revision = revision(entry.op.0);
    Fact::Applied { process: Process(process), set: KeySet(0), revision, entry, copying: false }
}

/// A process answers a request for key set 0.
pub fn answered<'a>(process: u32, request: &'a Request, answer: &'a Reply) -> Fact<'a> {
    Fact::Answered { process: Process(process), set: KeySet(0), request, answer }
}

/// The event of a put without a TTL, at the instant of its commit.
pub fn change(op: u64, key: &'static str, value: &'static str) -> ChangeEvent {
    ChangeEvent {
        key: Key::from(key),
        value: Some(Value::from(value)),
        revision: revision(op),
        age_ms: 0,
        ttl_ms: None,
        lease: None,
        kind: ValueKind::String,
    }
}

/// Passes facts to one invariant, and adds each fact to the ground truth after its check.
pub fn run<I: Invariant + Default>(facts: &[Fact<'_>]) -> Result<(), String> {
    let (mut invariant, mut truth) = (I::default(), GroundTruth::default());
    for (index, fact) in facts.iter().enumerate() {
        invariant.check(Time(index as u64), fact, &truth)?;
        truth.add(fact);
    }
    Ok(())
}

/// The TTL clock of every entry of a `History`.
pub const CLOCK: Expiry = Expiry(1_000);

pub fn row(key: &'static str, value: &'static str) -> RowChange {
    RowChange::put(key.into(), value.into())
}

/// A row with an expiration, and its index row.
pub fn expiring(key: &'static str, expiration: Expiration) -> Vec<RowChange> {
    let index = IndexEntry { key: key.into(), expiration };
    vec![RowChange { expiration, ..row(key, "x") }, index.put()]
}

/// The header of a list with pages of four entries, followed by its pages.
pub fn list_rows(key: &'static str, elements: impl Iterator<Item = u64>) -> Vec<RowChange> {
    let elements = elements.map(|it| Value::from(it.to_string())).collect();
    let mut list = MemoryCollection::with_page_entries(4);
    list.execute(&Operation::List(ListOperation::push(ListEnd::Right, elements))).expect("a push");
    let (kind, header) = list.header.expect("it has elements");
    let name = |page| PageKey { collection: CollectionId::default(), page }.encode();
    let pages = list.pages.into_iter().map(|(page, value)| RowChange::put(name(page), value));
    [RowChange { kind, ..RowChange::put(key.into(), header) }].into_iter().chain(pages).collect()
}

/// An attempt whose record key set is 1.
pub fn transaction_id(nonce: u128) -> TransactionId {
    TransactionId { nonce: TransactionNonce(nonce), record_set: KeySet(1), start: revision(0) }
}

/// An intent that sets `key` to `new`.
pub fn intent(nonce: u128, key: &'static str) -> RowChange {
    let (id, rows) = (transaction_id(nonce), vec![row(key, "new")]);
    ResidentRow::Intent(Intent { id, timeout_ms: 1, shared: Vec::new(), rows }).put()
}

/// A part of a staged intent.
pub fn part(nonce: u128, number: u32, rows: &[RowChange]) -> RowChange {
    let (id, rows) = (transaction_id(nonce), rows.to_vec());
    ResidentRow::IntentPart(Intent { id, timeout_ms: 1, shared: Vec::new(), rows }, number).put()
}

/// The entry that deletes a part, and makes these changes.
pub fn applied_part(nonce: u128, number: u32, rows: &[RowChange]) -> Vec<RowChange> {
    [rows, &[ResidentKey::IntentPart(TransactionNonce(nonce), number).delete()]].concat()
}

pub fn resolution(nonce: u128) -> RowChange {
    ResidentKey::Intent(TransactionNonce(nonce)).delete()
}

/// A transaction record with one intent, in key set 0.
pub fn record(nonce: u128) -> RowChange {
    let intents = vec![SetRevision { set: KeySet(0), revision: revision(1) }];
    ResidentRow::Record { nonce: TransactionNonce(nonce), intents }.put()
}

pub fn record_deletion(nonce: u128) -> RowChange {
    ResidentKey::Record(TransactionNonce(nonce)).delete()
}

fn change_of(rows: &[RowChange]) -> RowsChange {
    RowsChange { rows: rows.to_vec(), outcome: None }
}

fn rows_entry(op: u64, change: RowsChange, origin: Option<Origin>) -> ReplicationLogEntry {
    let change = EntryChange::Rows(Box::new(change));
    ReplicationLogEntry { origin, change, ..ReplicationLogEntry::no_op(Epoch(1), Op(op)) }
}

pub fn committed(rows: &[RowChange]) -> Committed {
    Committed::of(&rows_entry(1, change_of(rows), None), None)
}

/// The state after one entry with these rows.
pub fn state_of(rows: &[RowChange]) -> State {
    let mut state = State::default();
    state.apply(revision(1), &committed(rows));
    state
}

/// One invariant, and the history of two key sets that it checks.
pub struct History<I> {
    invariant: I,
    pub truth: GroundTruth,
    now: Time,
}

impl<I: Invariant + Default> History<I> {
    pub fn new() -> History<I> {
        let (mut truth, configuration) =
            (GroundTruth::default(), &configuration(1, member(1, 1), &[]));
        (0..2).for_each(|set| truth.add(&Fact::Configured { set: KeySet(set), configuration }));
        History { invariant: I::default(), truth, now: Time(0) }
    }

    pub fn fact(&mut self, fact: &Fact<'_>) -> Result<(), String> {
        self.now.0 += 1;
        match self.truth.first_commit(self.now, fact) {
            Some(commit) => self.invariant.check_commit(&commit, &self.truth)?,
            None => self.invariant.check(self.now, fact, &self.truth)?,
        }
        self.truth.add(fact);
        Ok(())
    }

    /// Commits an entry that the primary wrote on its own.
    pub fn commit(&mut self, set: u16, rows: &[RowChange]) -> Result<(), String> {
        self.append(KeySet(set), change_of(rows), None)
    }

    /// Commits an entry with the outcome of a request.
    pub fn commit_outcome(
        &mut self,
        set: u16,
        rows: &[RowChange],
        outcome: Outcome,
    ) -> Result<(), String> {
        self.append(KeySet(set), RowsChange { rows: rows.to_vec(), outcome: Some(outcome) }, None)
    }

    /// Commits the write of a client.
    pub fn write(&mut self, set: u16, rows: &[RowChange]) -> Result<(), String> {
        self.append(KeySet(set), change_of(rows), Some(origin(1, self.now.0)))
    }

    fn append(
        &mut self,
        set: KeySet,
        change: RowsChange,
        origin: Option<Origin>,
    ) -> Result<(), String> {
        let op = 1 + self.truth.committed.get(&set).map_or(0, |it| it.len() as u64);
        let (process, revision, entry) =
            (Process(1), revision(op), &rows_entry(op, change, origin));
        self.fact(&Fact::Logged { set, id: entry.id(), clock: CLOCK })?;
        self.fact(&Fact::Applied { process, set, revision, entry, copying: false })
    }
}

/// Commits entries, each with the number of its key set.
pub fn run_commits<I: Invariant + Default>(
    entries: &[(u16, Vec<RowChange>)],
) -> Result<(), String> {
    let mut history = History::<I>::new();
    entries.iter().try_for_each(|(set, rows)| history.commit(*set, rows))
}
