//! Reads a whole key set as it is at one revision, while writes to it continue.
//!
//! `progress` decides what to read; this file sends the requests.

mod progress;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;

use self::progress::{Progress, Read};
use super::error::Result;
use super::handle::Session;
use crate::protocol::message::{Answer, Operation, watch};
use crate::protocol::types::{Key, KeySet, Position, Record, Revision};

/// The most records and the most bytes of a page. The server's limits may be lower.
const ITEMS_MAX: u32 = 4_096;
const BYTES_MAX: u32 = 256 << 10;

/// A piece of a key set. It replaces what earlier pieces say of the keys that it names.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Piece {
    /// Records in the order of their keys, after the records of earlier pieces.
    Records(Vec<Record>),
    /// Keys that were written during the read, each once.
    Changes { records: Vec<Record>, deleted: Vec<Key> },
    /// All earlier pieces are void: the key set is read from the start.
    Again,
    /// The key set is complete, as of this revision.
    End(Revision),
}

/// Reads one key set.
pub struct Snapshot {
    session: Session,
    set: KeySet,
    progress: Progress,
}

impl Snapshot {
    pub(super) fn new(session: Session, set: KeySet) -> Snapshot {
        Snapshot { session, set, progress: Progress::new() }
    }

    /// The next piece; the last one is `Piece::End`.
    ///
    /// # Errors
    /// The piece could not be read. Calling again continues the read.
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
    pub(crate) fn advance_to(&mut self, revision: Revision) {
        self.progress.advance_to(revision);
    }

    async fn read(&self, read: Read) -> Result<Answer> {
        let (set, items_max, bytes_max) = (self.set, ITEMS_MAX, BYTES_MAX);
        let scan = |after, items_max| Operation::Scan {
            set,
            prefix: Key::new(),
            after,
            items_max,
            bytes_max,
        };
        let operation = match read {
            Read::Page { after } => scan(after, items_max),
            Read::Position { after } => scan(after, 1),
            Read::Trail { after } => Operation::Changes { set, after, items_max, bytes_max },
            Read::OpenLog => return self.read_log(None).await,
            Read::Log { after } => return self.read_log(Some(after)).await,
        };
        self.session.begin(operation).await
    }

    async fn read_log(&self, after: Option<Position>) -> Result<Answer> {
        let mut pipeline = self.session.pipeline();
        pipeline.submit_watch(watch(self.set, Key::new(), after, BYTES_MAX), 0);
        let mut results = Vec::new();
        pipeline.next_batch(&mut results).await;
        results.pop().expect("a batch has at least one result").1
    }
}
