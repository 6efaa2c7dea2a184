//! What clients saw can be put into one order that respects real time.
//!
//! Every answer carries its position, so the servers themselves name the order. The check is a
//! replay and two sweeps. It does not trust the positions: a history that it accepts is
//! linearizable (a witness check). Each answer must be what the committed writes up to its position
//! lead to. No operation may stand before one that had ended before it began. A read that allows an
//! age counts as begun that much earlier.
//!
//! Rule 20 allows two exceptions, and only for the writes that a primary really acknowledged early.
//! Such a write may be lost, and does not order later operations until it commits. The primary's
//! `get` of its key may return it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Position, Revision};

use super::Invariant;
use crate::semantics::{Changes, State, fits};
use crate::truth::{Committed, Ending, Fact, OperationId, Truth, WriteId};

/// An operation whose end is known.
#[derive(Clone, Debug)]
struct Seen {
    set: KeySet,
    what: Command,
    began: Time,
    ended: Time,
    write: Option<WriteId>,
    answer: Reply,
    /// A primary-only write that was not committed when it ended.
    may_be_lost: bool,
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
            Reply::Found { position, revision, .. } => (position, Some(revision)),
            Reply::Absent { position } => (position, None),
            _ => return None,
        };
        Some(UncommittedRead { key: key.clone(), position, revision })
    }
}

/// An operation in flight.
#[derive(Clone, Debug)]
struct Begun {
    set: KeySet,
    what: Command,
    began: Time,
    /// The highest place of the operations that had ended before, and the operation at that place.
    after: Option<(Place, usize)>,
}

/// Place in the order: a write stands at its op, a read after it.
type Place = (LossEpoch, Op, bool);

impl Seen {
    /// The operation as text, for the message about a violation.
    fn told(&self) -> String {
        let Seen { what, began, ended, answer, .. } = self;
        format!("{what:?} from {} to {} us: {answer:?}", began.0 / 1_000, ended.0 / 1_000)
    }

    /// The committed entry at the position of this write, if it is this write.
    fn entry<'a>(&self, truth: &'a Truth) -> Option<&'a Committed> {
        let there = truth.committed_at(self.set, self.answer.position()?.revision())?;
        (there.write == self.write && there.write.is_some()).then_some(there)
    }

    fn place(&self) -> Option<Place> {
        let position = self.answer.position()?;
        let is_write = matches!(self.answer, Reply::Written { .. });
        Some((position.loss_epoch, position.op, !is_write))
    }
}

/// See the head of this file.
#[derive(Clone, Debug, Default)]
pub struct Linearizable {
    begun: BTreeMap<OperationId, Begun>,
    seen: Vec<Seen>,
    uncommitted_reads: BTreeSet<UncommittedRead>,
    /// The highest place of all operations that have ended, by key set, with the operation there
    /// and the time since when it is the highest.
    highest: BTreeMap<KeySet, Vec<(Time, Place, usize)>>,
}

impl Invariant for Linearizable {
    const NAME: &'static str = "linearizable";

    fn judge(&mut self, at: Time, fact: &Fact<'_>, truth: &Truth) -> Result<(), String> {
        match *fact {
            Fact::Invoked { operation, set, age_max, what, .. } => {
                let after = self.highest_at(set, at, age_max);
                let what = what.clone();
                self.begun.insert(operation, Begun { set, what, began: at, after });
                Ok(())
            }
            Fact::Ended { operation, write, ending } => {
                let begun = self.begun.remove(&operation);
                let (Some(begun), Ending::Done(answer) | Ending::DoneEarly(answer)) =
                    (begun, ending)
                else {
                    return Ok(());
                };
                let Begun { set, what, began, after } = begun;
                let answer = answer.clone();
                let mut seen =
                    Seen { set, what, began, ended: at, write, answer, may_be_lost: false };
                seen.may_be_lost =
                    matches!(ending, Ending::DoneEarly(_)) && seen.entry(truth).is_none();
                self.end(seen, after)
            }
            Fact::ReadUncommitted { key, answer } => {
                self.uncommitted_reads.extend(UncommittedRead::of(key, answer));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// Covers only what later checks depend on. A model checker that calls `finish` after every
/// operation may take two histories for one if they differ in nothing else.
impl Hash for Linearizable {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for (operation, begun) in &self.begun {
            (operation, begun.after.map(|(place, _)| place)).hash(hasher);
        }
        for (set, highest) in &self.highest {
            (set, highest.last().map(|(_, place, _)| place)).hash(hasher);
        }
    }
}

impl Linearizable {
    /// Checks that no operation stands before one that had ended before it began.
    fn end(&mut self, seen: Seen, after: Option<(Place, usize)>) -> Result<(), String> {
        let Some(place) = seen.place() else { return Ok(()) };
        if let Some((_, earlier)) = after.filter(|(earlier, _)| place < *earlier) {
            let earlier = self.seen.get(earlier).map(Seen::told).unwrap_or_default();
            return Err(format!("{} stands before {earlier}, which had ended", seen.told()));
        }
        let highest = self.highest.entry(seen.set).or_default();
        if !seen.may_be_lost && highest.last().is_none_or(|&(_, it, _)| it <= place) {
            highest.push((seen.ended, place, self.seen.len()));
        }
        self.seen.push(seen);
        Ok(())
    }

    /// The highest place of the operations that had ended `age` before `at`.
    fn highest_at(&self, set: KeySet, at: Time, age: Span) -> Option<(Place, usize)> {
        let highest = self.highest.get(&set)?;
        // The clock that measures the age may be slow.
        let age = age.scaled(1_000_000, 1_000_000 - DRIFT_PPM);
        let from = Time(at.0.saturating_sub(age.0));
        let count = match age {
            Span::ZERO => highest.len(),
            _ => highest.partition_point(|&(since, ..)| since < from),
        };
        let &(_, place, operation) = highest.get(count.checked_sub(1)?)?;
        Some((place, operation))
    }

    /// Operations with a known end.
    #[must_use]
    pub fn count(&self) -> usize {
        self.seen.len()
    }

    /// Checks the whole history.
    ///
    /// # Errors
    /// The first operation that fits no order.
    pub fn finish(&self, truth: &Truth) -> Result<(), String> {
        let mut sets: BTreeMap<KeySet, Vec<&Seen>> = BTreeMap::new();
        for seen in &self.seen {
            sets.entry(seen.set).or_default().push(seen);
        }
        for (set, mut seen) in sets {
            self.replay(set, &mut seen, truth).map_err(|words| format!("{set}: {words}"))?;
        }
        Ok(())
    }

    /// Checks that every answer is what the committed writes up to its position lead to.
    fn replay(&self, set: KeySet, seen: &mut [&Seen], truth: &Truth) -> Result<(), String> {
        seen.sort_by_key(|it| it.place());
        let (mut state, mut at) = (State::new(), Revision::default());
        for it in seen.iter() {
            let Some((loss_epoch, op, is_read)) = it.place() else { continue };
            let op = if is_read { op } else { Op(op.0.saturating_sub(1)) };
            if loss_epoch != at.loss_epoch {
                state = truth.state_at(set, Revision { loss_epoch, op });
            } else {
                for (revision, write) in truth.writes_after(set, at).take_while(|it| it.0.op <= op)
                {
                    write.apply_to(&mut state, revision);
                }
            }
            at = Revision { loss_epoch, op };
            self.check(it, &state, truth)?;
        }
        Ok(())
    }

    /// Checks one answer against the state just before it.
    fn check(&self, seen: &Seen, state: &State, truth: &Truth) -> Result<(), String> {
        let Seen { set, what, answer, .. } = seen;
        let mut changes = &Changes::new();
        if let Reply::Written { position, .. } = *answer {
            let early = truth.answered_early.get(&(*set, position));
            match seen.entry(truth) {
                Some(entry) => changes = &entry.changes,
                None if seen.may_be_lost && early.is_some_and(|it| it.write == seen.write) => {
                    return Ok(());
                }
                None => {
                    let there = truth.committed_at(*set, position.revision());
                    return Err(format!(
                        "{} is not the write at its position: {there:?}",
                        seen.told()
                    ));
                }
            }
        }
        let is_uncommitted = || match what {
            Command::Get { key } => UncommittedRead::of(key, answer)
                .is_some_and(|it| self.uncommitted_reads.contains(&it)),
            _ => false,
        };
        if fits(what, answer, changes, state) || is_uncommitted() {
            return Ok(());
        }
        Err(format!(
            "a wrong answer: {}, with {changes:?}, but the state is {state:?}",
            seen.told()
        ))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: histories that no order explains are rejected, good ones accepted.
    //! Method: hand-made histories of one key, with the committed writes beside them.

    use std::rc::Rc;

    use tandem_protocol::message::Expect;
    use tandem_protocol::types::{Entry, Value};

    use super::super::tests::*;
    use super::*;
    use crate::Process;
    use crate::truth::write_id;

    const SET: KeySet = KeySet(0);

    fn found(op: u64, value: &'static str) -> Reply {
        let value = Value::from_static(value.as_bytes());
        Reply::Found { position: position(1, op), revision: revision(op), value }
    }

    /// Commits `x` at op 1 and `y` at op 2 of key a; each operation begins and ends at the times
    /// given, and names the write that it is.
    fn judged(history: &[(u64, u64, Command, Option<u64>, Reply)]) -> Result<(), String> {
        let mut truth = Truth::default();
        let entries: [Rc<Entry>; 2] = [entry(1, 1, "a", "x"), entry(1, 2, "a", "y")];
        for entry in &entries {
            let revision = revision(entry.op.0);
            let process = Process(1);
            truth.take(&Fact::Applied { process, set: SET, revision, entry, copying: false });
        }
        let mut events = Vec::new();
        for (index, (began, ended, what, number, answer)) in history.iter().enumerate() {
            let operation = OperationId(index as u64);
            let write = number.map(|number| {
                let origin = origin(1, number);
                (origin.session, origin.number)
            });
            let (by, age_max) = (Process(1), Span::ZERO);
            events.push((*began, Fact::Invoked { by, operation, set: SET, age_max, what }));
            let ending = Ending::Done(answer);
            events.push((*ended, Fact::Ended { operation, write, ending }));
        }
        events.sort_by_key(|(at, _)| *at);
        let mut checker = Linearizable::default();
        for (at, fact) in &events {
            checker.judge(Time(*at), fact, &truth)?;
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
        assert_eq!(judged(&history), Ok(()));
    }

    #[test]
    fn a_stale_read_is_rejected() {
        let history = [
            (1, 2, put("a", "x"), Some(1), stored(1, 1)),
            (3, 4, put("a", "y"), Some(2), stored(1, 2)),
            (5, 6, get("a"), None, found(1, "x")),
        ];
        assert!(judged(&history).is_err());
    }

    #[test]
    fn reads_that_go_back_are_rejected() {
        let history =
            [(1, 2, get("a"), None, found(2, "y")), (3, 4, get("a"), None, found(1, "x"))];
        assert!(judged(&history).is_err());
    }

    #[test]
    fn a_value_from_nowhere_is_rejected() {
        assert!(judged(&[(1, 2, get("a"), None, found(1, "z"))]).is_err());
        assert!(judged(&[(1, 2, get("a"), None, absent(1, 2))]).is_err());
    }

    #[test]
    fn a_write_that_is_not_at_its_position_is_rejected() {
        assert!(judged(&[(1, 2, put("a", "x"), Some(1), stored(1, 2))]).is_err());
    }

    #[test]
    fn only_a_write_that_was_acknowledged_early_may_be_lost() {
        let (lost, what, answer) = (entry(1, 1, "a", "x"), put("a", "x"), stored(1, 1));
        let (process, operation, age_max) = (Process(1), OperationId(1), Span::ZERO);
        let history = |ending, is_early: bool| {
            let (mut checker, mut truth) = (Linearizable::default(), Truth::default());
            if is_early {
                let position = position(1, 1);
                truth.take(&Fact::AnsweredEarly { process, set: SET, position, entry: &lost });
            }
            let invoked = Fact::Invoked { by: process, operation, set: SET, age_max, what: &what };
            let ended = Fact::Ended { operation, write: lost.origin.map(write_id), ending };
            checker.judge(Time(1), &invoked, &truth)?;
            checker.judge(Time(2), &ended, &truth)?;
            checker.finish(&truth)
        };
        assert_eq!(history(Ending::DoneEarly(&answer), true), Ok(()));
        assert!(history(Ending::DoneEarly(&answer), false).is_err());
        assert!(history(Ending::Done(&answer), true).is_err());
    }

    #[test]
    fn a_cas_that_should_have_failed_is_rejected() {
        let cas = |expect| Command::Cas {
            key: Key::from_static(b"a"),
            expect,
            value: Some(Value::from_static(b"y")),
        };
        let value = |value: &'static str| Expect::Value(Value::from_static(value.as_bytes()));
        assert_eq!(judged(&[(1, 2, cas(value("x")), Some(2), stored(1, 2))]), Ok(()));
        assert!(judged(&[(1, 2, cas(Expect::Absent), Some(2), stored(1, 2))]).is_err());
        let mismatch = Reply::Mismatch { position: position(1, 1), found: Some(revision(1)) };
        assert_eq!(judged(&[(1, 2, cas(value("y")), None, mismatch.clone())]), Ok(()));
        assert!(judged(&[(1, 2, cas(value("x")), None, mismatch)]).is_err());
    }
}
