//! Watches: every change of a key or a prefix, exactly once (rule 24).
//!
//! `tandem_session::watch::Watcher` takes all decisions. This module submits its queries, scans the
//! existing keys for it, and converts its times to the wall clock.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tandem_os::clock;
use tandem_protocol::message::{ChangeEvent, Command, Reply};
use tandem_protocol::row::{self, LeaseId, ScannedKey};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Revision, Value};
use tandem_session::cut::TimeBounds;
use tandem_session::watch::{
    RestartReason, WatchPosition, WatchQuery, WatchQueryId, WatchScope, WatchStart, Watcher,
    WatcherEvent,
};

use super::error::{Error, Result, describe};
use super::handle::Session;
use super::scan::{Scan, ScanOptions};
use crate::compat::NotDone;
use crate::compat::ValueKind;
use crate::engine::pipeline::CommandPipeline;

/// The timeout of a query. Servers answer sooner, even if nothing has changed.
const TIMEOUT: Duration = Duration::from_secs(70);

/// The maximum number of queries that `watch_position` has in flight in its caller's session.
const POSITION_QUERIES_MAX: usize = 256;

/// The starting point of a watch.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WatchFrom {
    /// Deliver only future changes. This is the default.
    #[default]
    Now,
    /// Deliver the existing keys as [`WatchEvent::Present`], followed by all later changes.
    State,
    /// Resume from [`Watch::position`] of an earlier watch. If that watch ran on another cluster or
    /// did not cover the same keys, the first event is [`WatchEvent::Restarted`].
    Position(WatchPosition),
}

/// An event delivered by a [`Watch`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A key was written or deleted.
    Changed {
        /// The key that changed.
        key: Key,
        /// The new value, or `None` if the key was deleted or expired.
        value: Option<Value>,
        /// The revision of the change.
        revision: Revision,
        /// The commit time on the local wall clock. It is late by the network delay of the server's
        /// response; see [`Watch::with_precise_times`].
        at: SystemTime,
        /// The key's TTL as of `at`, or `None` if the key has no TTL.
        lifetime: Option<Duration>,
    },
    /// The watch missed changes, for the reason in [`Watch::restart_reason`]. Discard any state
    /// built from earlier events. The existing keys follow as [`WatchEvent::Present`].
    Restarted,
    /// An existing key. A key that changes during the listing is instead delivered as
    /// [`WatchEvent::Changed`] after the listing.
    Present { key: Key, value: Value, revision: Revision },
    /// A collection was created or changed, and `key` now holds it. The event does not contain the
    /// elements. The deletion of a collection is a [`WatchEvent::Changed`] without a value.
    ///
    /// A string that is longer than the cluster's `inline_bytes_max` is also reported like this,
    /// with [`ValueKind::String`].
    #[non_exhaustive]
    CollectionChanged {
        key: Key,
        kind: ValueKind,
        revision: Revision,
        /// The commit time, as in [`WatchEvent::Changed`].
        at: SystemTime,
        /// The key's TTL as of `at`, or `None` if the key has no TTL.
        ttl: Option<Duration>,
    },
    /// Like [`WatchEvent::Present`], for a collection.
    #[non_exhaustive]
    CollectionPresent { key: Key, kind: ValueKind, revision: Revision },
}

/// A change with everything that an archive stores. See `Watch::next_row`.
#[derive(Clone, Debug)]
pub struct RowEvent {
    pub set: KeySet,
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<Value>,
    pub revision: Revision,
    /// The commit time on the local wall clock.
    pub at: SystemTime,
    /// The bounds of the commit time on the local monotonic clock.
    pub bounds: TimeBounds,
    /// The TTL as of `at`.
    pub ttl: Option<Duration>,
    pub lease: Option<LeaseId>,
    pub kind: row::ValueKind,
}

impl RowEvent {
    fn new(
        set: KeySet,
        change: ChangeEvent,
        served_at: Time,
        served_within: Range<Time>,
    ) -> RowEvent {
        let ChangeEvent { key, value, revision, age_ms, ttl_ms, lease, kind } = change;
        let age = Duration::from_millis(age_ms.into());
        let since_served = Duration::from(clock::now().since(served_at));
        let at = SystemTime::from(clock::wall_clock()) - since_served - age;
        let ttl = ttl_ms.map(|left| Duration::from_millis(left) + age);
        let bounds = TimeBounds::of_change(served_within, age_ms);
        RowEvent { set, key, value, revision, at, bounds, ttl, lease, kind }
    }
}

/// A stream of changes to a key or prefix. See [`Session::watch`].
pub struct Watch {
    watcher: Watcher,
    /// Scans the existing keys.
    session: Session,
    scan: Option<Scan>,
    /// Carries the queries.
    queries: CommandPipeline,
    queries_max: usize,
    restart_reason: Option<RestartReason>,
}

impl Session {
    /// Watches all keys that start with `prefix`. The watch starts on the first call to
    /// [`Watch::next`] or [`Watch::ready`].
    ///
    /// Each committed change is delivered exactly once, in order for each key, including across
    /// failovers. A watch that falls behind the servers' history (`watch_history` in
    /// `cluster.toml`) delivers [`WatchEvent::Restarted`].
    ///
    /// ```no_run
    /// # use tandem_client::{Error, Session, WatchEvent, WatchFrom};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let mut watch = session.watch("config/", WatchFrom::State);
    /// loop {
    ///     match watch.next().await? {
    ///         WatchEvent::Changed { key, value, .. } => println!("{key:?} is now {value:?}"),
    ///         event => println!("{event:?}"),
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn watch(&self, prefix: impl Into<Bytes>, from: WatchFrom) -> Watch {
        Watch::new(self, WatchScope::Prefix(prefix.into()), from)
    }

    /// Like [`Session::watch`], for a single key.
    #[must_use]
    pub fn watch_key(&self, key: impl Into<Key>, from: WatchFrom) -> Watch {
        Watch::new(self, WatchScope::Key(key.into()), from)
    }

    /// Returns the current position of all key sets. A watch that starts from this position
    /// delivers the changes after this call. A watch that [is past](WatchPosition::is_past) it has
    /// delivered all changes before this call.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn watch_position(&self) -> Result<WatchPosition> {
        self.position_of(Watcher::new(WatchScope::Prefix(Key::new()), WatchStart::Now)).await
    }

    /// Like `watch_position`, for a watch with system rows. No key counts as watched because of it
    /// (rule 24).
    #[doc(hidden)]
    pub async fn row_watch_position(&self) -> Result<WatchPosition> {
        let mut watcher = Watcher::new(WatchScope::Prefix(Key::new()), WatchStart::Now);
        watcher.include_system_rows();
        self.position_of(watcher).await
    }

    async fn position_of(&self, watcher: Watcher) -> Result<WatchPosition> {
        let queries = self.with_timeout(TIMEOUT).engine().command_pipeline().with_times();
        let mut watch = Watch::with(watcher, self, queries, POSITION_QUERIES_MAX);
        watch.ready().await?;
        Ok(watch.position().clone())
    }

    /// A pipeline in a session of its own, because a watch has a query in flight for every key set.
    fn watch_queries(&self) -> CommandPipeline {
        self.engine().for_watch().with_timeout(TIMEOUT).engine().command_pipeline().with_times()
    }
}

impl Watch {
    fn new(session: &Session, scope: WatchScope, from: WatchFrom) -> Watch {
        let start = match from {
            WatchFrom::Now => WatchStart::Now,
            WatchFrom::State => WatchStart::State,
            WatchFrom::Position(position) => WatchStart::Resume(position),
        };
        Watch::with(Watcher::new(scope, start), session, session.watch_queries(), usize::MAX)
    }

    fn with(
        watcher: Watcher,
        session: &Session,
        queries: CommandPipeline,
        queries_max: usize,
    ) -> Watch {
        let session = session.clone();
        Watch { watcher, session, scan: None, queries, queries_max, restart_reason: None }
    }

    /// Keeps commit times accurate even if this process is paused or a response is delayed. The
    /// first change after a pause then takes an extra round trip.
    #[must_use]
    pub fn with_precise_times(mut self) -> Watch {
        self.watcher.use_precise_times();
        self
    }

    /// Waits for the next event. This method is cancel safe.
    ///
    /// # Errors
    /// The client was closed, the servers refused the watch, or a key set is lost. Once the watch
    /// has started, it waits through outages without an error. After an error, calling `next` again
    /// resumes the watch without skipping changes.
    pub async fn next(&mut self) -> Result<WatchEvent> {
        loop {
            match self.watcher.next_event() {
                Some(event) => return Ok(self.convert(event)),
                None => self.step().await?,
            }
        }
    }

    /// Also delivers the resident system rows. Needs a watch of all keys.
    #[doc(hidden)]
    #[must_use]
    pub fn with_system_rows(mut self) -> Watch {
        self.watcher.include_system_rows();
        self
    }

    /// Like [`Watch::next`], but returns `None` for every event other than a change.
    #[doc(hidden)]
    pub async fn next_row(&mut self) -> Result<Option<RowEvent>> {
        loop {
            match self.watcher.next_event() {
                Some(WatcherEvent::Changed { set, change, served_at, served_within }) => {
                    return Ok(Some(RowEvent::new(set, change, served_at, served_within)));
                }
                Some(WatcherEvent::Restarted(_) | WatcherEvent::Present(_)) => return Ok(None),
                None => self.step().await?,
            }
        }
    }

    /// Waits until the watch has started. Every later change is guaranteed to be delivered.
    ///
    /// # Errors
    /// See [`Watch::next`].
    pub async fn ready(&mut self) -> Result<()> {
        while !self.has_begun() {
            self.step().await?;
        }
        Ok(())
    }

    #[doc(hidden)]
    pub fn has_begun(&self) -> bool {
        self.watcher.has_started()
    }

    /// Returns the position after the last delivered event, for use with [`WatchFrom::Position`].
    /// The position is exact, even in the middle of a listing or a transaction.
    #[must_use]
    pub fn position(&self) -> &WatchPosition {
        self.watcher.position()
    }

    /// Returns true while further changes of a transaction in the last event's key set follow. Once
    /// it is false, the delivered events include no part of a key set's transaction without the
    /// rest. Other writes of that key set can arrive between the changes of a large transaction.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.watcher.is_in_transaction()
    }

    /// Returns the reason for the most recent [`WatchEvent::Restarted`].
    #[must_use]
    pub fn restart_reason(&self) -> Option<RestartReason> {
        self.restart_reason
    }

    fn convert(&mut self, event: WatcherEvent) -> WatchEvent {
        match event {
            WatcherEvent::Changed { set, change, served_at, served_within } => {
                let kind = change.kind;
                let RowEvent { key, value, revision, at, ttl, .. } =
                    RowEvent::new(set, change, served_at, served_within);
                if kind.is_collection() && value.is_some() {
                    WatchEvent::CollectionChanged { key, kind: kind.into(), revision, at, ttl }
                } else {
                    WatchEvent::Changed { key, value, revision, at, lifetime: ttl }
                }
            }
            WatcherEvent::Restarted(reason) => {
                self.restart_reason = Some(reason);
                WatchEvent::Restarted
            }
            WatcherEvent::Present(ScannedKey { key, kind, revision, .. })
                if kind.is_collection() =>
            {
                WatchEvent::CollectionPresent { key, kind: kind.into(), revision }
            }
            WatcherEvent::Present(ScannedKey { key, value, revision, .. }) => {
                WatchEvent::Present { key, value, revision }
            }
        }
    }

    /// Supplies the watcher's next input.
    fn step(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if !self.watcher.is_attached() {
                let view = self.session.view("watch").await?;
                self.watcher.attach(view.cluster, view.spread());
            } else if let Some(listing) = self.watcher.listing() {
                match self.list(listing.after.clone()).await {
                    Ok(record) => self.watcher.on_listed(record),
                    Err(error) if is_timeout(&error) => {}
                    Err(error) => return Err(error),
                }
            } else {
                self.scan = None;
                self.query().await?;
            }
            Ok(())
        })
    }

    /// The next existing key after `after`. Scans return committed values only, unlike `get`.
    async fn list(&mut self, after: Option<Key>) -> Result<Option<ScannedKey>> {
        let prefix = self.watcher.scope().prefix().clone();
        if let WatchScope::Prefix(_) = self.watcher.scope() {
            let options = ScanOptions { after, ..ScanOptions::default() };
            let scan = self.scan.get_or_insert_with(|| self.session.scan(prefix, options));
            return scan.next_row().await;
        }
        let set = self.session.engine().spread().await?.key_set(&prefix);
        let scan = Command::Scan {
            set,
            prefix,
            after,
            items_max: 1,
            bytes_max: 1,
            keys_only: false,
            may_skip: false,
        };
        match self.session.engine().execute(scan).await? {
            Reply::Page { records, .. } => Ok(records.into_iter().next()),
            _ => Err(self.malformed()),
        }
    }

    /// Submits the watcher's queries, and waits for at least one reply.
    async fn query(&mut self) -> Result<()> {
        let now = clock::now();
        while self.queries.in_flight() < self.queries_max
            && let Some(WatchQuery { id, command }) = self.watcher.next_query(now)
        {
            self.queries.submit(command, id.0);
        }
        let restarts = self.watcher.restarts();
        let mut first_error = None;
        for (received_at, (tag, result)) in self.queries.next_timed_batch().await {
            let answer = match result {
                Ok(answer) => answer,
                Err(Error::Rejected { position, why, .. }) => {
                    Reply::Rejected { position, reason: why }
                }
                Err(error) => {
                    self.watcher.on_failure(WatchQueryId(tag));
                    first_error = first_error.or((!is_timeout(&error)).then_some(error));
                    continue;
                }
            };
            if self.watcher.on_reply(received_at, WatchQueryId(tag), answer).is_err() {
                first_error = first_error.or(Some(self.malformed()));
            }
        }
        if self.watcher.restarts() != restarts {
            // Closing the session ends the obsolete queries.
            self.queries = self.session.watch_queries();
        }
        first_error.map_or(Ok(()), Err)
    }

    fn malformed(&self) -> Error {
        let what = describe("watch", self.watcher.scope().prefix());
        Error::NotDone { what, why: NotDone::Misfit }
    }
}

fn is_timeout(error: &Error) -> bool {
    matches!(error, Error::NotDone { why: NotDone::Deadline { .. }, .. })
}
