//! Watches: every change of a key or a prefix, exactly once (rule 24).
//!
//! `protocol::watch::Watcher` takes all decisions. This module submits its queries, scans the
//! existing keys for it, and converts its times to the wall clock.

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::error::{Error, Result, describe};
use super::handle::Session;
use super::pipeline::Pipeline;
use super::scan::{Scan, ScanOptions};
use crate::clock;
use crate::protocol::message::{Answer, Operation, ToldChange};
use crate::protocol::session::NotDone;
use crate::protocol::types::{Key, Record, Revision, Value};
use crate::protocol::watch::{
    Event, Query, QueryId, RestartReason, Scope, Start, WatchPosition, Watcher,
};

/// The timeout of a query. Servers answer sooner, even if nothing has changed.
const TIMEOUT: Duration = Duration::from_secs(70);

/// The most queries that `watch_position` has in flight in its caller's session.
const POSITION_QUERIES_MAX: usize = 256;

/// Where a watch starts.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum WatchFrom {
    /// With the changes from now on.
    #[default]
    Now,
    /// With the existing keys, and the changes after them.
    State,
    /// After the events that an earlier watch has delivered. If that watch was on another cluster
    /// or did not cover the same keys, this one starts with `WatchEvent::Restarted`.
    Position(WatchPosition),
}

/// What a watch delivers.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum WatchEvent {
    /// A key was stored, or deleted if `value` is none.
    Changed {
        key: Key,
        value: Option<Value>,
        revision: Revision,
        /// The commit time, by this machine's wall clock. It is late by the time that the server's
        /// answer was in transit; see `Watch::with_precise_times`.
        at: SystemTime,
        /// The key's TTL as of `at`; none if the key does not expire.
        lifetime: Option<Duration>,
    },
    /// The watch missed changes; `Watch::restart_reason` says why. Discard what it has delivered so
    /// far: the existing keys follow.
    Restarted,
    /// An existing key. A key that changes during the listing comes as `Changed` after it instead.
    Present { key: Key, value: Value, revision: Revision },
}

/// A running watch; see `Session::watch`.
pub struct Watch {
    watcher: Watcher,
    /// Scans the existing keys.
    session: Session,
    scan: Option<Scan>,
    /// Carries the queries.
    queries: Pipeline,
    queries_max: usize,
    restart_reason: Option<RestartReason>,
}

impl Session {
    /// Watches the keys that start with `prefix`. The watch delivers each committed change exactly
    /// once, in order for each key, across failovers. If it falls behind the servers' watch history
    /// (`watch_history` in `cluster.toml`), it delivers `WatchEvent::Restarted`. Servers of version
    /// 0.1.0 refuse it as `Refusal::Unsupported`.
    ///
    /// ```no_run
    /// # use tandem::client::{Error, Session, WatchEvent, WatchFrom};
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
        Watch::new(self, Scope::Prefix(prefix.into()), from)
    }

    /// Like `watch`, for one key.
    #[must_use]
    pub fn watch_key(&self, key: impl Into<Key>, from: WatchFrom) -> Watch {
        Watch::new(self, Scope::Key(key.into()), from)
    }

    /// The current position of all key sets. A watch from this position delivers the changes after
    /// this call, and a watch that is past it has delivered all changes before this call.
    ///
    /// # Errors
    /// See `Watch::next`.
    pub async fn watch_position(&self) -> Result<WatchPosition> {
        let watcher = Watcher::new(Scope::Prefix(Key::new()), Start::Now);
        let queries = self.with_timeout(TIMEOUT).pipeline().with_times();
        let mut watch = Watch::with(watcher, self, queries, POSITION_QUERIES_MAX);
        watch.ready().await?;
        Ok(watch.position().clone())
    }

    /// A pipeline in a session of its own, because a watch has a query in flight for every key set.
    fn watch_queries(&self) -> Pipeline {
        self.for_watch().with_timeout(TIMEOUT).pipeline().with_times()
    }
}

impl Watch {
    fn new(session: &Session, scope: Scope, from: WatchFrom) -> Watch {
        let start = match from {
            WatchFrom::Now => Start::Now,
            WatchFrom::State => Start::State,
            WatchFrom::Position(position) => Start::Resume(position),
        };
        Watch::with(Watcher::new(scope, start), session, session.watch_queries(), usize::MAX)
    }

    fn with(watcher: Watcher, session: &Session, queries: Pipeline, queries_max: usize) -> Watch {
        let session = session.clone();
        Watch { watcher, session, scan: None, queries, queries_max, restart_reason: None }
    }

    /// Makes commit times accurate even if this process is paused or an answer is delayed in the
    /// network. A change after a pause then takes one more round trip to arrive.
    #[must_use]
    pub fn with_precise_times(mut self) -> Watch {
        self.watcher.use_precise_times();
        self
    }

    /// Waits for the next event. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The client was closed, the servers refuse the watch, or a key set is lost. An outage is not
    /// an error once the watch is ready. After an error, another call continues the watch without
    /// skipping a change.
    pub async fn next(&mut self) -> Result<WatchEvent> {
        loop {
            match self.watcher.next_event() {
                Some(event) => return Ok(self.convert(event)),
                None => self.step().await?,
            }
        }
    }

    /// Waits until the watch has started: it delivers every change from then on.
    ///
    /// # Errors
    /// As for `next`.
    pub async fn ready(&mut self) -> Result<()> {
        while !self.has_begun() {
            self.step().await?;
        }
        Ok(())
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.watcher.has_started()
    }

    /// The position after the last delivered event. It is exact, also within a listing or a
    /// transaction.
    #[must_use]
    pub fn position(&self) -> &WatchPosition {
        self.watcher.position()
    }

    /// Whether the next event is another change of the same transaction as the last one.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.watcher.is_in_transaction()
    }

    /// The reason for the last `WatchEvent::Restarted`.
    #[must_use]
    pub fn restart_reason(&self) -> Option<RestartReason> {
        self.restart_reason
    }

    fn convert(&mut self, event: Event) -> WatchEvent {
        match event {
            Event::Changed { change, served_at } => {
                let ToldChange { key, value, revision, age_ms, left_ms } = change;
                let age = Duration::from_millis(age_ms.into());
                let since_served = Duration::from(clock::now().since(served_at));
                let at = SystemTime::from(clock::wall_clock()) - since_served - age;
                let lifetime = left_ms.map(|left| Duration::from_millis(left) + age);
                WatchEvent::Changed { key, value, revision, at, lifetime }
            }
            Event::Restarted(reason) => {
                self.restart_reason = Some(reason);
                WatchEvent::Restarted
            }
            Event::Present(Record { key, value, revision }) => {
                WatchEvent::Present { key, value, revision }
            }
        }
    }

    /// Feeds the watcher what it needs next.
    async fn step(&mut self) -> Result<()> {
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
    }

    /// The next existing key after `after`. Scans return committed values only, unlike `get`.
    async fn list(&mut self, after: Option<Key>) -> Result<Option<Record>> {
        let prefix = self.watcher.scope().prefix().clone();
        if let Scope::Prefix(_) = self.watcher.scope() {
            let options = ScanOptions { after, ..ScanOptions::default() };
            let scan = self.scan.get_or_insert_with(|| self.session.scan(prefix, options));
            return scan.next().await;
        }
        let set = self.session.spread().await?.key_set(&prefix);
        let scan = Operation::Scan { set, prefix, after, items_max: 1, bytes_max: 1 };
        match self.session.begin(scan).await? {
            Answer::Page { records, .. } => Ok(records.into_iter().next()),
            _ => Err(self.malformed()),
        }
    }

    /// Submits the watcher's queries, and waits for at least one answer.
    async fn query(&mut self) -> Result<()> {
        let now = clock::now();
        while self.queries.in_flight() < self.queries_max
            && let Some(Query { id, operation }) = self.watcher.next_query(now)
        {
            self.queries.submit_watch(operation, id.0);
        }
        let (restarts, mut first_error) = (self.watcher.restarts(), None);
        for (received_at, (tag, result)) in self.queries.next_timed_batch().await {
            let answer = match result {
                Ok(answer) => answer,
                Err(Error::Rejected { position, why, .. }) => {
                    Answer::Rejected { position, reason: why }
                }
                Err(error) => {
                    self.watcher.on_failure(QueryId(tag));
                    first_error = first_error.or((!is_timeout(&error)).then_some(error));
                    continue;
                }
            };
            if self.watcher.on_answer(received_at, QueryId(tag), answer).is_err() {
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
