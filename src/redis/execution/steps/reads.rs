//! Concurrent reads of single keys, with their revisions.

use bytes::Bytes;
use tandem_client::{Error, Session};
use tandem_protocol::message::Reply as ServerReply;
use tandem_protocol::types::{Position, Revision};

use crate::commands::errors::{error_reply, unexpected_result};
use crate::commands::key_command::KeyOp;
use crate::resp::reply::RespReply;

/// Runs one operation per key concurrently, and returns the results in order.
pub async fn submit_all<'a>(
    session: &Session,
    ops: impl IntoIterator<Item = (&'a Bytes, &'a KeyOp)>,
) -> Vec<Result<ServerReply, Error>> {
    let mut pipeline = session.engine().command_pipeline();
    (0..).zip(ops).for_each(|(tag, (key, op))| op.submit(key, &mut pipeline, tag));
    let mut ended = Vec::new();
    while pipeline.in_flight() > 0 {
        pipeline.next_batch(&mut ended).await;
    }
    ended.sort_unstable_by_key(|&(tag, _)| tag);
    ended.into_iter().map(|(_, answer)| answer).collect()
}

/// The revision of a key, and the log position at which the key was read.
#[derive(Clone, Copy, Debug)]
pub struct RevisionAtPosition {
    pub position: Position,
    /// None if the key was absent.
    pub revision: Option<Revision>,
}

impl RevisionAtPosition {
    /// # Errors
    /// The read failed.
    pub fn of(answer: &Result<ServerReply, Error>) -> Result<RevisionAtPosition, RespReply> {
        let (position, revision) = match answer.as_ref().map_err(error_reply)? {
            ServerReply::Found { position, revision, .. } => (position, Some(*revision)),
            ServerReply::Stat { position, revision, .. } => (position, Some(*revision)),
            ServerReply::Absent { position } => (position, None),
            _ => return Err(unexpected_result()),
        };
        Ok(RevisionAtPosition { position: *position, revision })
    }
}
