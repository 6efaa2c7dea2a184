//! Reads a key set as of one revision, without blocking writes.
//!
//! `progress` chooses the next read, and this file sends the requests.

mod progress;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::types::{Key, KeySet, Record, Revision};

use self::progress::{SnapshotProgress, SnapshotRequest};
use super::error::Result;
use super::handle::Session;

/// The maximum number and bytes of records per page. The server's limits may be lower.
const ITEMS_MAX: u32 = 4_096;
const BYTES_MAX: u32 = 256 << 10;

/// One part of a [`Snapshot`]. Apply the pieces in order: a later piece overrides earlier pieces
/// for the same key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Piece {
    /// The next records, in key order.
    Records(Vec<Record>),
    /// Keys that were written or deleted while the snapshot was being read. Each key appears once.
    Changes { records: Vec<Record>, deleted: Vec<Key> },
    /// The snapshot has restarted. Discard all earlier pieces.
    Again,
    /// The snapshot is complete, and consistent as of this revision.
    End(Revision),
}

/// A consistent read of one whole key set. See [`Session::snapshot`].
pub struct Snapshot {
    session: Session,
    set: KeySet,
    progress: SnapshotProgress,
}

impl Snapshot {
    pub(crate) fn new(session: Session, set: KeySet) -> Snapshot {
        Snapshot { session, set, progress: SnapshotProgress::new() }
    }

    /// Returns the next piece. The last piece is [`Piece::End`].
    ///
    /// # Errors
    /// The piece could not be read. Calling `next` again resumes the snapshot.
    ///
    /// [`ErrorKind::WrongType`](crate::ErrorKind::WrongType): the key set contains a collection,
    /// which a snapshot cannot represent.
    pub async fn next(&mut self) -> Result<Piece> {
        loop {
            let read = match self.progress.next() {
                ControlFlow::Break(piece) => return Ok(piece),
                ControlFlow::Continue(read) => read,
            };
            let result = self.read(read).await;
            if let Some(piece) = self.progress.on_result(result)? {
                return Ok(piece);
            }
        }
    }

    /// Continues after `Piece::End`, to a later revision that the primary has committed. The first
    /// call may end after `revision`; later calls end exactly there, unless `Piece::Again` comes.
    #[doc(hidden)]
    pub fn advance_to(&mut self, revision: Revision) {
        self.progress.advance_to(revision);
    }

    async fn read(&self, read: SnapshotRequest) -> Result<Reply> {
        let set = self.set;
        let items_max = ITEMS_MAX;
        let bytes_max = BYTES_MAX;
        let scan = |after, items_max| Command::Scan {
            set,
            prefix: Key::new(),
            after,
            items_max,
            bytes_max,
            keys_only: false,
            may_skip: false,
        };
        let watch = |after| Command::Watch { set, prefix: Key::new(), after, bytes_max };
        let command = match read {
            SnapshotRequest::Page { after } => scan(after, items_max),
            SnapshotRequest::Position => scan(None, 1),
            SnapshotRequest::Trail { after } => {
                Command::Changes { set, after, items_max, bytes_max }
            }
            SnapshotRequest::OpenLog => watch(None),
            SnapshotRequest::Log { after } => watch(Some(after)),
        };
        self.session.engine().execute(command).await
    }
}
