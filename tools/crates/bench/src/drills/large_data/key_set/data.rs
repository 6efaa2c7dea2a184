//! The keys of the drill: an initial data set, and small writes at a steady rate.
//!
//! Every key is written once, and its value is derived from its number. The number of acknowledged
//! writes of each writer is therefore enough to verify all data.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, bail};
use tandem_local::Sidecar;
use tandem_local::resp::OwnedFrame;
use tandem_local::throughput::SplitMix;
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::background::{StopSignal, alongside_each};
use crate::harness::pace::Pace;
use crate::harness::redis::DatabaseConnection;

pub const DATABASE: u8 = 1;

/// The connections of the steady writes.
pub const WRITERS: u64 = 20;

/// The connections that load or verify the data.
const BULK_CONNECTIONS: u64 = 4;

const ROW_VALUE_BYTES: usize = 1_000;
const WRITE_VALUE_BYTES: usize = 100;

/// The most keys of one command or pipeline.
const BATCH_KEYS: u64 = 200;

struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Entry {
    fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }
}

/// The result of one writer.
pub struct WriterTally {
    pub acknowledged: u64,
    pub slowest: Span,
    /// The error that ended the writer.
    pub error: Option<anyhow::Error>,
}

pub struct KeySetData<'a> {
    sidecar: &'a Sidecar,
    /// The number of keys in the initial data set.
    rows: u64,
    stored_bytes: AtomicU64,
}

impl<'a> KeySetData<'a> {
    pub fn new(sidecar: &'a Sidecar, bytes: u64) -> KeySetData<'a> {
        KeySetData { sidecar, rows: bytes.div_ceil(row(0).bytes()), stored_bytes: 0.into() }
    }

    /// The size of all acknowledged keys and values.
    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Relaxed)
    }

    /// Stores the initial data set.
    pub fn load(&self) -> Result<()> {
        self.in_batches(self.rows, |connection, numbers| {
            let entries = Vec::from_iter(numbers.map(row));
            let pairs = entries.iter().flat_map(|entry| [&entry.key[..], &entry.value]);
            connection.call(&Vec::from_iter([&b"MSET"[..]].into_iter().chain(pairs)))?;
            self.count(&entries);
            Ok(())
        })
    }

    /// Runs one writer until `stop` is set or a write fails.
    pub fn write(&self, writer: u64, pace: Pace, stop: &StopSignal) -> Result<WriterTally> {
        let mut connection = DatabaseConnection::open(self.sidecar, DATABASE)?;
        let mut tally = WriterTally { acknowledged: 0, slowest: Span::ZERO, error: None };
        while let Some(due) = pace.wait(tally.acknowledged, stop) {
            let numbers = tally.acknowledged..tally.acknowledged + due.min(BATCH_KEYS);
            let entries = Vec::from_iter(numbers.map(|number| self.written(writer, number)));
            let sets = entries.iter().map(|entry| [&b"SET"[..], &entry.key, &entry.value]);
            let sent = clock::now();
            if let Err(error) = connection.pipeline(&Vec::from_iter(sets)) {
                return Ok(WriterTally { error: Some(error), ..tally });
            }
            tally.slowest = tally.slowest.max(clock::now().since(sent));
            tally.acknowledged += entries.len() as u64;
            self.count(&entries);
        }
        Ok(tally)
    }

    /// Reads every acknowledged key, and returns how many are missing or have another value.
    pub fn count_lost(&self, tallies: &[WriterTally]) -> Result<u64> {
        let mut lost = self.count_different(self.rows, row)?;
        for (writer, tally) in (0..).zip(tallies) {
            let written = |number| self.written(writer, number);
            lost += self.count_different(tally.acknowledged, written)?;
        }
        Ok(lost)
    }

    fn count_different(&self, count: u64, entry: impl Fn(u64) -> Entry + Sync) -> Result<u64> {
        let intact = AtomicU64::new(0);
        self.in_batches(count, |connection, numbers| {
            let entries = Vec::from_iter(numbers.map(&entry));
            let keys = entries.iter().map(|entry| &entry.key[..]);
            let get = Vec::from_iter([&b"MGET"[..]].into_iter().chain(keys));
            let OwnedFrame::Array(values) = connection.call(&get)? else {
                bail!("MGET did not return an array");
            };
            let pairs = entries.into_iter().zip(values);
            let equal = pairs.map(|(entry, value)| value == OwnedFrame::BulkString(entry.value));
            intact.fetch_add(equal.map(u64::from).sum(), Ordering::Relaxed);
            Ok(())
        })?;
        Ok(count - intact.into_inner())
    }

    /// The key follows a random row, so writes land before and behind the position of a resync.
    fn written(&self, writer: u64, number: u64) -> Entry {
        let mut random = SplitMix(self.rows + number * WRITERS + writer);
        let key = format!("row:{:010}:{writer}:{number}", random.below(self.rows)).into_bytes();
        Entry { key, value: random.bytes(WRITE_VALUE_BYTES) }
    }

    fn count(&self, entries: &[Entry]) {
        self.stored_bytes.fetch_add(entries.iter().map(Entry::bytes).sum(), Ordering::Relaxed);
    }

    /// Divides `0..count` among several connections, and waits for all of them.
    fn in_batches(
        &self,
        count: u64,
        batch: impl Fn(&mut DatabaseConnection, Range<u64>) -> Result<()> + Sync,
    ) -> Result<()> {
        let next = AtomicU64::new(0);
        let work = |_, _: &StopSignal| {
            let mut connection = DatabaseConnection::open(self.sidecar, DATABASE)?;
            loop {
                let first = next.fetch_add(BATCH_KEYS, Ordering::Relaxed);
                if first >= count {
                    return Ok(());
                }
                batch(&mut connection, first..count.min(first + BATCH_KEYS))?;
            }
        };
        alongside_each(0..BULK_CONNECTIONS, work, || Ok(())).map(drop)
    }
}

/// The value is pseudo-random, so that nothing can compress it.
fn row(number: u64) -> Entry {
    let key = format!("row:{number:010}").into_bytes();
    Entry { key, value: SplitMix(number).bytes(ROW_VALUE_BYTES) }
}
