//! The reads of a transaction: one key, many keys in parallel, or many keys atomically.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Outcome, Reply, Step, StepAction, StepResult,
};
use tandem_protocol::types::{Key, KeySet};

use super::buffer::{KeyRead, ReadSource};
use crate::api::answers::{ErrorContext, Item};
use crate::api::atomic::found_item;
use crate::api::error::{ErrorKind, Result};
use crate::api::handle::Session;

/// The most requests that one parallel read has in flight, and the most keys in each.
const PARALLEL_REQUESTS_MAX: usize = 256;
const REQUEST_KEYS_MAX: usize = 256;

/// Keys, and what was read for each.
pub(super) type KeyReads = Vec<(Key, KeyRead)>;

/// Executes a `GetWithTtl` or a `GetForUpdate`. A collection takes a second request.
pub(super) async fn read_one(session: &Session, command: Command) -> Result<KeyRead> {
    let (subject, key) = (ErrorContext::of(&command), command.key().cloned());
    let reply = match subject.answer(session.submit(command).await) {
        Err(error) if error.kind() == ErrorKind::WrongType => {
            let read = fetch(session, key.as_slice()).await?.pop();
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

/// Reads distinct keys in parallel: one batch per key set, or at format 1 one request per key.
pub(super) async fn read_in_parallel(session: &Session, keys: Vec<Key>) -> Result<KeyReads> {
    let requests: Vec<Vec<Key>> = if keys.len() > 1 && session.supports_format_2().await? {
        let partitioner = session.spread().await?;
        let mut by_set: BTreeMap<KeySet, Vec<Key>> = BTreeMap::new();
        keys.into_iter()
            .for_each(|it| by_set.entry(partitioner.key_set(&it)).or_default().push(it));
        by_set.values().flat_map(|it| it.chunks(REQUEST_KEYS_MAX)).map(<[Key]>::to_vec).collect()
    } else {
        keys.into_iter().map(|it| vec![it]).collect()
    };
    let parallel = PARALLEL_REQUESTS_MAX.min(session.outstanding_max().div_ceil(2));
    let reads: Vec<_> = requests.into_iter().map(|keys| read_key_set(session, keys)).collect();
    stream::iter(reads).buffer_unordered(parallel).try_concat().await
}

/// Reads keys of one key set. Large values take several replies.
async fn read_key_set(session: &Session, keys: Vec<Key>) -> Result<KeyReads> {
    let mut reads = Vec::with_capacity(keys.len());
    while let rest @ [first, others @ ..] = &keys[reads.len()..] {
        if others.is_empty() && !session.format().is_format_2() {
            let read = read_one(session, Command::GetWithTtl { key: first.clone() }).await?;
            reads.push((first.clone(), read));
            break;
        }
        reads.extend(fetch(session, rest).await?);
    }
    Ok(reads)
}

/// Reads at least the first of some keys of one key set, whatever their types. Needs format 2.
async fn fetch(session: &Session, keys: &[Key]) -> Result<KeyReads> {
    let batch = fetches(keys);
    let subject = ErrorContext::of_batch(&batch);
    let command = Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }));
    match subject.answer(session.submit(command).await)? {
        Reply::Executed { position, outcome: Outcome::Results(results) } if !results.is_empty() => {
            key_reads(&subject, keys, results, ReadSource::Position(position))
        }
        _ => subject.unexpected_reply(),
    }
}

/// Reads distinct keys atomically (rule 41). Needs format 2.
pub(super) async fn read_atomically(session: &Session, keys: Vec<Key>) -> Result<KeyReads> {
    let batch = fetches(&keys);
    let subject = ErrorContext::of_batch(&batch);
    key_reads(&subject, &keys, session.read_batch(batch).await?, ReadSource::AtomicRead)
}

fn fetches(keys: &[Key]) -> Batch {
    let fetch = |key: &Key| Step { key: key.clone(), action: StepAction::Fetch };
    Batch { conditions: Vec::new(), steps: keys.iter().map(fetch).collect() }
}

fn key_reads(
    subject: &ErrorContext,
    keys: &[Key],
    results: Vec<StepResult>,
    source: ReadSource,
) -> Result<KeyReads> {
    let read = |(key, result): (&Key, StepResult)| {
        let (kind, ttl_ms, lease) = match &result {
            StepResult::Found(_, metadata) => (metadata.kind, metadata.ttl_ms, metadata.lease),
            _ => Default::default(),
        };
        let mut read = KeyRead::new(found_item(subject, result)?, source);
        read.kind = kind;
        Ok((key.clone(), read.expiring(ttl_ms, lease)))
    };
    keys.iter().zip(results).map(read).collect()
}
