//! Scans. A page is a read of every key in its range, all at one position of the key set.
//!
//! The history records a page as such reads, so the linearizability checkers cover scans: a key
//! that is missing from a page was read as absent, and the common position must fit the history of
//! each key. This module checks the order and the range of a page.

use anyhow::Result;
use bytes::Bytes;
use tandem_client::{Session, block_on};
use tandem_history::{Answer as Read, Outcome, Reply, Request, Text};
use tandem_protocol::message::{self, Command};
use tandem_protocol::placement;
use tandem_protocol::row::ScannedKey;
use tandem_protocol::types::{KeySet, Position, Record};
use tandem_sim::rng::Rng;

use super::LoadState;
use super::keys::KeyUsage;
use crate::load::request::value_name;

/// The most keys of one page that the history records; the page may have more.
const RECORDED_MAX: usize = 24;

/// The range of a page.
struct ScanRange {
    set: KeySet,
    prefix: String,
    after: Option<Text>,
}

impl ScanRange {
    fn contains(&self, key: &[u8]) -> bool {
        let after = self.after.as_ref().is_none_or(|after| key > after.as_bytes());
        after && key.starts_with(self.prefix.as_bytes())
    }
}

/// Reads a page of `set` from a random start key; returns whether it was answered.
///
/// # Errors
/// The history cannot be written.
pub fn scan(shared: &LoadState, session: &Session, set: KeySet, rng: &mut Rng) -> Result<bool> {
    let prefix = match rng.below(8) {
        0 => String::new(),
        _ => format!("{}-", KeyUsage::of(crate::load::generator::slot(rng)).name()),
    };
    let mut known = shared.keys.used_in(set);
    known.retain(|it| it.starts_with(&*prefix));
    let begin = rng.below(known.len() as u64 + 1) as usize;
    let after = begin.checked_sub(1).map(|last| known[last].clone());
    // The system rows include the pages of collections, so they can fill a read of any size. A page
    // that starts with them then takes several reads, and its position is only a lower bound (rule
    // 47). Its reads are recorded only by `scan_all`, after the writes have stopped.
    let skips_system_rows = prefix.is_empty() && after.is_none();
    let recorded_max = if skips_system_rows { 0 } else { RECORDED_MAX };
    let recorded = known.into_iter().skip(begin).take(recorded_max);
    let items_max = if rng.below(2) == 0 { 1_000 } else { rng.between(1, 8) as u32 };
    read(shared, session, &ScanRange { set, prefix, after }, recorded, items_max)
}

/// Reads all of `set`; returns whether it was answered.
///
/// # Errors
/// The history cannot be written.
pub fn scan_all(shared: &LoadState, session: &Session, set: KeySet) -> Result<bool> {
    let known = shared.keys.used_in(set);
    let mut after = None;
    // A page of large values ends early, so the next one begins after the last recorded key.
    for part in known.chunks(RECORDED_MAX) {
        let range = ScanRange { set, prefix: String::new(), after };
        if !read(shared, session, &range, part.iter().cloned(), 1_000)? {
            return Ok(false);
        }
        after = part.last().cloned();
    }
    Ok(true)
}

fn read(
    shared: &LoadState,
    session: &Session,
    range: &ScanRange,
    recorded: impl Iterator<Item = Text>,
    items_max: u32,
) -> Result<bool> {
    let mut invocations = Vec::new();
    for key in recorded {
        let invocation = shared.recorder.begin(shared.new_process(), &key, &Request::Get)?;
        invocations.push((key, invocation));
    }
    // The released `Operation::Scan` fails at the applications' collections.
    let answer = block_on(session.engine().execute(Command::Scan {
        set: range.set,
        prefix: Bytes::copy_from_slice(range.prefix.as_bytes()),
        after: range.after.as_ref().map(|it| Bytes::copy_from_slice(it.as_bytes())),
        items_max,
        bytes_max: 1 << 20,
        keys_only: false,
        may_skip: false,
    }));
    let page = match answer {
        Ok(message::Reply::Page { position, records, more, .. }) => {
            Some((position, Vec::from_iter(records.into_iter().map(ScannedKey::into_record)), more))
        }
        _ => None,
    };
    let page = page.as_ref().map(|(position, records, more)| (*position, &records[..], *more));
    if let Some((_, records, _)) = page {
        let wrote = |key: &[u8]| {
            shared.keys.was_used(range.set, key)
                || key == crate::load::staleness::COUNTER.as_bytes()
                || super::transactions::owns(key)
                || crate::apps::owns(key)
        };
        if let Some(text) = page_error(range, records, shared.keys.key_sets, wrote) {
            shared.failure_log.record(format!("a page of key set {} {text}", range.set));
        }
    }
    for (key, invocation) in invocations {
        let outcome = page.map_or(Outcome::Fail, |(position, records, more)| {
            outcome(&key, position, records, more)
        });
        shared.recorder.end(invocation, &outcome)?;
    }
    Ok(page.is_some())
}

/// The outcome of reading `key` by a page; unknown if the page ends before the key.
fn outcome(key: &Text, position: Position, records: &[Record], more: bool) -> Outcome {
    let found = records.iter().find(|it| it.key[..] == *key.as_bytes());
    let covered = !more || records.last().is_some_and(|it| it.key[..] > *key.as_bytes());
    let value = found.map(|it| value_name(key, it.value.clone()));
    let value = value.map(|it| Text::from(String::from_utf8_lossy(&it)));
    if value.is_none() && !covered {
        return Outcome::Unknown;
    }
    let (revision, position) = (found.map(|it| it.revision), Some(position));
    Outcome::Ok(Read { reply: Reply::Value(value), revision, position })
}

/// Checks the order, range and origin of a page's keys; returns the first error.
fn page_error(
    range: &ScanRange,
    records: &[Record],
    key_sets: u16,
    wrote: impl Fn(&[u8]) -> bool,
) -> Option<String> {
    let name = |it: &Record| String::from_utf8_lossy(&it.key).into_owned();
    if let Some(pair) = records.windows(2).find(|pair| pair[0].key >= pair[1].key) {
        return Some(format!("has '{}' before '{}'", name(&pair[0]), name(&pair[1])));
    }
    let foreign = |it: &&Record| {
        !range.contains(&it.key) || placement::key_set(&it.key, key_sets) != range.set
    };
    if let Some(record) = records.iter().find(foreign) {
        return Some(format!("has '{}', which is not in its range", name(record)));
    }
    let unknown = records.iter().find(|it| !wrote(&it.key));
    unknown.map(|it| format!("has '{}', which nobody wrote", name(it)))
}

#[cfg(test)]
mod tests {
    //! Goal: a page with a missing key, a stale value or a foreign record fails the run.
    //! Method: synthetic pages, and the history's checkers on the resulting reads.

    use tandem_history::{Completion, Conclusion, History, Operation, Options, check};
    use tandem_protocol::types::{Epoch, LossEpoch, Op, Revision};

    use super::*;

    const SET: KeySet = KeySet(0);

    fn at(op: u64) -> Position {
        Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(op) }
    }

    fn record(key: &'static str, value: &'static str, op: u64) -> Record {
        let revision = Revision { loss_epoch: LossEpoch(0), op: Op(op) };
        Record { key: Bytes::from(key), value: Bytes::from(value), revision }
    }

    /// The checkers' conclusion if `page` was read after x = 1, y = 1 and x = 2 were written.
    fn conclusion(position: u64, page: &[Record], more: bool) -> Conclusion {
        let puts = [("x", "1"), ("y", "1"), ("x", "2")];
        let mut operations: Vec<Operation> = Vec::new();
        let mut add = |key: &str, request: Request, outcome: Outcome| {
            let number = operations.len();
            let invoke_ns = number as u64 * 10;
            let completion = match outcome {
                Outcome::Ok(answer) => Completion::Ok { return_ns: invoke_ns + 5, answer },
                Outcome::Fail => Completion::Fail { return_ns: invoke_ns + 5 },
                Outcome::Unknown => Completion::Unknown,
            };
            let (line, process, key) = (number + 1, number as u64, Text::from(key));
            let lifetime_ms = None;
            operations.push(Operation {
                line,
                process,
                key,
                request,
                lifetime_ms,
                invoke_ns,
                completion,
            });
        };
        for (op, (key, value)) in (1..).zip(puts) {
            let (position, reply) = (Some(at(op)), Reply::Stored);
            let answer = Read { reply, revision: Some(at(op).revision()), position };
            add(key, Request::Put { value: Text::from(value) }, Outcome::Ok(answer));
        }
        for key in ["x", "y"] {
            let outcome = outcome(&Text::from(key), at(position), page, more);
            add(key, Request::Get, outcome);
        }
        let options = Options { key_sets: Some(1), ..Options::default() };
        check(&History { operations }, &options).conclusion()
    }

    #[test]
    fn present_and_missing_keys_of_a_page_are_checked() {
        let (x, y) = (record("x", "2", 3), record("y", "1", 2));
        let right = Conclusion::Linearizable;
        assert_eq!(conclusion(3, &[x.clone(), y.clone()], false), right);
        assert_eq!(
            conclusion(3, std::slice::from_ref(&x), true),
            right,
            "it ended before the second"
        );
        let wrong = Conclusion::Violated;
        assert_eq!(conclusion(3, std::slice::from_ref(&x), false), wrong, "a key is missing");
        assert_eq!(
            conclusion(3, std::slice::from_ref(&y), true),
            wrong,
            "a key is missing before another"
        );
        assert_eq!(conclusion(3, &[record("x", "1", 1), y.clone()], false), wrong, "an old value");
        assert_eq!(conclusion(2, &[record("x", "1", 1), y], false), wrong, "an old page");
    }

    #[test]
    fn a_page_is_sorted_and_within_its_range() {
        let range = ScanRange { set: SET, prefix: "k".to_owned(), after: Some(Text::from("k1")) };
        let [two, three] = [record("k2", "", 1), record("k3", "", 1)];
        let error_of = |page: &[Record]| page_error(&range, page, 1, |key| key != b"k9");
        assert_eq!(error_of(&[two.clone(), three.clone()]), None);
        for (page, text) in [
            (vec![three.clone(), two.clone()], "has 'k3' before 'k2'"),
            (vec![two.clone(), two], "has 'k2' before 'k2'"),
            (vec![record("k1", "", 1), three], "has 'k1', which is not in its range"),
            (vec![record("l", "", 1)], "has 'l', which is not in its range"),
            (vec![record("k9", "", 1)], "has 'k9', which nobody wrote"),
        ] {
            assert_eq!(error_of(&page).as_deref(), Some(text));
        }
    }
}
