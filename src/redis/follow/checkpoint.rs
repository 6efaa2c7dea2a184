//! The checkpoint: how far the source's stream has been applied, and by which importer.
//!
//! Every transaction of an importer replaces the checkpoint by compare-and-swap, and no value is
//! ever stored twice. So a transaction is applied at most once, and a former importer is fenced.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tandem_client::{Action, BatchOutcome, Only, Session, Ttl, Update};
use tandem_protocol::database::{
    Database, IMPORT_CHECKPOINT_KEY, IMPORT_JOURNAL_KEY, is_import_key,
};
use tandem_protocol::message::{Batch, Condition, Step};

use crate::commands::errors::error_reply;
use crate::resp::reply::RespReply;

pub(super) const CHECKPOINT_KEY: Bytes = Bytes::from_static(IMPORT_CHECKPOINT_KEY);
pub(super) const JOURNAL_KEY: Bytes = Bytes::from_static(IMPORT_JOURNAL_KEY);

/// The first byte of the stored value (docs/formats.md).
const VERSION: u8 = 1;

/// What an import copies.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FollowScope {
    /// The URL of the source, without credentials.
    pub source: String,
    /// `None` selects all databases.
    pub database: Option<Database>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FollowCheckpoint {
    /// The random ID of the importer's process.
    pub(super) owner: u64,
    pub(super) sequence: u64,
    pub scope: FollowScope,
    pub phase: FollowPhase,
    /// The number of keys that must be read from the source again.
    pub stale_keys: u64,
    /// The unsupported commands that were skipped since the snapshot.
    pub skipped: u64,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum FollowPhase {
    /// The data is incomplete. A restart needs a new snapshot.
    Loading,
    /// Has the position of each shard.
    Streaming(Vec<ShardPosition>),
    /// It stays stored, so that no importer deletes what the applications write from now on.
    CutOver(CutoverRecord),
    /// The cutover was undone.
    Reopened(CutoverRecord),
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct CutoverRecord {
    /// The hosts and ports of the source's primaries and replicas.
    pub servers: Vec<(String, u16)>,
    /// The replication IDs of the primaries that were left paused instead of refusing writes.
    pub held_ids: Vec<String>,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ShardPosition {
    /// The hash slots of a shard of a Redis Cluster, such as `0-5460`.
    pub slots: Option<String>,
    pub replication_id: String,
    pub applied: StreamPosition,
}

/// A point between two commands of a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StreamPosition {
    pub offset: u64,
    /// The argument of the last `SELECT`.
    pub database: u64,
}

impl FollowScope {
    #[must_use]
    pub fn databases(&self) -> Vec<Database> {
        self.database.map_or_else(|| Database::ALL.to_vec(), |database| vec![database])
    }

    /// Whether a stored key is copied from the source.
    #[must_use]
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.has_database_of(key) && !is_import_key(key)
    }

    #[must_use]
    pub fn has_database_of(&self, key: &[u8]) -> bool {
        self.database.is_none_or(|database| database == Database::split(key).0)
    }
}

impl FollowPhase {
    #[must_use]
    pub fn has_ended(&self) -> bool {
        matches!(self, FollowPhase::CutOver(_) | FollowPhase::Reopened(_))
    }
}

impl FollowCheckpoint {
    /// # Errors
    /// The cluster did not respond, or the key has another value than a checkpoint.
    pub async fn read(session: &Session) -> Result<Option<FollowCheckpoint>, String> {
        FollowCheckpoint::fetch(session).await.map_err(|error| message_of(&error))
    }

    /// Stores a phase that `has_ended`, unless the checkpoint has changed. Returns whether it has.
    ///
    /// # Errors
    /// The cluster did not respond. The phase may have been stored.
    pub async fn end(&self, session: &Session, phase: FollowPhase) -> Result<bool, String> {
        swap(session, Some(self), &self.next(phase)).await.map_err(|error| message_of(&error))
    }

    pub(super) async fn fetch(session: &Session) -> Result<Option<FollowCheckpoint>, RespReply> {
        let read = session.get(CHECKPOINT_KEY).await.map_err(|error| error_reply(&error))?;
        let decode = |value: &[u8]| postcard::from_bytes(value.strip_prefix(&[VERSION])?).ok();
        let invalid = || {
            RespReply::error(
                "ERR the key tandem:import in database 15 is not a checkpoint of this version; \
                 delete it, or use the version that wrote it",
            )
        };
        read.item.map(|item| decode(&item.value).ok_or_else(invalid)).transpose()
    }

    pub(super) fn next(&self, phase: FollowPhase) -> FollowCheckpoint {
        FollowCheckpoint { sequence: self.sequence + 1, phase, scope: self.scope.clone(), ..*self }
    }

    pub(super) fn encode(&self) -> Bytes {
        postcard::to_extend(self, vec![VERSION]).expect("a checkpoint has an encoding").into()
    }
}

/// Replaces `old` by `new`, and returns whether `old` was still stored.
pub(super) async fn swap(
    session: &Session,
    old: Option<&FollowCheckpoint>,
    new: &FollowCheckpoint,
) -> Result<bool, RespReply> {
    let update =
        |key, action, value| Step::update(key, Update { only: Only::Always, action }, value);
    let mut steps = vec![update(CHECKPOINT_KEY, Action::Put(Ttl::Endless), new.encode())];
    if new.phase.has_ended() {
        steps.push(update(JOURNAL_KEY, Action::UNCONDITIONAL_DELETE, Bytes::new()));
    }
    let only = old.map_or(Only::Absent, |old| Only::Value(old.encode()));
    let batch = Batch { conditions: vec![Condition::new(CHECKPOINT_KEY, only)], steps };
    let outcome = session.execute_batch(batch).await.map_err(|error| error_reply(&error))?;
    Ok(matches!(outcome, BatchOutcome::Committed { .. }))
}

/// The text of an error reply, without its code.
pub(super) fn message_of(error: &RespReply) -> String {
    let RespReply::Error(failure) = error else { return "unexpected reply".to_owned() };
    let text = failure.to_string();
    text.split_once(' ').map_or(text.clone(), |(_code, message)| message.to_owned())
}
