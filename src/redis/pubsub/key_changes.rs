//! Watches a user's keys for client-side caching, and bounds how late a change is reported (rule
//! 70).
//!
//! A long poll is silent both if nothing changes and if its primary is cut off. So each key set's
//! position is also read regularly. Whenever that leaves a doubt, all caches are invalidated.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all, try_join_all};
use tandem_client::{Error, ErrorKind, Session};
use tandem_protocol::database::{Database, is_functions_key};
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{KeySet, Position};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::feed::{PAGE_BYTES_MAX, POLL_TIMEOUT};
use super::tracking::TrackingTable;
use crate::commands::errors::error_reply;
use crate::commands::user::Restriction;
use crate::execution::cluster::ClusterAccess;
use crate::resp::reply::RespReply;

/// Together, they keep a cached value from being stale for a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_millis(350);

/// The watch of one thread. It ends when the last connection stops tracking.
pub struct KeyTracker {
    pub table: Rc<TrackingTable>,
    watches: Rc<RefCell<Rc<[KeySetWatch]>>>,
    task: JoinHandle<()>,
}

struct KeySetWatch {
    set: KeySet,
    prefix: Bytes,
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
    /// The cluster did not respond.
    pub async fn start(cluster: &Rc<ClusterAccess>) -> Result<Rc<KeyTracker>, RespReply> {
        let table = Rc::new(TrackingTable::default());
        let cluster = cluster.clone();
        let mut restriction = cluster.user().restriction();
        let started = start_watches(&cluster, restriction.as_deref(), &table).await?;
        let watches = Rc::new(RefCell::new(Rc::<[KeySetWatch]>::from(started)));
        let current = watches.clone();
        table.restriction.replace(restriction.clone());
        let tracked = table.clone();
        let task = spawn_local(async move {
            loop {
                let changed = async {
                    while cluster.user().restriction() == restriction {
                        sleep(CHECK_INTERVAL).await;
                    }
                };
                let running = async {
                    let watches = current.borrow().clone();
                    join_all(watches.iter().map(KeySetWatch::run)).await;
                    std::future::pending().await
                };
                tokio::select! {
                    biased;
                    () = running => {}
                    () = changed => {}
                }
                // The user's permissions have changed, and with them the keys to watch.
                loop {
                    restriction = cluster.user().restriction();
                    let starting = start_watches(&cluster, restriction.as_deref(), &tracked);
                    let (started, ()) =
                        join(timeout(CHECK_TIMEOUT, starting), sleep(CHECK_INTERVAL)).await;
                    tracked.invalidate_all();
                    if let Ok(Ok(started)) = started {
                        current.replace(started.into());
                        tracked.restriction.replace(restriction.clone());
                        break;
                    }
                }
            }
        });
        Ok(Rc::new(KeyTracker { table, watches, task }))
    }

    /// Waits until the changes that are already committed have been reported.
    pub async fn catch_up(&self) {
        let watches = self.watches.borrow().clone();
        join_all(watches.iter().map(KeySetWatch::catch_up)).await;
    }
}

/// One watch for each key set, or for each readable prefix in each of its key sets.
async fn start_watches(
    cluster: &ClusterAccess,
    restriction: Option<&Restriction>,
    table: &Rc<TrackingTable>,
) -> Result<Vec<KeySetWatch>, RespReply> {
    let partitioner = cluster.partitioner().await?;
    let keyspace = cluster.user().keyspace();
    let prefixes =
        restriction.map_or(vec![Bytes::copy_from_slice(keyspace.prefix())], |restriction| {
            let within = |database: Database| {
                restriction.prefixes_within(database, &database.key_prefix(&Bytes::new()))
            };
            cluster.user().databases().into_iter().flat_map(within).collect()
        });
    let watched = prefixes
        .iter()
        .flat_map(|prefix| partitioner.key_sets_of(prefix).map(|set| (set, prefix.clone())));
    let session = cluster.session.engine().for_watch().with_timeout(POLL_TIMEOUT);
    let start = async |(set, prefix): (KeySet, Bytes)| {
        let reached = Cell::new(position(&cluster.session, set, &prefix).await?);
        let session = session.clone();
        let table = table.clone();
        let replies = Cell::new(0);
        Ok(KeySetWatch { set, prefix, session, table, reached, replies })
    };
    try_join_all(watched.map(start)).await.map_err(|error: Error| error_reply(&error))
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
            let set = self.set;
            let after = Some(self.reached.get());
            let poll = Command::Watch {
                set,
                prefix: self.prefix.clone(),
                after,
                bytes_max: PAGE_BYTES_MAX,
            };
            match self.session.engine().execute(poll).await {
                Ok(Reply::Events { position, events, .. }) => {
                    // A no-op entry deletes the empty key. A slice would keep the page in memory.
                    let keys = events
                        .iter()
                        .filter(|event| !event.key.is_empty() && !is_functions_key(&event.key));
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

    /// Uses a read of the position as a barrier, as `check` does.
    async fn catch_up(&self) {
        let mut target = None;
        loop {
            let before = self.replies.get();
            let Some((head, _)) = self.read_head().await else {
                return self.table.invalidate_all();
            };
            // Both replies may have arrived together, and the poll has its own task.
            tokio::task::yield_now().await;
            let reached = self.reached.get();
            if reached.epoch < head.epoch {
                return self.table.invalidate_all();
            }
            if self.replies.get() == before || reached.op >= *target.get_or_insert(head.op) {
                return;
            }
        }
    }

    /// Also returns the number of the poll's replies so far.
    async fn read_head(&self) -> Option<(Position, u64)> {
        let head = timeout(CHECK_TIMEOUT, position(&self.session, self.set, &self.prefix))
            .await
            .ok()?
            .ok()?;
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

async fn position(session: &Session, set: KeySet, prefix: &Bytes) -> Result<Position, Error> {
    let read = Command::Watch { set, prefix: prefix.clone(), after: None, bytes_max: 1 };
    Ok(session.engine().execute(read).await?.position().unwrap_or_default())
}
