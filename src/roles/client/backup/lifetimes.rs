//! Which of a backup's keys expire.
//!
//! A server knows that as of one revision, and the backup is of a later one. So the backup takes in
//! what was written since. Only for those keys the server is asked once more, and its answer counts
//! if they are still what the backup has.

use std::collections::BTreeMap;
use std::sync::Once;
use std::time::Duration;

use super::super::Failure;
use crate::client::{AskError, Client, Session, block_on};
use crate::clock;
use crate::protocol::message::{ClusterAnswer, ClusterRefusal, Lifetimes};
use crate::protocol::time::Span;
use crate::protocol::types::{Key, KeySet, Record, Revision};
use crate::roles::{Exit, say};

/// Between two questions to a key set that has no primary now.
const PAUSE: Duration = Duration::from_millis(50);

/// People are told once that something is missing.
static TOLD: Once = Once::new();

/// What is known of one key set so far.
#[derive(Default)]
pub(super) struct Look {
    said: Option<Lifetimes>,
    /// Keys that were written after that, and their revisions; none if they are deleted.
    later: BTreeMap<Key, Option<Revision>>,
}

impl Look {
    /// Asks for the first time; true if the backup has to take in what was written since.
    pub(super) fn begin(
        &mut self,
        client: &Client,
        set: KeySet,
        patience: Duration,
    ) -> Result<bool, Failure> {
        if self.said.is_none() {
            self.said = Some(ask(client, set, patience)?);
            return Ok(true);
        }
        Ok(false)
    }

    /// Changes that the backup takes in.
    pub(super) fn note(&mut self, records: &[Record], deleted: &[Key]) {
        let Some(said) = &self.said else { return };
        for record in records.iter().filter(|it| it.revision > said.as_of) {
            self.later.insert(record.key.clone(), Some(record.revision));
        }
        self.later.extend(deleted.iter().map(|key| (key.clone(), None)));
    }

    /// The keys that expire, with the milliseconds that they have left.
    pub(super) fn end(
        self,
        client: &Client,
        session: &Session,
        set: KeySet,
        patience: Duration,
    ) -> Result<Vec<(Key, u64)>, Failure> {
        let said: BTreeMap<Key, u64> = self.said.unwrap_or_default().keys.into_iter().collect();
        let mut lifetimes = said.clone();
        lifetimes.retain(|key, _| !self.later.contains_key(key));
        if !self.later.is_empty() {
            for (key, left) in ask(client, set, patience)?.keys {
                let Some(&Some(revision)) = self.later.get(&key) else { continue };
                let found = block_on(session.get(key.clone()))?.item.map(|item| item.revision);
                // A lock that is renewed all the time expires; any other key stays in doubt.
                if found == Some(revision) || said.contains_key(&key) {
                    lifetimes.insert(key, left);
                }
            }
        }
        Ok(lifetimes.into_iter().collect())
    }
}

/// Asks until there is a primary, but not for longer than `patience`. A server that does not know
/// the question has no answer.
fn ask(client: &Client, set: KeySet, patience: Duration) -> Result<Lifetimes, Failure> {
    let until = clock::now() + Span::from(patience);
    loop {
        let left = Duration::from(until.since(clock::now()));
        let reason = match block_on(client.lifetimes(set, left)) {
            Ok(ClusterAnswer::Lifetimes(lifetimes)) => return Ok(lifetimes),
            Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => {
                TOLD.call_once(|| {
                    say("tandem: a server is of an older version and does not tell which keys \
                         expire: they stay where this backup is restored");
                });
                return Ok(Lifetimes::default());
            }
            Ok(_) => "its primary has just changed".to_owned(),
            Err(AskError::Unanswered { reason } | AskError::Unknown { reason }) => reason,
        };
        if left <= PAUSE {
            let words = format!("cannot learn which keys of key set {set} expire: {reason}");
            return Err(Failure { exit: Exit::Unavailable, words });
        }
        std::thread::sleep(PAUSE);
    }
}
