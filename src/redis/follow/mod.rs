//! Applies the replication stream of a Redis server, for `import --follow` (rule 69).
//!
//! ```text
//!   bytes --stream--> units --batch--> commands + new checkpoint --applier--> one transaction
//! ```
//!
//! The commands run as they do for a client of the sidecar. Nothing here opens a socket, so the
//! simulator runs it too.

mod applier;
mod batch;
mod checkpoint;
mod fields;
mod index;
mod limit;
mod rewrite;
mod stream;
mod writer;

pub use self::applier::{SnapshotContent, SnapshotPart, StreamApplier};
pub use self::checkpoint::{
    CutoverRecord, FollowCheckpoint, FollowPhase, FollowScope, ShardPosition, StreamPosition,
};
pub use self::stream::{ReplicatedCommand, ReplicationStream};
pub use self::writer::FollowOptions;

/// Why the stream cannot be applied any further.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FollowEnd {
    /// A cutover has completed.
    CutOver,
    /// Another importer has taken over, or the checkpoint was deleted.
    Superseded,
    /// Keys have moved between shards, whose streams have no common order.
    SlotsMoved,
    /// The text names a command that Tandem cannot apply, its key and the cause.
    Unapplied(String),
    Failed(String),
}
