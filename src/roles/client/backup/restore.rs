//! `admin restore`: writes what a backup holds into a cluster, whatever its key sets and servers.
//!
//! The backup is read whole and checked first, so that a damaged one changes nothing. A key is
//! written once, as the last piece that names it has it; one that was deleted while the backup ran
//! is not in it, and where the cluster has it, it stays.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

use indicatif::ProgressBar;
use serde_json::json;

use super::super::{Context, Failure, Format, report};
use super::file::Stored;
use super::manifest::SetFile;
use super::moment::{Opened, Source};
use super::pace::Pace;
use super::verify::check;
use super::{bar, threads, threads_beside_others};
use crate::client::{
    Answer, Error, Operation, Result as ClientResult, ScanOptions, Session, block_on,
};
use crate::clock;
use crate::protocol::types::{Key, Record};
use crate::roles::Exit;

const BAR: &str = "{bar:40} {bytes}/{total_bytes} restored, {bytes_per_sec}, {eta} left";
/// Writes in flight for each key set, and their bytes.
const OUTSTANDING_MAX: usize = 64;
const BYTES_MAX: usize = 1 << 20;
/// What may or may not have been done is done again so often: it is harmless here.
const ATTEMPTS_MAX: u32 = 10;
/// Bytes a second into a cluster that holds keys, and so has other clients.
const RATE_BESIDE_OTHERS: u64 = 8 << 20;

/// What was restored.
#[derive(Default)]
struct Tally {
    keys: AtomicU64,
    /// Length of keys and values.
    bytes: AtomicU64,
    writes: AtomicU64,
}

/// Restores a backup, or an archive as it was `at` so many milliseconds after 1970. `rate` is in
/// bytes a second.
pub(in super::super) fn run(
    context: &Context,
    folder: &Path,
    over: bool,
    at: Option<u64>,
    rate: Option<u64>,
) -> Result<Exit, Failure> {
    let opened = Opened::new(folder, at)?;
    let manifest = &opened.manifest;
    check(&opened.folder, manifest)?;
    let session = context.client.session().with_timeout(context.timeout);
    let is_used = holds_keys(&session)?;
    if is_used && !over {
        let words = "the cluster holds keys: restore into an empty one, or say --over, which \
                     replaces the keys that the backup has and leaves all others";
        return Err(Failure { exit: Exit::Refused, words: words.to_owned() });
    }
    let revisions_raised = super::revisions::raise_above(context, manifest);
    let rate = rate.unwrap_or(if is_used { RATE_BESIDE_OTHERS } else { 0 });
    let limits = &context.limits;
    let threads = if rate == 0 { threads(limits) } else { threads_beside_others(limits) };
    let pace = Pace::new(rate);
    let progress = bar(BAR, manifest.bytes());
    let next = AtomicUsize::new(0);
    let tally = Tally::default();
    let failure = Mutex::new(None);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let session = context.client.session().with_timeout(context.timeout);
                while let Some(file) = manifest.sets.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let mut failed = failure.lock().unwrap_or_else(|poison| poison.into_inner());
                    if failed.is_some() {
                        return;
                    }
                    drop(failed);
                    let outcome = restore_set(&session, &pace, &opened, file, &tally, &progress);
                    failed = failure.lock().unwrap_or_else(|poison| poison.into_inner());
                    if let Err(error) = outcome {
                        failed.get_or_insert(error);
                    }
                }
            });
        }
    });
    progress.finish_and_clear();
    let failure = failure.into_inner().unwrap_or_else(|poison| poison.into_inner());
    if let Some(Failure { exit, words }) = failure {
        let words = format!("{words}; the rest was not restored; again with --over is harmless");
        return Err(Failure { exit, words });
    }
    let [keys, bytes, writes] = [tally.keys, tally.bytes, tally.writes].map(AtomicU64::into_inner);
    match context.format {
        Format::Json => {
            let mut said = json!({ "keys": keys, "bytes": bytes, "writes": writes });
            said["revisions_above_backup"] = revisions_raised.into();
            if let Some(at) = opened.at() {
                said["at"] = at.into();
            }
            report::print(&said)?;
        }
        Format::People => {
            let at = opened.at().map(|at| format!(" as of {at}")).unwrap_or_default();
            report::line(format_args!("{keys} keys restored{at}, by {writes} writes"))?;
        }
    }
    Ok(Exit::Done)
}

fn holds_keys(session: &Session) -> Result<bool, Failure> {
    let options = ScanOptions { page_items_max: 1, ..ScanOptions::default() };
    Ok(block_on(session.scan_keys(Key::new(), options).next())?.is_some())
}

type Flight = Pin<Box<dyn Future<Output = ClientResult<Answer>> + Send>>;

/// Writes on their way, each as often as it takes.
struct Flying<'a> {
    session: &'a Session,
    pace: &'a Pace,
    flights: VecDeque<(Operation, Flight)>,
    bytes: usize,
    landed: u64,
    /// Of all keys and values so far.
    length: u64,
}

impl Flying<'_> {
    fn send(&mut self, operation: Operation) -> Result<(), Failure> {
        let bytes = size(&operation);
        while self.flights.len() >= OUTSTANDING_MAX || self.bytes + bytes > BYTES_MAX {
            if self.flights.is_empty() {
                break;
            }
            self.land()?;
        }
        thread::sleep(self.pace.take(clock::now(), bytes).into());
        self.bytes += bytes;
        let flight = Box::pin(self.session.begin(operation.clone()));
        self.flights.push_back((operation, flight));
        Ok(())
    }

    /// Waits for the oldest one.
    fn land(&mut self) -> Result<(), Failure> {
        let Some((operation, flight)) = self.flights.pop_front() else { return Ok(()) };
        self.bytes -= size(&operation);
        let mut outcome = block_on(flight);
        for _ in 1..ATTEMPTS_MAX {
            if !matches!(outcome, Err(Error::Unknown { .. })) {
                break;
            }
            outcome = block_on(self.session.begin(operation.clone()));
        }
        outcome?;
        self.landed += 1;
        Ok(())
    }

    fn land_all(&mut self) -> Result<(), Failure> {
        while !self.flights.is_empty() {
            self.land()?;
        }
        Ok(())
    }

    fn put_all(&mut self, records: Vec<Record>, words: &Words, number: u32) -> Result<(), Failure> {
        for Record { key, value, .. } in records {
            if words.last.get(&key) != Some(&number) {
                continue;
            }
            self.length += (key.len() + value.len()) as u64;
            self.send(match words.lifetimes.get(&key) {
                Some(&lifetime_ms) => Operation::PutFor { key, value, lifetime_ms },
                None => Operation::Put { key, value },
            })?;
        }
        Ok(())
    }
}

fn size(operation: &Operation) -> usize {
    match operation {
        Operation::Put { value, .. } | Operation::PutFor { value, .. } => value.len(),
        _ => 0,
    }
}

/// What a file says of its keys beside their values.
#[derive(Debug, Default, Eq, PartialEq)]
struct Words {
    /// The piece that has the newest value of each key; what was deleted is no key of it.
    last: BTreeMap<Key, u32>,
    /// Of the keys that expire, in milliseconds.
    lifetimes: BTreeMap<Key, u64>,
}

impl Words {
    fn read(mut source: Source<'_>) -> Result<Words, Failure> {
        let mut words = Words::default();
        for number in 0.. {
            match source.next()?.0 {
                Stored::End { .. } => break,
                piece => words.note(piece, number),
            }
        }
        Ok(words)
    }

    fn note(&mut self, piece: Stored, number: u32) {
        let (records, deleted) = match piece {
            Stored::Records(records) => (records, Vec::new()),
            Stored::Changes { records, deleted } => (records, deleted),
            Stored::Lifetimes(lifetimes) => return self.lifetimes.extend(lifetimes),
            Stored::End { .. } => return,
        };
        for record in records {
            self.lifetimes.remove(&record.key);
            self.last.insert(record.key, number);
        }
        for key in deleted {
            self.lifetimes.remove(&key);
            self.last.remove(&key);
        }
    }
}

fn restore_set(
    session: &Session,
    pace: &Pace,
    opened: &Opened,
    file: &SetFile,
    tally: &Tally,
    progress: &ProgressBar,
) -> Result<(), Failure> {
    let words = Words::read(opened.source(file)?)?;
    let mut source = opened.source(file)?;
    let mut flying =
        Flying { session, pace, flights: VecDeque::new(), bytes: 0, landed: 0, length: 0 };
    for number in 0.. {
        let (piece, bytes) = source.next()?;
        let records = match piece {
            Stored::Records(records) | Stored::Changes { records, .. } => records,
            Stored::Lifetimes(_) => Vec::new(),
            Stored::End { .. } => break,
        };
        flying.put_all(records, &words, number)?;
        progress.inc(bytes);
    }
    flying.land_all()?;
    tally.keys.fetch_add(words.last.len() as u64, Ordering::Relaxed);
    tally.bytes.fetch_add(flying.length, Ordering::Relaxed);
    tally.writes.fetch_add(flying.landed, Ordering::Relaxed);
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: of every key only the last word counts, and a delete is no word about the cluster.
    //! Method: pieces by hand.

    use super::*;
    use crate::protocol::types::Revision;

    fn records(keys: &[&'static str]) -> Vec<Record> {
        let record = |key: &&'static str| Record {
            key: Key::from_static(key.as_bytes()),
            value: Key::new(),
            revision: Revision::default(),
        };
        keys.iter().map(record).collect()
    }

    #[test]
    fn the_last_word_counts() {
        let deleted = vec![Key::from("b"), Key::from("elsewhere")];
        let pieces = [
            Stored::Records(records(&["a", "b", "c"])),
            Stored::Changes { records: records(&["c"]), deleted },
            Stored::Records(records(&["d"])),
            Stored::End { revision: Revision::default() },
        ];
        let mut words = Words::default();
        (0..).zip(pieces).for_each(|(number, piece)| words.note(piece, number));
        let expected = [("a", 0), ("c", 1), ("d", 2)];
        assert_eq!(words.last, expected.map(|(key, piece)| (Key::from(key), piece)).into());
    }
}
