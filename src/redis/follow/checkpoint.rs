//! The checkpoint: how far the source's stream has been applied, and by which importer.
//!
//! Every transaction of an importer replaces the checkpoint by compare-and-swap, and no value is
//! ever stored twice. So a transaction is applied at most once, and a former importer is fenced.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tandem_client::engine::BatchOutcome;
use tandem_client::{Action, Only, Session, Ttl, Update};
use tandem_protocol::database::{
    Database, IMPORT_CHECKPOINT_KEY, IMPORT_JOURNAL_KEY, is_import_key,
};
use tandem_protocol::encoding::encode_after;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Batch, Condition, Step};

use crate::commands::errors::error_reply;
use crate::resp::reply::RespReply;

/// The first byte of the stored value (docs/internals/formats.md). Version 2 appends
/// `CheckpointDetails`.
const VERSION_1: u8 = 1;
const VERSION_2: u8 = 2;

/// What an import copies.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FollowScope {
    /// The URL of the source, without credentials.
    pub source: String,
    /// `None` selects all databases.
    pub database: Option<Database>,
    /// It is not stored, because it is the keyspace of the checkpoint's key.
    #[serde(skip)]
    pub keyspace: Keyspace,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct FollowCheckpoint {
    /// The random ID of the importer's process.
    pub(super) owner: u64,
    /// Increases with each write, also across importers.
    pub(super) sequence: u64,
    pub scope: FollowScope,
    pub phase: FollowPhase,
    /// The number of keys that must be read from the source again.
    pub stale_keys: u64,
    /// The unsupported commands and snapshot items that were skipped, apart from omitted keys.
    pub skipped: u64,
    /// None in version 1, which must keep its encoding for the compare-and-swap.
    #[serde(skip)]
    pub(super) details: Option<CheckpointDetails>,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct CheckpointDetails {
    /// The keys that the source has and Tandem cannot store.
    pub omitted_keys: u64,
    /// Whether the journal has all keys. That of version 1 has only the keys with a TTL.
    pub tracks_all_keys: bool,
    /// The positions of the snapshot that is being loaded.
    pub loading: Vec<ShardPosition>,
    /// For each shard, the offset after which its stream has changed no data, if that is known.
    pub last_writes: Vec<u64>,
    /// The last transaction has applied commands, whose errors only the next one can count.
    pub is_unconfirmed: bool,
    /// No key has been stale since a checkpoint with a lower sequence number.
    pub stale_since: u64,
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

fn checkpoint_key(keyspace: Keyspace) -> Bytes {
    keyspace.qualify(&Bytes::from_static(IMPORT_CHECKPOINT_KEY))
}

impl FollowScope {
    #[must_use]
    pub fn checkpoint_key(&self) -> Bytes {
        checkpoint_key(self.keyspace)
    }

    pub(super) fn journal_key(&self) -> Bytes {
        self.keyspace.qualify(&Bytes::from_static(IMPORT_JOURNAL_KEY))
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
    pub async fn read(
        session: &Session,
        keyspace: Keyspace,
    ) -> Result<Option<FollowCheckpoint>, String> {
        FollowCheckpoint::fetch(session, keyspace).await.map_err(|error| message_of(&error))
    }

    /// Stores a phase that `has_ended`, unless the checkpoint has changed. Returns whether it has.
    ///
    /// # Errors
    /// The cluster did not respond. The phase may have been stored.
    pub async fn end(&self, session: &Session, phase: FollowPhase) -> Result<bool, String> {
        swap(session, Some(self), &self.next(phase)).await.map_err(|error| message_of(&error))
    }

    /// Stores a checkpoint that `has_ended` in the copy of its keyspace.
    ///
    /// # Errors
    /// The cluster did not respond.
    pub async fn copy_to(mut self, session: &Session, keyspace: Keyspace) -> Result<(), String> {
        self.scope.keyspace = keyspace;
        self.scope.database = self.scope.database.and_then(|it| keyspace.numbered(it.index()));
        swap(session, None, &self).await.map(drop).map_err(|error| message_of(&error))
    }

    /// The number of keys that the source has and Tandem cannot store.
    #[must_use]
    pub fn omitted_keys(&self) -> u64 {
        self.details.as_ref().map_or(0, |details| details.omitted_keys)
    }

    /// Whether the counts of stale, omitted and skipped data include all applied commands.
    #[must_use]
    pub fn is_confirmed(&self) -> bool {
        self.details.as_ref().is_none_or(|details| !details.is_unconfirmed)
    }

    /// Whether each key that was stale at the `earlier` checkpoint has been replaced since. A later
    /// write may have made it stale again.
    #[must_use]
    pub fn has_repaired(&self, earlier: &FollowCheckpoint) -> bool {
        self.stale_keys == 0
            || self.details.as_ref().is_some_and(|details| details.stale_since > earlier.sequence)
    }

    /// The points of the source's history that the stored data comes from. Only a snapshot that
    /// includes all of them may replace the data.
    #[must_use]
    pub fn origins(&self) -> Vec<ShardPosition> {
        let details = self.details.clone().unwrap_or_default();
        let FollowPhase::Streaming(positions) = &self.phase else { return details.loading };
        let mut origins = positions.clone();
        for (origin, last_write) in origins.iter_mut().zip(details.last_writes) {
            origin.applied.offset = last_write;
        }
        origins
    }

    pub(super) async fn fetch(
        session: &Session,
        keyspace: Keyspace,
    ) -> Result<Option<FollowCheckpoint>, RespReply> {
        let read =
            session.get(checkpoint_key(keyspace)).await.map_err(|error| error_reply(&error))?;
        let invalid = || {
            RespReply::error(
                "ERR the key tandem:import in database 15 is not a checkpoint of this version; \
                 delete it, or use the version that wrote it",
            )
        };
        let Some(item) = read.item else { return Ok(None) };
        let mut found = FollowCheckpoint::decode(&item.value).ok_or_else(invalid)?;
        found.scope.keyspace = keyspace;
        Ok(Some(found))
    }

    pub(super) fn next(&self, phase: FollowPhase) -> FollowCheckpoint {
        let scope = self.scope.clone();
        let details = self.details.clone();
        FollowCheckpoint { sequence: self.sequence + 1, phase, scope, details, ..*self }
    }

    pub(super) fn encode(&self) -> Bytes {
        let encoded = match &self.details {
            None => encode_after(vec![VERSION_1], self),
            Some(details) => encode_after(vec![VERSION_2], &(self, details)),
        };
        encoded.into()
    }

    fn decode(value: &[u8]) -> Option<FollowCheckpoint> {
        match value.split_first()? {
            (&VERSION_1, record) => postcard::from_bytes(record).ok(),
            (&VERSION_2, record) => {
                let (checkpoint, details) = postcard::from_bytes(record).ok()?;
                Some(FollowCheckpoint { details: Some(details), ..checkpoint })
            }
            _ => None,
        }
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
    let mut steps =
        vec![update(new.scope.checkpoint_key(), Action::Put(Ttl::Endless), new.encode())];
    if new.phase.has_ended() {
        steps.push(update(new.scope.journal_key(), Action::UNCONDITIONAL_DELETE, Bytes::new()));
    }
    let only = old.map_or(Only::Absent, |old| Only::Value(old.encode()));
    let batch = Batch { conditions: vec![Condition::new(new.scope.checkpoint_key(), only)], steps };
    let outcome =
        session.engine().execute_batch(batch).await.map_err(|error| error_reply(&error))?;
    Ok(matches!(outcome, BatchOutcome::Committed { .. }))
}

/// The text of an error reply, without its code.
pub(super) fn message_of(error: &RespReply) -> String {
    let RespReply::Error(failure) = error else { return "unexpected reply".to_owned() };
    let text = failure.to_string();
    text.split_once(' ').map_or(text.clone(), |(_code, message)| message.to_owned())
}

#[cfg(test)]
mod tests {
    //! Goal: a checkpoint of either version is encoded as it was stored, so it can be swapped.
    //! Method: the bytes of version 1, and the same checkpoint with details.

    use super::*;

    #[test]
    fn both_versions_keep_their_encoding() {
        let stored = b"\x01\x07\x09\x01u\x00\x01\x01\x00\x02id\x64\x03\x04\x05";
        let old = FollowCheckpoint::decode(stored).expect("it is version 1");
        assert_eq!((old.origins()[0].applied.offset, old.stale_keys, old.skipped), (100, 4, 5));
        assert_eq!(old.encode(), stored[..]);

        let details = CheckpointDetails { loading: old.origins(), ..Default::default() };
        let new = FollowCheckpoint { details: Some(details), ..old.next(FollowPhase::Loading) };
        assert_eq!(new.origins(), old.origins());
        assert_eq!(FollowCheckpoint::decode(&new.encode()), Some(new));
    }
}
