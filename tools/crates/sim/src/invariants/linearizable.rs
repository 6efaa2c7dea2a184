//! Linearizability: the clients' operations have a total order that respects real time.
//!
//! Every reply carries its position, so the servers supply a witness order, and no search is
//! needed. The check verifies that witness without trusting it. Each reply must match a replay of
//! the committed writes up to its position. No operation may be ordered before one that completed
//! before it began. A read with bounded staleness counts as invoked that much earlier.
//!
//! Rule 20 allows two exceptions, and only for writes that a primary really acknowledged before
//! their commit. Such a write may be lost, and does not order later operations until it commits.
//! The primary's `get` or `stat` of its key may return it.
//!
//! A page that skips system rows takes several reads, and has the position of the first (rule 47).
//! It may match any state from that position up to the server's commit point when it replied.
//! A page that ends before a damaged range cannot know whether a key follows, so it may announce
//! more keys although it is the last (rule 76).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use tandem_protocol::message::{Command, Outcome, Reply};
use tandem_protocol::system::{SYSTEM_END, SYSTEM_PREFIX};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Position, Revision};

use super::Invariant;
use crate::oracle::semantics::{fits, script};
use crate::oracle::state::{State, is_within};
use crate::oracle::{Committed, Fact, GroundTruth, OperationEnd, OperationId, WriteId};

/// An operation that completed with a reply.
#[derive(Clone, Debug)]
struct CompletedOperation {
    set: KeySet,
    command: Command,
    began: Time,
    ended: Time,
    write: Option<WriteId>,
    answer: Reply,
    /// A primary-only write that was not committed when it ended.
    may_be_lost: bool,
    /// The reply's position is that of the operation's own entry.
    is_logged: bool,
}

/// A `get` that returned an uncommitted write.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
struct UncommittedRead {
    key: Key,
    position: Position,
    /// None for a delete. `revisions_unique` checks the value.
    revision: Option<Revision>,
}

impl UncommittedRead {
    fn of(key: &Key, answer: &Reply) -> Option<UncommittedRead> {
        let (position, revision) = match *answer {
            Reply::Found { position, revision, .. }
            | Reply::FoundWithTtl { position, revision, .. }
            | Reply::Stat { position, revision, .. } => (position, Some(revision)),
            Reply::Absent { position } => (position, None),
            _ => return None,
        };
        Some(UncommittedRead { key: key.clone(), position, revision })
    }
}

/// An operation in flight.
#[derive(Clone, Debug)]
struct PendingOperation {
    set: KeySet,
    command: Command,
    began: Time,
    /// The highest order key of the operations that completed earlier, and that operation's index.
    after: Option<(OrderKey, usize)>,
}

/// An operation's rank in the witness order: a write is at its op, and a read just after it.
type OrderKey = (LossEpoch, Op, bool);

impl CompletedOperation {
    /// The operation as text, for the message about a violation.
    fn describe(&self) -> String {
        let CompletedOperation { command, began, ended, answer, .. } = self;
        format!("{command:?} from {} to {} us: {answer:?}", began.0 / 1_000, ended.0 / 1_000)
    }

    /// The committed entry at the position of this write, if it is this write.
    fn entry<'a>(&self, truth: &'a GroundTruth) -> Option<&'a Committed> {
        let there = truth.committed_at(self.set, self.answer.position()?.revision())?;
        (there.write == self.write && there.write.is_some()).then_some(there)
    }

    fn order_key(&self) -> Option<OrderKey> {
        let position = self.answer.position()?;
        Some((position.loss_epoch, position.op, !self.is_logged))
    }
}

#[derive(Clone, Debug, Default)]
pub struct Linearizable {
    pending: BTreeMap<OperationId, PendingOperation>,
    completed: Vec<CompletedOperation>,
    uncommitted_reads: BTreeSet<UncommittedRead>,
    /// For each key set, the successive maxima of the order keys of completed operations. Each has
    /// the time when it became the maximum, and its operation's index.
    highest: BTreeMap<KeySet, Vec<(Time, OrderKey, usize)>>,
    /// For the position of a page, the server's latest commit point when it replied with one.
    late_pages: BTreeMap<(KeySet, Position), Op>,
    /// The prefix, and the last key and its revision, of each page that a damaged range has ended.
    cut_pages: BTreeSet<(KeySet, Key, Key, Revision)>,
    /// The keys at which a damaged range has ended a read without a row.
    empty_cuts: BTreeMap<KeySet, BTreeSet<Key>>,
}

impl Invariant for Linearizable {
    const NAME: &'static str = "linearizable";

    fn check(&mut self, at: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            // `messages-once` checks a subscription, which may lag.
            Fact::Invoked { command: Command::Watch { .. }, .. } => Ok(()),
            // `atomic` checks a resolution, whose reply needs no lease.
            Fact::Invoked { command: Command::Resolve(_), .. } => Ok(()),
            Fact::Invoked { operation, set, age_max, command, .. } => {
                let after = self.highest_at(set, at, age_max);
                let command = command.clone();
                self.pending.insert(operation, PendingOperation { set, command, began: at, after });
                Ok(())
            }
            Fact::Ended { operation, write, ending } => {
                let pending = self.pending.remove(&operation);
                let (
                    Some(pending),
                    OperationEnd::Done(answer) | OperationEnd::PrimaryAcked(answer),
                ) = (pending, ending)
                else {
                    return Ok(());
                };
                // These outcomes say nothing about any key, and need no lease.
                if let Reply::Executed {
                    outcome: Outcome::LockConflict | Outcome::Aborted, ..
                } = answer
                {
                    return Ok(());
                }
                if let Reply::Executed { outcome: Outcome::Script { result, is_logged }, .. } =
                    answer
                    && !(*is_logged || result.depends_on_keys())
                {
                    return Ok(());
                }
                let PendingOperation { set, command, began, after } = pending;
                let answer = answer.clone();
                let mut completed = CompletedOperation {
                    set,
                    command,
                    began,
                    ended: at,
                    write,
                    answer,
                    may_be_lost: false,
                    is_logged: false,
                };
                let has_entry = completed.entry(truth).is_some();
                completed.may_be_lost =
                    matches!(ending, OperationEnd::PrimaryAcked(_)) && !has_entry;
                completed.is_logged = match completed.answer {
                    Reply::Executed { .. } => has_entry,
                    _ => matches!(completed.answer, Reply::Written { .. }),
                };
                self.end(completed, after)
            }
            Fact::Answered {
                process,
                set,
                answer: &Reply::Page { position, .. } | &Reply::Rows { position, .. },
                ..
            } => {
                let applied = truth.replicas.get(&(process, set)).map(|it| it.applied);
                if let Some(applied) = applied.filter(|&it| it > position.op) {
                    let latest = self.late_pages.entry((set, position)).or_default();
                    *latest = applied.max(*latest);
                }
                Ok(())
            }
            Fact::EmptyReadCutByDamage { set, through } => {
                self.empty_cuts.entry(set).or_default().insert(through.clone());
                Ok(())
            }
            Fact::PageCutByDamage { set, prefix, last } => {
                self.cut_pages.insert((set, prefix.clone(), last.key.clone(), last.revision));
                Ok(())
            }
            Fact::ReadUncommitted { key, answer } => {
                self.uncommitted_reads.extend(UncommittedRead::of(key, answer));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Covers only the state on which later checks depend. A model checker that calls `finish` after
/// every operation may merge two histories that agree on this state.
impl Hash for Linearizable {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for (operation, pending) in &self.pending {
            (operation, pending.after.map(|(order_key, _)| order_key)).hash(hasher);
        }
        for (set, highest) in &self.highest {
            (set, highest.last().map(|(_, order_key, _)| order_key)).hash(hasher);
        }
    }
}

impl Linearizable {
    /// Checks that the operation is not ordered before one that completed before it began.
    fn end(
        &mut self,
        completed: CompletedOperation,
        after: Option<(OrderKey, usize)>,
    ) -> Result<(), String> {
        let Some(order_key) = completed.order_key() else { return Ok(()) };
        if let Some((_, earlier)) = after.filter(|(earlier, _)| order_key < *earlier) {
            let earlier =
                self.completed.get(earlier).map(CompletedOperation::describe).unwrap_or_default();
            return Err(format!(
                "{} stands before {earlier}, which had ended",
                completed.describe()
            ));
        }
        let highest = self.highest.entry(completed.set).or_default();
        if !completed.may_be_lost && highest.last().is_none_or(|&(_, it, _)| it <= order_key) {
            highest.push((completed.ended, order_key, self.completed.len()));
        }
        self.completed.push(completed);
        Ok(())
    }

    /// The highest order key of the operations that had completed `age` before `at`.
    fn highest_at(&self, set: KeySet, at: Time, age: Span) -> Option<(OrderKey, usize)> {
        let highest = self.highest.get(&set)?;
        // The clock that measures the age may be slow.
        let age = age.scaled(1_000_000, 1_000_000 - DRIFT_PPM);
        let from = Time(at.0.saturating_sub(age.0));
        let count = match age {
            Span::ZERO => highest.len(),
            _ => highest.partition_point(|&(since, ..)| since < from),
        };
        let &(_, order_key, operation) = highest.get(count.checked_sub(1)?)?;
        Some((order_key, operation))
    }

    /// The number of operations that completed with a reply.
    #[must_use]
    pub fn count(&self) -> usize {
        self.completed.len()
    }

    /// Checks the entire history.
    ///
    /// # Errors
    /// Describes the first operation that contradicts the witness order.
    pub fn finish(&self, truth: &GroundTruth) -> Result<(), String> {
        let mut sets: BTreeMap<KeySet, Vec<&CompletedOperation>> = BTreeMap::new();
        for completed in &self.completed {
            sets.entry(completed.set).or_default().push(completed);
        }
        for (set, mut completed) in sets {
            self.replay(set, &mut completed, truth)
                .map_err(|message| format!("{set}: {message}"))?;
        }
        Ok(())
    }

    /// Checks every reply against a replay of the committed writes up to its position.
    fn replay(
        &self,
        set: KeySet,
        completed: &mut [&CompletedOperation],
        truth: &GroundTruth,
    ) -> Result<(), String> {
        completed.sort_by_key(|it| it.order_key());
        let (mut state, mut at) = (State::default(), Revision::default());
        for it in completed.iter() {
            let Some((loss_epoch, op, is_read)) = it.order_key() else { continue };
            let op = if is_read { op } else { Op(op.0.saturating_sub(1)) };
            if loss_epoch != at.loss_epoch {
                state = truth.state_at(set, Revision { loss_epoch, op });
            } else {
                for (revision, write) in truth.writes_after(set, at).take_while(|it| it.0.op <= op)
                {
                    state.apply(revision, write);
                }
            }
            at = Revision { loss_epoch, op };
            self.check_reply(it, &state, truth)?;
        }
        Ok(())
    }

    /// Checks one reply against the state just before it.
    fn check_reply(
        &self,
        completed: &CompletedOperation,
        state: &State,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let CompletedOperation { set, command, answer, .. } = completed;
        let mut own_entry = None;
        if let Some(position) = answer.position().filter(|_| completed.is_logged) {
            let early = truth.primary_acked.get(&(*set, position));
            match completed.entry(truth) {
                Some(entry) => own_entry = Some(entry),
                None if completed.may_be_lost
                    && early.is_some_and(|it| it.write == completed.write) =>
                {
                    return Ok(());
                }
                None => {
                    let there = truth.committed_at(*set, position.revision());
                    return Err(format!(
                        "{} is not the write at its position: {there:?}",
                        completed.describe()
                    ));
                }
            }
        }
        let is_uncommitted = || match command {
            Command::Get { key }
            | Command::GetWithTtl { key }
            | Command::GetForUpdate { key }
            | Command::Stat { key } => {
                let read = UncommittedRead::of(key, answer);
                read.is_some_and(|it| self.uncommitted_reads.contains(&it))
            }
            _ => false,
        };
        if fits(command, answer, own_entry, state)
            || fits_script(completed, own_entry, state, truth)
            || is_uncommitted()
            || self.fits_as_last_page(completed, state)
            || self.fits_later_read(completed, state, truth)
            || self.fits_after_empty_cut(completed, state, truth)
        {
            return Ok(());
        }
        Err(format!(
            "a wrong answer: {}, with {own_entry:?}, but the state is {state:?}",
            completed.describe()
        ))
    }

    /// Whether a page that skips system rows matches a state that its later reads may have seen.
    fn fits_later_read(
        &self,
        completed: &CompletedOperation,
        state: &State,
        truth: &GroundTruth,
    ) -> bool {
        let CompletedOperation { set, command, answer, .. } = completed;
        let skips_system_rows = match command {
            Command::Scan { prefix, after, .. } => {
                SYSTEM_PREFIX.starts_with(prefix) && after.as_deref() < Some(SYSTEM_END)
            }
            _ => matches!(command, Command::ScanRows { .. }),
        };
        let Some(position) = answer.position().filter(|_| skips_system_rows) else { return false };
        let Some(&latest) = self.late_pages.get(&(*set, position)) else { return false };
        let mut state = state.clone();
        let later = truth.writes_after(*set, position.revision());
        later.take_while(|(revision, _)| revision.op <= latest).any(|(revision, write)| {
            state.apply(revision, write);
            fits(command, answer, None, &state) || self.fits_as_last_page(completed, &state)
        })
    }

    /// Whether a page continues an empty read that a damaged range has ended. The rest must match
    /// one later state, and each key that it has passed must have been absent in the meantime.
    fn fits_after_empty_cut(
        &self,
        completed: &CompletedOperation,
        state: &State,
        truth: &GroundTruth,
    ) -> bool {
        let CompletedOperation { set, command, answer, .. } = completed;
        let (Command::Scan { prefix, after, .. }, Some(position)) = (command, answer.position())
        else {
            return false;
        };
        let Some(&latest) = self.late_pages.get(&(*set, position)) else { return false };
        let is_after = |key: &&Key| Some(*key) > after.as_ref();
        self.empty_cuts.get(set).into_iter().flatten().filter(is_after).any(|cut| {
            let mut rest = command.clone();
            if let Command::Scan { after, .. } = &mut rest {
                *after = Some(cut.clone());
            }
            let passed = state.keys.keys().filter(is_after).filter(|key| *key <= cut);
            let mut missed = Vec::from_iter(passed.filter(|key| is_within(key, prefix)));
            let mut state = state.clone();
            let later = truth.writes_after(*set, position.revision());
            later.take_while(|(revision, _)| revision.op <= latest).any(|(revision, write)| {
                state.apply(revision, write);
                missed.retain(|key| state.keys.contains_key(*key));
                missed.is_empty()
                    && (fits(&rest, answer, None, &state)
                        || self.fits_as_last_page(completed, &state))
            })
        })
    }

    /// Whether a damaged range has ended the page, which is correct except that no key follows.
    fn fits_as_last_page(&self, completed: &CompletedOperation, state: &State) -> bool {
        let CompletedOperation { set, command, answer, .. } = completed;
        let (Command::Scan { prefix, .. }, &Reply::Page { position, ref records, keys_only, .. }) =
            (command, answer)
        else {
            return false;
        };
        let Some(last) = records.last() else { return false };
        let last_page = Reply::Page { position, records: records.clone(), keys_only, more: false };
        self.cut_pages.contains(&(*set, prefix.clone(), last.key.clone(), last.revision))
            && fits(command, &last_page, None, state)
    }
}

fn fits_script(
    CompletedOperation { command, answer, .. }: &CompletedOperation,
    entry: Option<&Committed>,
    state: &State,
    truth: &GroundTruth,
) -> bool {
    let (Command::Batch(command), Reply::Executed { outcome: Outcome::Script { result, .. }, .. }) =
        (command, answer)
    else {
        return false;
    };
    let run = command.script().map(|call| call.program.clone()).zip(result.replies().cloned());
    let traces = run.and_then(|run| truth.scripts.get(&run)).map_or(&[][..], Vec::as_slice);
    script::fits(&command.batch, result, traces, entry, state)
}

#[cfg(test)]
mod tests {
    //! Goal: linearizable histories are accepted, and others are rejected.
    //! Method: handwritten histories of one key, with their committed writes.

    use std::rc::Rc;

    use tandem_protocol::message::Expect;
    use tandem_protocol::row::{Expiration, Row, ValueKind};
    use tandem_protocol::types::{ReplicationLogEntry, Value};

    use super::super::tests::*;
    use super::*;
    use crate::Process;
    use crate::oracle::write_id;

    const SET: KeySet = KeySet(0);

    fn found(op: u64, value: &'static str) -> Reply {
        let value = Value::from_static(value.as_bytes());
        Reply::Found { position: position(1, op), revision: revision(op), value }
    }

    /// Commits `x` at op 1 and `y` at op 2 of key `a`, then checks `history`. Each operation has
    /// its start time, end time, command, request number and reply.
    fn check_history(history: &[(u64, u64, Command, Option<u64>, Reply)]) -> Result<(), String> {
        check_history_after(&[], history)
    }

    fn check_history_after(
        facts: &[Fact<'_>],
        history: &[(u64, u64, Command, Option<u64>, Reply)],
    ) -> Result<(), String> {
        check_history_with(Linearizable::default(), facts, history)
    }

    fn check_history_with(
        mut checker: Linearizable,
        facts: &[Fact<'_>],
        history: &[(u64, u64, Command, Option<u64>, Reply)],
    ) -> Result<(), String> {
        let mut truth = GroundTruth::default();
        let entries: [Rc<ReplicationLogEntry>; 2] = [entry(1, 1, "a", "x"), entry(1, 2, "a", "y")];
        for entry in &entries {
            truth.add(&applied(1, entry));
        }
        let mut events = Vec::from_iter(facts.iter().map(|&fact| (0, fact)));
        for (index, (began, ended, command, number, answer)) in history.iter().enumerate() {
            let operation = OperationId(index as u64);
            let write = number.map(|number| {
                let origin = origin(1, number);
                (origin.session, origin.number)
            });
            let (by, age_max) = (Process(1), Span::ZERO);
            events.push((*began, Fact::Invoked { by, operation, set: SET, age_max, command }));
            let ending = OperationEnd::Done(answer);
            events.push((*ended, Fact::Ended { operation, write, ending }));
        }
        events.sort_by_key(|(at, _)| *at);
        for (at, fact) in &events {
            checker.check(Time(*at), fact, &truth)?;
        }
        checker.finish(&truth)
    }

    #[test]
    fn good_histories_are_accepted() {
        let history = [
            (1, 4, put("a", "x"), Some(1), stored(1, 1)),
            (2, 9, put("a", "y"), Some(2), stored(1, 2)),
            (5, 6, get("a"), None, found(1, "x")),
            (10, 11, get("a"), None, found(2, "y")),
        ];
        assert_eq!(check_history(&history), Ok(()));
    }

    #[test]
    fn a_stale_read_is_rejected() {
        let history = [
            (1, 2, put("a", "x"), Some(1), stored(1, 1)),
            (3, 4, put("a", "y"), Some(2), stored(1, 2)),
            (5, 6, get("a"), None, found(1, "x")),
        ];
        assert!(check_history(&history).is_err());
    }

    #[test]
    fn reads_that_go_back_are_rejected() {
        let history =
            [(1, 2, get("a"), None, found(2, "y")), (3, 4, get("a"), None, found(1, "x"))];
        assert!(check_history(&history).is_err());
    }

    #[test]
    fn a_value_from_nowhere_is_rejected() {
        assert!(check_history(&[(1, 2, get("a"), None, found(1, "z"))]).is_err());
        assert!(check_history(&[(1, 2, get("a"), None, absent(1, 2))]).is_err());
    }

    #[test]
    fn a_last_page_announces_more_only_before_a_damaged_range() {
        let row = |op, value: &'static str| Row {
            key: Key::from("a"),
            value: Value::from(value),
            revision: revision(op),
            expiration: Expiration::Never,
            kind: ValueKind::String,
        };
        let (set, prefix, keys_only) = (SET, &Key::new(), false);
        let scan = |last: Row, more| {
            let (prefix, records) = (prefix.clone(), vec![last.into()]);
            let (items_max, bytes_max) = (9, 999);
            let scan = Command::Scan {
                set,
                prefix,
                after: None,
                items_max,
                bytes_max,
                keys_only,
                may_skip: false,
            };
            [(1, 2, scan, None, Reply::Page { position: position(1, 2), records, keys_only, more })]
        };
        assert_eq!(check_history(&scan(row(2, "y"), false)), Ok(()));
        assert!(check_history(&scan(row(2, "y"), true)).is_err());
        let cut = [Fact::PageCutByDamage { set, prefix, last: &row(2, "y") }];
        assert_eq!(check_history_after(&cut, &scan(row(2, "y"), true)), Ok(()));
        assert!(check_history_after(&cut, &scan(row(2, "z"), true)).is_err());
        let earlier = [Fact::PageCutByDamage { set, prefix, last: &row(1, "x") }];
        assert!(check_history_after(&earlier, &scan(row(2, "y"), true)).is_err());
    }

    #[test]
    fn a_page_after_an_empty_read_at_a_damaged_range_omits_no_key() {
        let (set, prefix) = (SET, Key::from("a"));
        // The page has the position of op 1, and was sent after op 2.
        let check = |through: &'static str, value: Option<&'static str>| {
            let row = |value| Row {
                key: prefix.clone(),
                value: Value::from(value),
                revision: revision(2),
                expiration: Expiration::Never,
                kind: ValueKind::String,
            };
            let (position, keys_only) = (position(1, 1), false);
            let records = Vec::from_iter(value.map(|it| row(it).into()));
            let scan = Command::Scan {
                set,
                prefix: prefix.clone(),
                after: None,
                items_max: 9,
                bytes_max: 999,
                keys_only,
                may_skip: false,
            };
            let page = Reply::Page { position, records, keys_only, more: false };
            let late_pages = BTreeMap::from([((set, position), Op(2))]);
            let cut = [Fact::EmptyReadCutByDamage { set, through: &Key::from(through) }];
            let checker = Linearizable { late_pages, ..Linearizable::default() };
            check_history_with(checker, &cut, &[(1, 2, scan, None, page)])
        };
        assert_eq!(check("0", Some("y")), Ok(()));
        assert!(check("0", Some("z")).is_err());
        assert!(check("0", None).is_err());
        assert!(check("b", None).is_err(), "the read has passed a key that existed throughout");
    }

    #[test]
    fn a_write_that_is_not_at_its_position_is_rejected() {
        assert!(check_history(&[(1, 2, put("a", "x"), Some(1), stored(1, 2))]).is_err());
    }

    #[test]
    fn only_a_primary_only_write_may_be_lost() {
        let (lost, command, answer) = (entry(1, 1, "a", "x"), put("a", "x"), stored(1, 1));
        let (process, operation, age_max) = (Process(1), OperationId(1), Span::ZERO);
        let history = |ending, is_primary_acked: bool| {
            let (mut checker, mut truth) = (Linearizable::default(), GroundTruth::default());
            if is_primary_acked {
                let position = position(1, 1);
                truth.add(&Fact::PrimaryAcked { process, set: SET, position, entry: &lost });
            }
            let invoked =
                Fact::Invoked { by: process, operation, set: SET, age_max, command: &command };
            let ended = Fact::Ended { operation, write: lost.origin.map(write_id), ending };
            checker.check(Time(1), &invoked, &truth)?;
            checker.check(Time(2), &ended, &truth)?;
            checker.finish(&truth)
        };
        assert_eq!(history(OperationEnd::PrimaryAcked(&answer), true), Ok(()));
        assert!(history(OperationEnd::PrimaryAcked(&answer), false).is_err());
        assert!(history(OperationEnd::Done(&answer), true).is_err());
    }

    #[test]
    fn a_cas_that_should_have_failed_is_rejected() {
        let cas = |expect| Command::Cas {
            key: Key::from_static(b"a"),
            expect,
            value: Some(Value::from_static(b"y")),
        };
        let value = |value: &'static str| Expect::Value(Value::from_static(value.as_bytes()));
        assert_eq!(check_history(&[(1, 2, cas(value("x")), Some(2), stored(1, 2))]), Ok(()));
        assert!(check_history(&[(1, 2, cas(Expect::Absent), Some(2), stored(1, 2))]).is_err());
        let mismatch = Reply::Mismatch { position: position(1, 1), found: Some(revision(1)) };
        assert_eq!(check_history(&[(1, 2, cas(value("y")), None, mismatch.clone())]), Ok(()));
        assert!(check_history(&[(1, 2, cas(value("x")), None, mismatch)]).is_err());
    }
}
