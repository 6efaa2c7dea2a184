//! The reads of a transaction: one key, many keys in parallel, or many keys atomically.

use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Outcome, Reply, Step, StepResult,
};
use tandem_protocol::types::{Key, KeySet};

use super::buffer::{KeyRead, ReadSource};
use crate::api::answers::{ErrorContext, Item};
use crate::api::atomic::found_item;
use crate::api::error::Result;
use crate::api::handle::Session;

/// The most requests that one parallel read has in flight, and the most keys in each.
const PARALLEL_REQUESTS_MAX: usize = 256;
const REQUEST_KEYS_MAX: usize = 256;

/// Keys, and what was read for each.
pub(super) type KeyReads = Vec<(Key, KeyRead)>;

/// Executes a `GetWithTtl` or a `GetForUpdate`.
pub(super) async fn read_one(session: &Session, command: Command) -> Result<KeyRead> {
    let subject = ErrorContext::of(&command);
    match subject.answer(session.submit(command).await)? {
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
        if others.is_empty() {
            let read = read_one(session, Command::GetWithTtl { key: first.clone() }).await?;
            reads.push((first.clone(), read));
            break;
        }
        let batch = gets(rest);
        let subject = ErrorContext::of_batch(&batch);
        let command = Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }));
        let (position, results) = match subject.answer(session.submit(command).await)? {
            Reply::Executed { position, outcome: Outcome::Results(results) }
                if !results.is_empty() =>
            {
                (position, results)
            }
            _ => return subject.unexpected_reply(),
        };
        reads.extend(key_reads(&subject, rest, results, ReadSource::Position(position))?);
    }
    Ok(reads)
}

/// Reads distinct keys atomically (rule 41). Needs format 2.
pub(super) async fn read_atomically(session: &Session, keys: Vec<Key>) -> Result<KeyReads> {
    let batch = gets(&keys);
    let subject = ErrorContext::of_batch(&batch);
    key_reads(&subject, &keys, session.read_batch(batch).await?, ReadSource::AtomicRead)
}

fn gets(keys: &[Key]) -> Batch {
    Batch { conditions: Vec::new(), steps: keys.iter().cloned().map(Step::get).collect() }
}

fn key_reads(
    subject: &ErrorContext,
    keys: &[Key],
    results: Vec<StepResult>,
    source: ReadSource,
) -> Result<KeyReads> {
    let read = |(key, result): (&Key, StepResult)| {
        let (ttl_ms, lease) = match &result {
            StepResult::Found(_, metadata) => (metadata.ttl_ms, metadata.lease),
            _ => (None, None),
        };
        let read = KeyRead::new(found_item(subject, result)?, source);
        Ok((key.clone(), read.expiring(ttl_ms, lease)))
    };
    keys.iter().zip(results).map(read).collect()
}
