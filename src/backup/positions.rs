//! Reads the commit points of all key sets, which also shows whether they use format 2.

use tandem_client::{Error, NotDone, Result, Session};
use tandem_protocol::message::Command;
use tandem_protocol::types::{KeySet, Position};

/// The commit point of each key set, by a linearizable read. The watch history starts there.
pub async fn commit_points(session: &Session, key_sets: u16) -> Vec<Result<Position>> {
    let read = |set| Command::WatchRows { set: KeySet(set), after: None, bytes_max: 1 };
    let replies = session.execute_all((0..key_sets).map(read).collect()).await;
    replies.into_iter().map(|reply| reply?.position().ok_or_else(unexpected_reply)).collect()
}

/// Whether any key set accepts requests of format 2. If none does, no transaction over several key
/// sets had committed when this function was called. A cached format version cannot prove that.
pub async fn is_finalized(session: &Session, key_sets: u16) -> Result<bool> {
    let points = commit_points(session, key_sets).await;
    if points.iter().any(Result::is_ok) {
        return Ok(true);
    }
    let mut errors = points.into_iter().filter_map(Result::err);
    errors.find(|it| !it.needs_format_2()).map_or(Ok(false), Err)
}

pub fn unexpected_reply() -> Error {
    Error::NotDone { what: "read of a key set".to_owned(), why: NotDone::Misfit }
}
