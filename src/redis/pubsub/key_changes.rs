//! Watches all keys for client-side caching, and bounds how late a change is reported (rule 70).
//!
//! A long poll is silent both if nothing changes and if its primary is cut off. So each key set's
//! position is also read regularly. Whenever that leaves a doubt, all caches are invalidated.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use tandem_client::{Error, ErrorKind, Session};
use tandem_protocol::database::Database;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{KeySet, Position};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::feed::{PAGE_BYTES_MAX, POLL_TIMEOUT};
use super::tracking::TrackingTable;
use crate::commands::errors::error_reply;
use crate::execution::cluster::ClusterAccess;
use crate::resp::reply::RespReply;

/// Together, they keep a cached value from being stale for a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_millis(350);

/// The watch of one thread. It ends when the last connection stops tracking.
pub struct KeyTracker {
    pub table: Rc<TrackingTable>,
    task: JoinHandle<()>,
}

struct KeySetWatch {
    set: KeySet,
    session: Session,
    table: Rc<TrackingTable>,
    /// All changes up to here have been reported.
    reached: Cell<Position>,
    replies: Cell<u64>,
}

impl KeyTracker {
    /// Every change after the return is reported.
    ///
    /// # Errors
    /// The cluster did not respond, or `[access]` does not allow reading all keys.
    pub async fn start(cluster: &ClusterAccess) -> Result<Rc<KeyTracker>, RespReply> {
        let sets = (0..cluster.partitioner().await?.count).map(KeySet);
        let session = cluster.session.for_watch().with_timeout(POLL_TIMEOUT);
        let starts = try_join_all(sets.clone().map(|set| position(&cluster.session, set))).await;
        let starts = starts.map_err(|error| error_reply(&error))?;
        let table = Rc::new(TrackingTable::default());
        let watches = Vec::from_iter(sets.zip(starts).map(|(set, start)| KeySetWatch {
            set,
            session: session.clone(),
            table: table.clone(),
            reached: Cell::new(start),
            replies: Cell::new(0),
        }));
        let task =
            spawn_local(async move { drop(join_all(watches.iter().map(KeySetWatch::run)).await) });
        Ok(Rc::new(KeyTracker { table, task }))
    }
}

impl Drop for KeyTracker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl KeySetWatch {
    async fn run(&self) {
        loop {
            tokio::select! {
                biased;
                () = self.poll() => {}
                () = self.check() => {}
            }
            // The caches may have values from before the new position, so they are cleared again.
            self.table.invalidate_all();
            self.reached.set(self.next_position().await);
            self.table.invalidate_all();
        }
    }

    /// Reports changes, until some may have been missed.
    async fn poll(&self) {
        loop {
            let (set, after) = (self.set, Some(self.reached.get()));
            let poll =
                Command::Watch { set, prefix: Bytes::new(), after, bytes_max: PAGE_BYTES_MAX };
            match self.session.execute(poll).await {
                Ok(Reply::Events { position, events }) => {
                    // A no-op entry deletes the empty key. A slice would keep the page in memory.
                    let keys = events.iter().filter(|event| !event.key.is_empty());
                    let names =
                        keys.map(|event| Bytes::copy_from_slice(Database::split(&event.key).1));
                    self.table.on_changed(&names.collect());
                    self.reached.set(position);
                    self.replies.update(|count| count + 1);
                }
                Err(error) if error.kind() == ErrorKind::TimedOut => {}
                Ok(_) | Err(_) => return,
            }
        }
    }

    /// Returns once the poll may be late. A primary answers a waiting poll that has changes before
    /// a later read of its position, so silence at the same primary means that nothing has changed.
    async fn check(&self) {
        if planted(Mutant::TrackingUnchecked) {
            return std::future::pending().await;
        }
        loop {
            let (head, ()) = join(self.read_head(), sleep(CHECK_INTERVAL)).await;
            let Some((head, replies)) = head else { return };
            let reached = self.reached.get();
            let is_behind = self.replies.get() > replies && reached.op < head.op;
            if is_behind || reached.epoch < head.epoch {
                return;
            }
        }
    }

    /// Also returns the number of the poll's replies so far.
    async fn read_head(&self) -> Option<(Position, u64)> {
        let head = timeout(CHECK_TIMEOUT, position(&self.session, self.set)).await.ok()?.ok()?;
        Some((head, self.replies.get()))
    }

    /// Keeps invalidating while the key set is unavailable, because other sidecars may reach it.
    async fn next_position(&self) -> Position {
        loop {
            let pause = sleep(CHECK_INTERVAL);
            match self.read_head().await {
                Some((head, _)) => return head,
                None => self.table.invalidate_all(),
            }
            pause.await;
        }
    }
}

async fn position(session: &Session, set: KeySet) -> Result<Position, Error> {
    let read = Command::Watch { set, prefix: Bytes::new(), after: None, bytes_max: 1 };
    Ok(session.execute(read).await?.position().unwrap_or_default())
}
