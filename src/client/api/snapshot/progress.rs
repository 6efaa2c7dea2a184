//! The algorithm of a snapshot, without I/O: a fuzzy scan, made consistent by redoing changes.
//!
//! Each page is read at a position of its own. Writes during the scan come from two sources:
//!
//! - The *trail* (`Command::Changes`) gives the *current* values of the keys that changed. It
//!   costs the server nothing, but gives a consistent state only once writes pause.
//! - The *log* (a watch) gives every write as it was committed, so it can stop at any revision. The
//!   replicas record it only on request.
//!
//! ```text
//!   Scan <-> CatchUp --> Settle --nothing was written meanwhile--> Verify -----> Done
//!                          |                                                      ^
//!                       OpenLog --> Drain the trail --> Bound --> Replay the log -+
//! ```
//!
//! Each phase reads up to a revision that is fixed when the phase begins, so a snapshot terminates
//! under constant writes. If a source has dropped changes that were not read yet, the snapshot
//! starts again with the other source: the trail is small, and the log also holds the values.

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};

use tandem_protocol::message::{ChangeEvent, Rejection, Reply};
use tandem_protocol::row::ScannedKey;
use tandem_protocol::types::{Key, Op, Position, Record, Revision};

use super::Piece;
use crate::api::error::{Error, Result};
use crate::compat::NotDone;

/// How often a key set is read from the start because changes were dropped.
const ATTEMPTS_MAX: u32 = 10;

/// A request to the key set's primary.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum SnapshotRequest {
    Page {
        after: Option<Key>,
    },
    /// A short page, of which only the position is used.
    Position,
    Trail {
        after: Revision,
    },
    OpenLog,
    Log {
        after: Position,
    },
}

#[derive(Clone, Copy, Debug)]
enum SnapshotPhase {
    Scan,
    /// Reads the changes up to the position of the last page.
    CatchUp {
        to: Op,
    },
    /// Reads the trail after the last page.
    Settle,
    /// Reads the first page again, which waits for the rest of a large transaction (rule 61). The
    /// last page waits only for its own keys.
    Verify,
    OpenLog,
    /// Reads the trail up to the start of the log.
    Drain {
        log: Position,
    },
    /// Finds a position after everything that was read. The position of a page does not serve: a
    /// server may take several turns to read a page, and names the position at which it began.
    Bound,
    Replay {
        to: Op,
    },
    Done,
    Restart,
}

/// The source of changes, and how far it has been read.
#[derive(Clone, Copy, Debug)]
enum SnapshotChangeCursor {
    Trail(Revision),
    Log(Position),
}

impl SnapshotChangeCursor {
    fn revision(self) -> Revision {
        match self {
            SnapshotChangeCursor::Trail(revision) => revision,
            SnapshotChangeCursor::Log(position) => position.revision(),
        }
    }
}

pub(super) struct SnapshotProgress {
    phase: SnapshotPhase,
    /// None before the first reply.
    cursor: Option<SnapshotChangeCursor>,
    /// The last key of the last page.
    after: Option<Key>,
    /// The last page was read.
    scanned: bool,
    attempts: u32,
}

impl SnapshotProgress {
    pub(super) fn new() -> SnapshotProgress {
        let phase = SnapshotPhase::Scan;
        SnapshotProgress { phase, cursor: None, after: None, scanned: false, attempts: 1 }
    }

    /// The next request, or a piece that needs none.
    pub(super) fn next(&mut self) -> ControlFlow<Piece, SnapshotRequest> {
        loop {
            let Some(cursor) = self.cursor else {
                return Continue(match self.phase {
                    SnapshotPhase::OpenLog => SnapshotRequest::OpenLog,
                    _ => SnapshotRequest::Page { after: None },
                });
            };
            let op = cursor.revision().op;
            self.phase = match (self.phase, cursor) {
                (SnapshotPhase::CatchUp { to }, _) if op >= to && !self.scanned => {
                    SnapshotPhase::Scan
                }
                (SnapshotPhase::CatchUp { to }, SnapshotChangeCursor::Trail(_)) if op >= to => {
                    SnapshotPhase::Settle
                }
                (SnapshotPhase::CatchUp { to }, SnapshotChangeCursor::Log(_)) if op >= to => {
                    SnapshotPhase::Bound
                }
                (SnapshotPhase::Drain { log }, _) if op >= log.op => {
                    self.cursor = Some(SnapshotChangeCursor::Log(log));
                    SnapshotPhase::Bound
                }
                (SnapshotPhase::Replay { to }, _) if op >= to => SnapshotPhase::Done,
                (SnapshotPhase::Done, _) => return Break(Piece::End(cursor.revision())),
                (SnapshotPhase::Restart, _) => return Break(self.restart(SnapshotPhase::Scan)),
                (SnapshotPhase::Scan, _) => {
                    return Continue(SnapshotRequest::Page { after: self.after.clone() });
                }
                (SnapshotPhase::Verify, _) => {
                    return Continue(SnapshotRequest::Position);
                }
                // The position of a watch is never within a large transaction (rule 24).
                (SnapshotPhase::Bound | SnapshotPhase::OpenLog, _) => {
                    return Continue(SnapshotRequest::OpenLog);
                }
                (_, SnapshotChangeCursor::Trail(after)) => {
                    return Continue(SnapshotRequest::Trail { after });
                }
                (_, SnapshotChangeCursor::Log(after)) => {
                    return Continue(SnapshotRequest::Log { after });
                }
            };
        }
    }

    /// See `Snapshot::advance_to`.
    pub(super) fn advance_to(&mut self, revision: Revision) {
        assert!(matches!(self.phase, SnapshotPhase::Done), "only a complete snapshot advances");
        self.phase = match self.cursor {
            Some(cursor) if cursor.revision().loss_epoch != revision.loss_epoch => {
                SnapshotPhase::Restart
            }
            Some(SnapshotChangeCursor::Log(_)) => SnapshotPhase::Replay { to: revision.op },
            Some(SnapshotChangeCursor::Trail(_)) | None => SnapshotPhase::OpenLog,
        };
    }

    /// Takes the result of the request that `next` returned. An error changes nothing.
    pub(super) fn on_result(&mut self, result: Result<Reply>) -> Result<Option<Piece>> {
        let answer = match result {
            Ok(answer) => answer,
            Err(error) => return self.on_error(error),
        };
        if let Some(kind) = answer.collection_kind() {
            return Err(Error::wrong_kind(what(), kind));
        }
        let position = answer.position().ok_or_else(unexpected_reply)?;
        // After a loss of data, revisions belong to another history.
        if self.cursor.is_some_and(|it| it.revision().loss_epoch != position.loss_epoch) {
            return Ok(Some(self.restart(SnapshotPhase::Scan)));
        }
        match (self.phase, self.cursor, answer) {
            (SnapshotPhase::Scan, _, Reply::Page { records, more, .. }) => {
                self.cursor.get_or_insert(SnapshotChangeCursor::Trail(position.revision()));
                self.phase = SnapshotPhase::CatchUp { to: position.op };
                // An empty page that announces more would be requested again indefinitely.
                self.scanned = !more || records.is_empty();
                if let Some(last) = records.last() {
                    self.after = Some(last.key.clone());
                }
                let records = records.into_iter().map(ScannedKey::into_record).collect();
                return Ok(Some(Piece::Records(records)));
            }
            (SnapshotPhase::OpenLog, None, _) => {
                (self.cursor, self.phase) =
                    (Some(SnapshotChangeCursor::Log(position)), SnapshotPhase::Scan);
            }
            (SnapshotPhase::OpenLog, Some(_), _) => {
                self.phase = SnapshotPhase::Drain { log: position }
            }
            (SnapshotPhase::Verify, Some(cursor), _) => {
                let is_unchanged = cursor.revision() == position.revision();
                self.phase =
                    if is_unchanged { SnapshotPhase::Done } else { SnapshotPhase::OpenLog };
            }
            (SnapshotPhase::Bound, _, _) => self.phase = SnapshotPhase::Replay { to: position.op },
            (
                phase,
                Some(SnapshotChangeCursor::Trail(after)),
                Reply::Changes { ends, records, deleted, .. },
            ) => {
                self.cursor =
                    Some(SnapshotChangeCursor::Trail(Revision { op: ends, ..position.revision() }));
                match phase {
                    SnapshotPhase::Settle if after.op == position.op => {
                        self.phase = SnapshotPhase::Verify
                    }
                    // Values that wait for the disk may be newer than the reply's position.
                    SnapshotPhase::Settle => self.phase = SnapshotPhase::OpenLog,
                    _ => {}
                }
                return Ok(Some(Piece::Changes { records, deleted }));
            }
            (_, Some(SnapshotChangeCursor::Log(_)), Reply::Events { events, .. }) => {
                return Ok(Some(self.on_log(position, events)));
            }
            _ => return Err(unexpected_reply()),
        }
        Ok(None)
    }

    fn on_error(&mut self, error: Error) -> Result<Option<Piece>> {
        match error {
            Error::Rejected { why: Rejection::ChangesForgotten, .. }
                if self.attempts < ATTEMPTS_MAX =>
            {
                self.attempts += 1;
                let was_trail = matches!(self.cursor, Some(SnapshotChangeCursor::Trail(_)));
                let phase = if was_trail { SnapshotPhase::OpenLog } else { SnapshotPhase::Scan };
                Ok(Some(self.restart(phase)))
            }
            error => Err(error),
        }
    }

    /// Takes the page of the log that ends at `position`.
    fn on_log(&mut self, position: Position, changes: Vec<ChangeEvent>) -> Piece {
        let through = match self.phase {
            SnapshotPhase::Replay { to } => to.min(position.op),
            _ => position.op,
        };
        self.cursor = Some(SnapshotChangeCursor::Log(Position { op: through, ..position }));
        let changes = changes.into_iter().take_while(|it| it.revision.op <= through);
        let newest: BTreeMap<Key, ChangeEvent> = changes.map(|it| (it.key.clone(), it)).collect();
        let mut records = Vec::new();
        let mut deleted = Vec::new();
        for ChangeEvent { key, value, revision, .. } in newest.into_values() {
            match value {
                Some(value) => records.push(Record { key, value, revision }),
                None => deleted.push(key),
            }
        }
        Piece::Changes { records, deleted }
    }

    fn restart(&mut self, phase: SnapshotPhase) -> Piece {
        *self = SnapshotProgress { phase, attempts: self.attempts, ..SnapshotProgress::new() };
        Piece::Again
    }
}

fn what() -> String {
    "read of changes".to_owned()
}

fn unexpected_reply() -> Error {
    Error::NotDone { what: what(), why: NotDone::Misfit }
}
