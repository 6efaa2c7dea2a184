//! The reads of a transaction: one key, many keys in parallel, or many keys atomically.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tandem_protocol::message::{
    Batch, Command, Condition, Outcome, Reply, Step, StepAction, StepResult,
};
use tandem_protocol::types::{Key, KeySet};

use super::buffer::{KeyRead, ReadSource};
use super::{BufferedTransaction, reservation};
use crate::api::answers::{ErrorContext, Item};
use crate::api::error::ErrorKind;
use crate::api::handle::Session;
use crate::engine::Result;
use crate::engine::batches::found_item;

/// The most requests that one parallel read has in flight, and the most keys in each.
const PARALLEL_REQUESTS_MAX: usize = 256;
const REQUEST_KEYS_MAX: usize = 256;
const REQUEST_KEY_BYTES_MAX: usize = 2 << 20;

/// The size of the hints in one request.
const REQUEST_HINT_BYTES_MAX: usize = 256 << 10;

/// The requests of `find_changed` that are in flight.
const PARALLEL_CHECKS: usize = 4;

/// Keys, and what was read for each.
pub(super) type KeyReads = Vec<(Key, KeyRead)>;

/// Reads keys, with the reservation and the hints of a transaction if it has one.
#[derive(Clone, Copy)]
pub(super) struct KeyReader<'a> {
    pub session: &'a Session,
    pub transaction: Option<&'a BufferedTransaction>,
}

/// The size of what the requests of one parallel read have returned so far.
pub(super) struct ReadTally {
    bytes: AtomicUsize,
    /// Beyond this size, strings are dropped as they arrive.
    kept_bytes_max: usize,
}

impl ReadTally {
    pub(super) fn new(kept_bytes_max: usize) -> ReadTally {
        ReadTally { bytes: AtomicUsize::new(0), kept_bytes_max }
    }

    /// Returns the new size.
    fn add(&self, reads: &mut [(Key, KeyRead)]) -> usize {
        let mut bytes: usize = reads.iter().map(|(_, read)| read.bytes()).sum();
        if self.bytes.load(Relaxed) + bytes > self.kept_bytes_max {
            bytes -= reads.iter_mut().map(|(_, read)| read.omit_value()).sum::<usize>();
        }
        self.bytes.fetch_add(bytes, Relaxed) + bytes
    }
}

/// Reads one key. A collection or a paged string takes a second request.
pub(super) async fn read_one(session: &Session, key: &Key) -> Result<KeyRead> {
    let command = Command::GetWithTtl { key: key.clone() };
    let subject = ErrorContext::of(&command);
    let reply = match subject.answer(session.submit(command).await) {
        Err(error) if error.kind() == ErrorKind::WrongType || error.is_oversized() => {
            let read = KeyReader::plain(session).fetch(std::slice::from_ref(key)).await?.pop();
            return read.map_or_else(|| subject.unexpected_reply(), |(_, read)| Ok(read));
        }
        reply => reply?,
    };
    match reply {
        Reply::FoundWithTtl { position, revision, value, ttl_ms, lease } => {
            let read = KeyRead::new(Some(Item { value, revision }), ReadSource::Position(position));
            Ok(read.expiring(ttl_ms, lease))
        }
        Reply::Absent { position } => Ok(KeyRead::new(None, ReadSource::Position(position))),
        _ => subject.unexpected_reply(),
    }
}

impl<'a> KeyReader<'a> {
    pub(super) fn plain(session: &'a Session) -> KeyReader<'a> {
        KeyReader { session, transaction: None }
    }

    /// Reads distinct keys in parallel, with one batch per key set.
    pub(super) async fn read_in_parallel(
        self,
        keys: Vec<Key>,
        tally: &ReadTally,
    ) -> Result<KeyReads> {
        let session = self.session;
        let requests: Vec<Vec<Key>> = if keys.len() > 1 {
            let partitioner = session.engine().spread().await?;
            let mut by_set: BTreeMap<KeySet, Vec<Key>> = BTreeMap::new();
            keys.into_iter()
                .for_each(|it| by_set.entry(partitioner.key_set(&it)).or_default().push(it));
            by_set
                .values()
                .flat_map(|it| it.chunks(keys_per_request(it.iter())))
                .map(<[Key]>::to_vec)
                .collect()
        } else {
            keys.into_iter().map(|it| vec![it]).collect()
        };
        let reads: Vec<_> =
            requests.into_iter().map(|keys| self.read_key_set(keys, tally)).collect();
        stream::iter(reads).buffer_unordered(parallel_requests(session)).try_concat().await
    }

    /// Reads keys of one key set. Large values take several replies.
    async fn read_key_set(self, keys: Vec<Key>, tally: &ReadTally) -> Result<KeyReads> {
        let mut reads = Vec::with_capacity(keys.len());
        while reads.len() < keys.len() {
            let mut next = self.fetch(&keys[reads.len()..]).await?;
            let bytes = tally.add(&mut next);
            if let Some(transaction) = self.transaction {
                transaction.admit_reads(bytes).await?;
            }
            reads.extend(next);
        }
        Ok(reads)
    }

    /// Reads at least the first of some keys of one key set, whatever their types.
    async fn fetch(self, keys: &[Key]) -> Result<KeyReads> {
        let (batch, read) = self.fetches(keys);
        let reservation = self.transaction.and_then(|it| it.reservation.as_ref());
        match reservation::read(self.session, reservation, batch).await? {
            Reply::Executed { position, outcome: Outcome::Results(results) }
                if !results.is_empty() =>
            {
                read.decode(results, ReadSource::Position(position))
            }
            _ => read.subject.unexpected_reply(),
        }
    }

    /// Reads distinct keys atomically (rule 41), with the pages that their hints name.
    pub(super) async fn read_atomically(self, keys: &[Key]) -> Result<KeyReads> {
        let (batch, read) = self.fetches(keys);
        read.decode(self.session.engine().read_batch(batch).await?, ReadSource::AtomicRead)
    }

    fn fetches(self, keys: &[Key]) -> (Batch, PendingFetch<'_>) {
        let fetch = |key: &Key| Step { key: key.clone(), action: StepAction::Fetch };
        let mut batch = Batch { conditions: Vec::new(), steps: keys.iter().map(fetch).collect() };
        let subject = ErrorContext::of_batch(&batch);
        // These come last, because a reply that is too large omits its last results.
        let (hinted, rehearsals): (Vec<usize>, Vec<Step>) = self.rehearsals(keys).unzip();
        batch.steps.extend(rehearsals);
        (batch, PendingFetch { subject, keys, hinted })
    }

    /// The steps for the keys that have hints, each with the index of its key.
    fn rehearsals(self, keys: &[Key]) -> impl Iterator<Item = (usize, Step)> {
        let mut bytes = 0;
        keys.iter().enumerate().filter_map(move |(index, key)| {
            let step = self.transaction?.hint(key)?.step(key);
            bytes += step.bytes();
            (bytes <= REQUEST_HINT_BYTES_MAX).then_some((index, step))
        })
    }
}

/// Even the longest keys must fit in a request.
fn keys_per_request<'a>(keys: impl Iterator<Item = &'a Key>) -> usize {
    (REQUEST_KEY_BYTES_MAX / keys.map(Key::len).fold(1, usize::max)).clamp(1, REQUEST_KEYS_MAX)
}

fn parallel_requests(session: &Session) -> usize {
    PARALLEL_REQUESTS_MAX.min(session.outstanding_max().div_ceil(2))
}

/// Checks any number of conditions, not atomically. Returns the key of one that does not hold.
pub(super) async fn find_changed(
    session: &Session,
    conditions: Vec<Condition>,
) -> Result<Option<Key>> {
    let partitioner = session.engine().spread().await?;
    let mut by_set: BTreeMap<KeySet, Vec<Condition>> = BTreeMap::new();
    conditions
        .into_iter()
        .for_each(|it| by_set.entry(partitioner.key_set(&it.key)).or_default().push(it));
    let requests =
        by_set.values().flat_map(|it| it.chunks(keys_per_request(it.iter().map(|it| &it.key))));
    let checks = Vec::from_iter(requests.map(|conditions| check(session, conditions)));
    let mut changed =
        stream::iter(checks).buffer_unordered(PARALLEL_CHECKS).try_filter_map(|key| ready(Ok(key)));
    changed.try_next().await
}

async fn check(session: &Session, conditions: &[Condition]) -> Result<Option<Key>> {
    let batch = Batch { conditions: conditions.to_vec(), steps: Vec::new() };
    let subject = ErrorContext::of_batch(&batch);
    match reservation::read(session, None, batch).await? {
        Reply::Executed { outcome: Outcome::Results(_), .. } => Ok(None),
        Reply::Executed { outcome: Outcome::ConditionFailed { index }, .. }
            if let Some(failed) = conditions.get(index as usize) =>
        {
            Ok(Some(failed.key.clone()))
        }
        _ => subject.unexpected_reply(),
    }
}

/// What is needed to decode the results of `KeyReader::fetches`.
struct PendingFetch<'a> {
    subject: ErrorContext,
    keys: &'a [Key],
    /// The index of the key of each rehearsal.
    hinted: Vec<usize>,
}

impl PendingFetch<'_> {
    fn decode(self, mut results: Vec<StepResult>, source: ReadSource) -> Result<KeyReads> {
        let rehearsed = results.split_off(self.keys.len().min(results.len()));
        let read = |(key, result): (&Key, StepResult)| {
            let (kind, ttl_ms, lease) = match &result {
                StepResult::Found(_, metadata) => (metadata.kind, metadata.ttl_ms, metadata.lease),
                _ => Default::default(),
            };
            let mut read = KeyRead::new(found_item(&self.subject, result)?, source);
            read.kind = kind;
            Ok((key.clone(), read.expiring(ttl_ms, lease)))
        };
        let mut reads = self.keys.iter().zip(results).map(read).collect::<Result<KeyReads>>()?;
        for (index, result) in self.hinted.into_iter().zip(rehearsed) {
            let StepResult::Rehearsed(pages) = result else {
                return self.subject.unexpected_reply();
            };
            reads[index].1.add_pages(pages.into_iter());
        }
        Ok(reads)
    }
}
