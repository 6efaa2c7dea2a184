//! Reads the commit points of all key sets.

use tandem_client::{Error, NotDone, Result, Session};
use tandem_protocol::message::Command;
use tandem_protocol::types::{KeySet, Position};

/// The commit point of each key set, by a linearizable read. The watch history starts there.
pub async fn commit_points(session: &Session, key_sets: u16) -> Vec<Result<Position>> {
    let read = |set| Command::WatchRows { set: KeySet(set), after: None, bytes_max: 1 };
    let replies = session.engine().execute_all((0..key_sets).map(read).collect()).await;
    replies.into_iter().map(|reply| reply?.position().ok_or_else(unexpected_reply)).collect()
}

pub fn unexpected_reply() -> Error {
    Error::NotDone { what: "read of a key set".to_owned(), why: NotDone::Misfit }
}
