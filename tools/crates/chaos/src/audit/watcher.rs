//! A watch on all keys that records its events for the duration of the run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tandem_client::{Client, Watch, WatchEvent, WatchFrom, block_on};
use tandem_history::Text;
use tandem_local::{key_in, on_this_thread, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision};

use super::state::{Snapshot, StoredValue};
use super::{Acknowledgement, Change, Effect, Write};
use crate::load::value_name;
use crate::threads::{self, Thread};

/// How long the watch may take to deliver the last writes, and the timeout of those writes.
const CATCH_UP: Duration = Duration::from_secs(60);

/// The watcher stops only after this long without an event, so never inside a transaction.
const IDLE: Duration = Duration::from_millis(100);

/// The prefix of the keys that mark the end of the run, one in each key set.
const MARKER: &str = "~end";

#[derive(Clone, Debug)]
pub enum WatchRecord {
    Changed(Observation),
    Restarted { received: Time },
    Present(Observation),
}

/// A version of a key that the watch delivered.
#[derive(Clone, Debug)]
pub struct Observation {
    pub set: KeySet,
    pub key: Text,
    /// None for a delete. A large value is represented by its name, so memory use stays small.
    pub value: Option<Text>,
    pub value_bytes: usize,
    pub revision: Revision,
    pub received: Time,
}

/// A running watcher; it stops when it is dropped.
pub struct Watcher {
    key_sets: u16,
    cancelled: Arc<AtomicBool>,
    thread: Option<Thread<Vec<WatchRecord>>>,
}

impl Watcher {
    /// Starts the watch; every later write must be delivered.
    ///
    /// # Errors
    /// The watch or its thread cannot start.
    pub fn start(client: &Client, key_sets: u16) -> Result<Watcher> {
        let mut watch = client.session().watch("", WatchFrom::Now);
        block_on(watch.ready()).context("starting the watch")?;
        let cancelled = Arc::new(AtomicBool::new(false));
        let thread = threads::spawn("watcher", {
            let cancelled = cancelled.clone();
            move || on_this_thread(follow(watch, key_sets, &cancelled))
        })?;
        Ok(Watcher { key_sets, cancelled, thread: Some(thread) })
    }

    /// Writes a marker to every key set and waits until the watch has delivered them all. Returns
    /// the events and the markers' writes.
    ///
    /// # Errors
    /// A marker cannot be written, or the watch failed or did not deliver a marker in time.
    pub fn finish(mut self, client: &Client) -> Result<(Vec<WatchRecord>, Vec<Write>)> {
        let session = client.session().with_timeout(CATCH_UP);
        let mut markers = Vec::new();
        for set in (0..self.key_sets).map(KeySet) {
            let (key, invoked) = (key_in(set, self.key_sets, MARKER), clock::now());
            let written = block_on(session.put(key.clone(), MARKER)).context("writing a marker")?;
            let (received, revision) = (clock::now(), written.position.revision());
            let changes = vec![Change { key: Text::from(key), effect: Effect::put(MARKER) }];
            let acknowledgement = Some(Acknowledgement { received, revision });
            markers.push(Write { set, invoked, changes, acknowledgement });
        }
        let thread = self.thread.take().context("the watcher is finished once")?;
        wait::until("the watch's delivery of the last writes", CATCH_UP, || {
            thread.is_finished().then_some(()).ok_or_else(|| "a marker is missing".to_owned())
        })?;
        Ok((threads::join(thread)?, markers))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }
}

/// Records events until every key set's marker has arrived.
async fn follow(
    mut watch: Watch,
    key_sets: u16,
    cancelled: &AtomicBool,
) -> Result<Vec<WatchRecord>> {
    let (mut events, mut marked) = (Vec::new(), BTreeSet::new());
    while !cancelled.load(Ordering::Relaxed) {
        let Ok(event) = tokio::time::timeout(IDLE, watch.next()).await else {
            if marked.len() == usize::from(key_sets) {
                break;
            }
            continue;
        };
        let received = clock::now();
        let mut observe = |key: &[u8], value: Option<Bytes>, revision| {
            let set = placement::key_set(key, key_sets);
            let key = Text::from(String::from_utf8_lossy(key));
            if key.starts_with(MARKER) {
                marked.insert(set);
            }
            let value_bytes = value.as_ref().map_or(0, Bytes::len);
            let value = value.map(|it| Text::from(String::from_utf8_lossy(&value_name(&key, it))));
            Observation { set, key, value, value_bytes, revision, received }
        };
        events.push(match event.context("the watch failed")? {
            WatchEvent::Changed { key, value, revision, .. } => {
                WatchRecord::Changed(observe(&key, value, revision))
            }
            WatchEvent::Present { key, value, revision } => {
                WatchRecord::Present(observe(&key, Some(value), revision))
            }
            WatchEvent::CollectionChanged { key, revision, .. } => {
                WatchRecord::Changed(observe(&key, Some(Bytes::new()), revision))
            }
            WatchEvent::CollectionPresent { key, revision, .. } => {
                WatchRecord::Present(observe(&key, Some(Bytes::new()), revision))
            }
            WatchEvent::Restarted => {
                marked.clear();
                WatchRecord::Restarted { received }
            }
            other => bail!("the watch delivered an unexpected event: {other:?}"),
        });
    }
    Ok(events)
}

/// The state of a cache that applied all `events`.
pub fn final_state(events: &[WatchRecord]) -> Snapshot {
    let mut state = Snapshot::new();
    for event in events {
        match event {
            WatchRecord::Changed(it) | WatchRecord::Present(it) => match it.value.clone() {
                Some(value) => {
                    drop(state.insert(it.key.clone(), StoredValue { value, has_ttl: None }))
                }
                None => drop(state.remove(&it.key)),
            },
            WatchRecord::Restarted { .. } => state.clear(),
        }
    }
    state
}
