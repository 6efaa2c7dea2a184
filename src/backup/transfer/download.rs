//! Reads one version of a key of any type from the cluster.
//!
//! A small collection is one read. The pages of a larger collection need several reads, which must
//! all find the same revision. A reservation (rule 62) keeps the writers of a busy key waiting.

use std::collections::VecDeque;
use std::time::Duration;

use tandem_client::engine::BatchOutcome;
use tandem_client::{Error, ErrorKind, Session};
use tandem_os::clock;
use tandem_protocol::collections::raw::{RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::{CollectionSummary, Operation, OperationReply, Subtree};
use tandem_protocol::message::{
    Batch, Command, Condition, KeyMetadata, Only, Step, StepAction, StepResult,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::{Key, Revision, Value};

use super::local::{LocalCollection, LocalCollectionError};
use super::spool::PageSpool;
use crate::positions::unexpected_reply;
use crate::{BackupError, KeyFailure};

/// The size of a collection that one read returns. Its last entry may exceed it.
const WHOLE_BYTES_MAX: u32 = 2 << 20;

/// The pages in one read, and their expected size. A reservation ends if no read arrives for
/// 100 ms, so the reads are short, and several are in flight.
const READ_PAGES_MAX: u64 = 256;
const READ_BYTES: u64 = 512 << 10;
const READS_IN_FLIGHT_MAX: usize = 4;

pub enum Downloaded {
    Collection(Box<LocalCollection>, DownloadedVersion),
    String(Value, DownloadedVersion),
    Absent,
    /// The collection changed between two reads.
    Changed,
}

/// The revision that was read, and its TTL or lease as in `KeyMetadata`.
#[derive(Clone, Copy)]
pub struct DownloadedVersion {
    pub revision: Revision,
    pub ttl_ms: Option<u64>,
    pub lease: Option<LeaseId>,
}

impl DownloadedVersion {
    fn of(revision: Revision, metadata: &KeyMetadata) -> DownloadedVersion {
        DownloadedVersion { revision, ttl_ms: metadata.ttl_ms, lease: metadata.lease }
    }
}

/// Reads a key without delaying its writers.
pub async fn download(session: &Session, key: &Key) -> Result<Downloaded, BackupError> {
    match read_whole(session, key).await? {
        Some(downloaded) => Ok(downloaded),
        None => read_by_pages(session, key).await,
    }
}

/// Reads a key that has changed during a `download`, until it succeeds or `timeout` has passed.
pub async fn download_busy(
    session: &Session,
    key: &Key,
    timeout: Duration,
) -> Result<Downloaded, BackupError> {
    let started = clock::now();
    loop {
        let downloaded = download_reserved(session, key).await?;
        if !matches!(downloaded, Downloaded::Changed) || clock::now() >= started + timeout.into() {
            return Ok(downloaded);
        }
    }
}

/// Reads a key while its writers wait. They wait for at most 3 s, so it can still change.
async fn download_reserved(session: &Session, key: &Key) -> Result<Downloaded, BackupError> {
    // The key is also reserved if the reply is that the key is not a string.
    if let Err(error) = session.engine().execute(Command::GetForUpdate { key: key.clone() }).await
        && error.kind() != ErrorKind::WrongType
    {
        return Err(error.into());
    }
    let downloaded = read_by_pages(session, key).await;
    // A condition on the key ends the reservation. If this fails, it times out.
    let _ = read(session, key, Some(Only::Always), Vec::new()).await;
    downloaded
}

/// Returns `None` for a string, and for a collection that needs several reads.
async fn read_whole(session: &Session, key: &Key) -> Result<Option<Downloaded>, BackupError> {
    let whole = RawOperation::Read { from: RawCursor::default(), bytes_max: WHOLE_BYTES_MAX };
    let action = StepAction::Collection(Operation::Raw(whole).encode());
    let results = match read(session, key, None, vec![StepAction::Stat, action]).await {
        Err(error) if error.kind() == ErrorKind::ValueTooLarge => return Ok(None),
        results => results.map_err(read_failure)?,
    };
    let (reply, version) = match results.as_deref() {
        Some([StepResult::Stat(metadata), StepResult::Collection(reply, Some(revision))]) => {
            (reply.decode(), DownloadedVersion::of(*revision, metadata))
        }
        Some([_, StepResult::Collection(_, None)]) => return Ok(Some(Downloaded::Absent)),
        Some([_, StepResult::WrongKind(_)]) => return Ok(None),
        Some([.., StepResult::Corrupt]) => return Err(lacks_pages(key)),
        _ => return Err(unexpected_reply().into()),
    };
    let Some(OperationReply::Raw(RawReply::Chunk { chunk, next })) = reply else {
        return Err(unexpected_reply().into());
    };
    if next.is_some() {
        return Ok(None);
    }
    let mut collection = Box::new(LocalCollection::new(usize::MAX));
    match collection.execute(&Operation::Raw(RawOperation::Append(chunk))) {
        Ok(OperationReply::Raw(RawReply::Appended)) => {
            Ok(Some(Downloaded::Collection(collection, version)))
        }
        Ok(_) => Err(unexpected_reply().into()),
        Err(error) => Err(error.of_key(key)),
    }
}

async fn read_by_pages(session: &Session, key: &Key) -> Result<Downloaded, BackupError> {
    // A batch with a condition and a read of pages prolongs a reservation.
    let actions = vec![StepAction::Fetch, StepAction::Pages(Vec::new())];
    let results = read(session, key, Some(Only::Always), actions).await.map_err(read_failure)?;
    let (value, kind, version) = match results.as_deref() {
        Some(
            [StepResult::Found(value, metadata @ KeyMetadata { kind, revision: Some(at), .. }), _],
        ) => (value.clone(), *kind, DownloadedVersion::of(*at, metadata)),
        Some([StepResult::Absent, _]) => return Ok(Downloaded::Absent),
        _ => return Err(unexpected_reply().into()),
    };
    if !kind.is_collection() {
        return Ok(Downloaded::String(value, version));
    }
    let summary = CollectionSummary::of(&value);
    let summary = summary.ok_or_else(|| LocalCollectionError::Invalid.of_key(key))?;
    let Some(pages) = read_pages(session, key, version.revision, &summary).await? else {
        return Ok(Downloaded::Changed);
    };
    Ok(Downloaded::Collection(Box::new(LocalCollection::of(kind, value, pages)), version))
}

/// Reads all pages below a header. Returns `None` if the key no longer has `revision`.
async fn read_pages(
    session: &Session,
    key: &Key,
    revision: Revision,
    summary: &CollectionSummary,
) -> Result<Option<PageSpool>, BackupError> {
    // A large element has its own page.
    let element_bytes = (summary.bytes / summary.len.max(1)).max(1);
    let count = (READ_BYTES / element_bytes).clamp(1, READ_PAGES_MAX) as usize;
    let mut wanted: Vec<Vec<Subtree>> =
        summary.subtrees.chunks(count).map(<[Subtree]>::to_vec).collect();
    let mut spool = PageSpool::default();
    let mut in_flight = VecDeque::new();
    loop {
        while in_flight.len() < READS_IN_FLIGHT_MAX
            && let Some(subtrees) = wanted.pop()
        {
            let action = StepAction::Pages(subtrees.iter().map(|it| it.page).collect());
            let results = read(session, key, Some(Only::Revision(revision)), vec![action]);
            in_flight.push_back((subtrees, results));
        }
        let Some((subtrees, results)) = in_flight.pop_front() else { return Ok(Some(spool)) };
        let pages = match results.await.map(|it| it.map(|mut results| results.pop())) {
            Ok(Some(Some(StepResult::Pages(pages)))) if pages.len() == subtrees.len() => pages,
            Ok(Some(_)) => return Err(unexpected_reply().into()),
            Ok(None) => return Ok(None),
            Err(error) if error.kind() == ErrorKind::ValueTooLarge && subtrees.len() > 1 => {
                wanted.extend(subtrees.chunks(subtrees.len().div_ceil(4)).map(<[Subtree]>::to_vec));
                continue;
            }
            Err(error) => return Err(read_failure(error)),
        };
        if pages.iter().any(Value::is_empty) {
            return Err(lacks_pages(key));
        }
        let mut children = Vec::new();
        for (subtree, page) in subtrees.iter().zip(pages) {
            if subtree.height > 0 {
                // Decreasing heights bound the traversal of an invalid tree.
                let below = Subtree::below(&page).into_iter();
                children.extend(below.filter(|it| it.height < subtree.height));
            }
            let stored = spool.set(summary.id.unwrap_or_default(), subtree.page, Some(page));
            stored.map_err(|error| LocalCollectionError::Io(error).of_key(key))?;
        }
        wanted.extend(children.chunks(count).map(<[Subtree]>::to_vec));
    }
}

/// The failure for a value whose damaged pages were discarded.
fn lacks_pages(key: &Key) -> BackupError {
    BackupError::damaged(LocalCollectionError::Invalid.of_key(key).message)
}

fn read_failure(error: Error) -> BackupError {
    match error.kind() {
        ErrorKind::DataLost => BackupError::damaged(error.to_string()),
        _ => error.into(),
    }
}

/// Sends a read-only batch on one key immediately. Its result is `None` if `only` does not hold.
fn read(
    session: &Session,
    key: &Key,
    only: Option<Only>,
    actions: Vec<StepAction>,
) -> impl Future<Output = Result<Option<Vec<StepResult>>, Error>> + use<> {
    let conditions = only.into_iter().map(|only| Condition::new(key.clone(), only)).collect();
    let steps = actions.into_iter().map(|action| Step { key: key.clone(), action }).collect();
    let outcome = session.engine().execute_batch(Batch { conditions, steps });
    async move {
        Ok(match outcome.await? {
            BatchOutcome::Committed { results, .. } => Some(results),
            BatchOutcome::ConditionFailed { .. } => None,
        })
    }
}
