//! The client's side of a watch, as a state machine (rule 24).
//!
//! ```text
//!   Detached --attach--> Starting --all positions--> Listing --last key--> Following
//!       |                   ^                                                 |
//!       |                   +---------------- history lost -------------------+
//!       +--attach, with a position that fits--> Listing or Following
//! ```
//!
//! The watcher keeps one query in flight for each key set, which asks the primary for the changes
//! after a position. So a broken connection or a failover loses nothing. The host submits queries
//! through a session, and scans the existing keys while `listing` asks for
//! them.
//!
//! Invariant: `position` describes exactly the events that `next_event` has returned. A watcher
//! that resumes from it delivers all other events, and none of these.

mod position;
mod position_text;
mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use position::{PartlyDeliveredTransaction, WatchIdentity};
pub use position::{RestartReason, WatchPosition, WatchScanCursor, WatchScope};
use steps::{PendingWatchStep, PendingWatchSteps};
use tandem_protocol::message::{ChangeEvent, Command, Reply};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::row::ScannedKey;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{ClusterId, Key, KeySet, Op, Position, ReplicationLogEntry};

/// The maximum bytes of changes per reply. The last op of a reply may exceed the limit.
const PAGE_BYTES_MAX: u32 = 256 << 10;

/// With precise times: a page that took longer than this may have been delayed on its way, so the
/// watcher probes for the age of its first change, at most `PROBES_MAX` times.
const ROUND_TRIP_MAX: Span = Span::from_millis(50);
const PROBES_MAX: u32 = 8;

/// How far two probes may differ to confirm each other, and the assumed latency of a request.
const ONE_WAY_MAX: Span = Span::from_millis(25);

/// Where a watch starts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WatchStart {
    /// Deliver only future changes.
    Now,
    /// Deliver the existing keys, followed by all later changes.
    State,
    Resume(WatchPosition),
}

/// An event that a watch delivers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum WatcherEvent {
    /// A committed change. Its age and its remaining TTL are as of `served_at`, or slightly before.
    /// That time is an estimate, and `served_within` has its bounds.
    Changed { set: KeySet, change: ChangeEvent, served_at: Time, served_within: Range<Time> },
    /// Changes were missed. The existing keys follow.
    Restarted(RestartReason),
    /// An existing key. A key that changes during the listing is delivered as a change instead.
    Present(ScannedKey),
}

/// Identifies a query of one watcher.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct WatchQueryId(pub u64);

/// A watch operation that the host has to submit.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchQuery {
    pub id: WatchQueryId,
    pub command: Command,
}

/// The reply to a query was not a page of changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MalformedWatchReply;

#[derive(Clone, Debug)]
enum WatchPhase {
    /// The cluster is not known yet.
    Detached(WatchStart),
    /// The current positions of the key sets are being read. `next` is the position that the watch
    /// will start from.
    Starting {
        next: WatchPosition,
        sets: usize,
        restart: Option<RestartReason>,
    },
    /// The host is scanning the existing keys.
    Listing(WatchScanCursor),
    Following,
}

/// The kinds of queries to a key set's primary.
#[derive(Clone, Debug)]
enum WatchQueryKind {
    CurrentPosition,
    ChangesAfter(Position),
    /// The age of the first change of a page that came after `from`.
    Probe {
        from: Position,
        page: ReceivedWatchPage,
        probes: u32,
        /// The primary read the page no earlier than this, as earlier probes have shown.
        earliest: Option<Time>,
    },
}

#[derive(Clone, Debug)]
struct ReceivedWatchPage {
    changes: Vec<ChangeEvent>,
    /// See `Reply::Events`.
    continued: Vec<Op>,
    end: Position,
    /// When the primary read the page: an upper bound, until probes correct it.
    served_at: Time,
    served_within: Range<Time>,
}

#[derive(Clone, Debug)]
struct InFlightWatchQuery {
    set: KeySet,
    kind: WatchQueryKind,
    sent_at: Time,
}

/// One watch; see the module documentation.
#[derive(Clone, Debug)]
pub struct Watcher {
    scope: WatchScope,
    cluster: ClusterId,
    partitioner: Partitioner,
    has_precise_times: bool,
    has_system_rows: bool,
    phase: WatchPhase,
    /// The positions from which changes are delivered after the listing.
    start: BTreeMap<KeySet, Position>,
    unsent: VecDeque<(KeySet, WatchQueryKind)>,
    in_flight: BTreeMap<WatchQueryId, InFlightWatchQuery>,
    last_query: WatchQueryId,
    restarts: u64,
    steps: PendingWatchSteps,
    /// The key set of the last delivered change. After a resume, other key sets can precede the
    /// rest of a transaction.
    last_changed: Option<KeySet>,
    position: WatchPosition,
}

impl Watcher {
    /// A watcher that does nothing until it is attached to a cluster.
    #[must_use]
    pub fn new(scope: WatchScope, start: WatchStart) -> Watcher {
        let position = match &start {
            WatchStart::Now | WatchStart::State => WatchPosition::default(),
            WatchStart::Resume(position) => position.clone(),
        };
        Watcher {
            scope,
            cluster: ClusterId::default(),
            partitioner: Partitioner::from(1),
            has_precise_times: false,
            has_system_rows: false,
            phase: WatchPhase::Detached(start),
            start: BTreeMap::new(),
            unsent: VecDeque::new(),
            in_flight: BTreeMap::new(),
            last_query: WatchQueryId(0),
            restarts: 0,
            steps: PendingWatchSteps::default(),
            last_changed: None,
            position,
        }
    }

    /// Makes `served_at` accurate even if a reply is delayed. A change after a pause then takes one
    /// more round trip.
    pub fn use_precise_times(&mut self) {
        self.has_precise_times = true;
    }

    /// Also delivers the changes of resident system rows (rule 42). The scope must be all keys.
    pub fn include_system_rows(&mut self) {
        assert_eq!(self.scope, WatchScope::Prefix(Key::new()));
        self.has_system_rows = true;
    }

    #[must_use]
    pub fn scope(&self) -> &WatchScope {
        &self.scope
    }

    #[must_use]
    pub fn is_attached(&self) -> bool {
        !matches!(self.phase, WatchPhase::Detached(_))
    }

    /// Whether every change from now on will be delivered.
    #[must_use]
    pub fn has_started(&self) -> bool {
        matches!(self.phase, WatchPhase::Listing(_) | WatchPhase::Following)
    }

    /// A counter that increases whenever the queries in flight and the host's scan become obsolete.
    #[must_use]
    pub fn restarts(&self) -> u64 {
        self.restarts
    }

    #[must_use]
    pub fn position(&self) -> &WatchPosition {
        &self.position
    }

    /// Whether further changes of a transaction follow the last event. Other writes of the key set
    /// can come between the changes of a large transaction.
    #[must_use]
    pub fn is_in_transaction(&self) -> bool {
        self.steps.has_unfinished_transaction()
            || matches!(self.steps.front(), Some(PendingWatchStep::Change { set, change, .. })
            if self.last_changed.is_none_or(|last| last == *set)
                && self.position.partial.get(set).is_some_and(|it| it.op == change.revision.op))
    }

    /// Starts the watch on this cluster. Later calls do nothing.
    pub fn attach(&mut self, cluster: ClusterId, partitioner: Partitioner) {
        let WatchPhase::Detached(start) = &self.phase else { return };
        (self.cluster, self.partitioner) = (cluster, partitioner);
        match start {
            WatchStart::Now => self.read_positions(None, None),
            WatchStart::State => self.read_positions(Some(WatchScanCursor::default()), None),
            WatchStart::Resume(position) => {
                let mut position = position.clone();
                // The rest of a transaction may have no key of a narrower scope.
                if position.source == Some(self.source())
                    && let Some(&set) = position.partial.keys().next()
                {
                    self.steps.resume_transaction(set);
                }
                match position.adopt(self.source(), &self.scope.key_sets(partitioner)) {
                    Ok(()) => self.start_from(position, None),
                    Err(reason) => self.restart(reason),
                }
            }
        }
    }

    fn source(&self) -> WatchIdentity {
        WatchIdentity { cluster: self.cluster, scope: self.scope.clone() }
    }

    fn restart(&mut self, reason: RestartReason) {
        self.restarts += 1;
        self.in_flight.clear();
        self.read_positions(Some(WatchScanCursor::default()), Some(reason));
    }

    fn read_positions(&mut self, listing: Option<WatchScanCursor>, restart: Option<RestartReason>) {
        let sets = self.scope.key_sets(self.partitioner).into_iter();
        self.unsent = sets.map(|set| (set, WatchQueryKind::CurrentPosition)).collect();
        let next = WatchPosition { source: Some(self.source()), listing, ..Default::default() };
        self.phase = WatchPhase::Starting { next, sets: self.unsent.len(), restart };
    }

    fn start_from(&mut self, position: WatchPosition, restart: Option<RestartReason>) {
        self.start = position.sets.clone();
        match &position.listing {
            Some(listing) => self.phase = WatchPhase::Listing(listing.clone()),
            None => self.follow(),
        }
        match restart {
            Some(reason) => self.steps.push(PendingWatchStep::Restart(reason, position)),
            None => self.position = position,
        }
    }

    fn follow(&mut self) {
        let start = std::mem::take(&mut self.start).into_iter();
        self.unsent = start.map(|(set, from)| (set, WatchQueryKind::ChangesAfter(from))).collect();
        self.phase = WatchPhase::Following;
    }

    /// While this returns `Some`, the host scans the keys of the scope after `after`, in key order,
    /// and calls `on_listed` with each.
    #[must_use]
    pub fn listing(&self) -> Option<&WatchScanCursor> {
        if let WatchPhase::Listing(listing) = &self.phase { Some(listing) } else { None }
    }

    /// Takes the next record of the host's scan, or `None` at its end.
    pub fn on_listed(&mut self, record: Option<ScannedKey>) {
        let WatchPhase::Listing(listing) = &mut self.phase else { return };
        // A watched key sorts before all other keys that it is a prefix of.
        let record = record.filter(|it| self.scope.contains(&it.key));
        let is_last = record.is_none() || matches!(self.scope, WatchScope::Key(_));
        if let Some(record) = record {
            listing.after = Some(record.key.clone());
            // A newer value comes with the changes, after the changes that preceded it.
            let start = self.start.get(&self.partitioner.key_set(&record.key));
            if start.is_some_and(|it| record.revision <= it.revision()) {
                self.steps.push(PendingWatchStep::Present(record));
            }
        }
        if is_last {
            self.steps.push(PendingWatchStep::EndOfListing);
            self.follow();
        }
    }

    /// Returns the next query, which the host must submit immediately.
    pub fn next_query(&mut self, now: Time) -> Option<WatchQuery> {
        let index = self.unsent.iter().position(|(set, kind)| {
            !matches!(kind, WatchQueryKind::ChangesAfter(_)) || self.steps.accepts_page(*set)
        })?;
        let (set, kind) = self.unsent.remove(index)?;
        let (from, bytes_max) = match kind {
            WatchQueryKind::CurrentPosition => (None, 1),
            WatchQueryKind::ChangesAfter(from) => (Some(from), PAGE_BYTES_MAX),
            WatchQueryKind::Probe { from, .. } => (Some(from), 1),
        };
        self.last_query.0 += 1;
        self.in_flight.insert(self.last_query, InFlightWatchQuery { set, kind, sent_at: now });
        let prefix = self.scope.prefix().clone();
        let command = match self.has_system_rows {
            true => Command::WatchRows { set, after: from, bytes_max },
            false => Command::Watch { set, prefix, after: from, bytes_max },
        };
        Some(WatchQuery { id: self.last_query, command })
    }

    /// A query timed out or was refused. `next_query` returns it again.
    pub fn on_failure(&mut self, id: WatchQueryId) {
        self.unsent.extend(self.in_flight.remove(&id).map(|it| (it.set, it.kind)));
    }

    /// Handles the reply to a query, which the host received at `now`.
    ///
    /// # Errors
    /// The server misbehaved. `next_query` returns the query again.
    pub fn on_reply(
        &mut self,
        now: Time,
        id: WatchQueryId,
        answer: Reply,
    ) -> Result<(), MalformedWatchReply> {
        let page = match answer {
            Reply::Events { position, events, continued } => {
                let served_within = self.in_flight.get(&id).map_or(now, |it| it.sent_at)..now;
                let changes = events;
                let end = position;
                let served_at = now;
                Some(Some(ReceivedWatchPage { changes, continued, end, served_at, served_within }))
            }
            Reply::Rejected { .. } => Some(None),
            _ => None,
        };
        let Some(page) = page else {
            self.on_failure(id);
            return Err(MalformedWatchReply);
        };
        let Some(InFlightWatchQuery { set, kind, sent_at }) = self.in_flight.remove(&id) else {
            return Ok(());
        };
        let needs_probe = self.has_precise_times && now.since(sent_at) > ROUND_TRIP_MAX;
        match (kind, page) {
            (WatchQueryKind::CurrentPosition, Some(page)) => self.on_position(set, page.end),
            (kind @ WatchQueryKind::CurrentPosition, None) => {
                self.unsent.push_back((set, kind));
                return Err(MalformedWatchReply);
            }
            (WatchQueryKind::ChangesAfter(_), None) => self.restart(RestartReason::HistoryLost),
            (WatchQueryKind::ChangesAfter(from), Some(page))
                if needs_probe && !page.changes.is_empty() =>
            {
                self.unsent.push_back((
                    set,
                    WatchQueryKind::Probe { from, page, probes: 1, earliest: None },
                ));
            }
            (WatchQueryKind::ChangesAfter(_), Some(page)) => self.on_page(set, page),
            (WatchQueryKind::Probe { from, mut page, probes, earliest }, probe) => {
                match probe.and_then(|probe| page.calibrate(&probe, sent_at, earliest)) {
                    earliest @ Some(_) if probes < PROBES_MAX => {
                        let probes = probes + 1;
                        self.unsent.push_back((
                            set,
                            WatchQueryKind::Probe { from, page, probes, earliest },
                        ));
                    }
                    _ => self.on_page(set, page),
                }
            }
        }
        Ok(())
    }

    fn on_position(&mut self, set: KeySet, position: Position) {
        let WatchPhase::Starting { next, sets, restart } = &mut self.phase else { return };
        next.sets.insert(set, position);
        if next.sets.len() == *sets {
            let next = std::mem::take(next);
            let restart = *restart;
            self.start_from(next, restart);
        }
    }

    fn on_page(&mut self, set: KeySet, page: ReceivedWatchPage) {
        let ReceivedWatchPage { mut changes, continued, end, served_at, served_within } = page;
        // A transaction changes a key only once. It may continue with keys outside such a scope.
        let may_continue = matches!(self.scope, WatchScope::Prefix(_));
        // A custom transport can reach a server before 0.2.0, which includes no-op entries.
        changes.retain(|it| {
            !ReplicationLogEntry::is_no_op_key(&it.key)
                && self.scope.contains(&it.key)
                && !self.position.has_part(set, it.revision.op, &it.key)
        });
        changes.sort_by(|one, other| (one.revision, &one.key).cmp(&(other.revision, &other.key)));
        let mut changes = changes.into_iter().peekable();
        while let Some(change) = changes.next() {
            let op = change.revision.op;
            let served_within = served_within.clone();
            self.steps.push(PendingWatchStep::Change {
                set,
                change,
                served_at,
                served_within,
                is_continued: may_continue && continued.binary_search(&op).is_ok(),
            });
            if changes.peek().is_some_and(|next| next.revision.op != op) {
                self.steps.push(PendingWatchStep::Advance(set, Position { op, ..end }));
            }
        }
        self.steps.push(PendingWatchStep::Advance(set, end));
        self.unsent.push_back((set, WatchQueryKind::ChangesAfter(end)));
    }

    /// Returns the next event, or `None` if the watcher needs more input.
    pub fn next_event(&mut self) -> Option<WatcherEvent> {
        self.take_silent_steps();
        let event = match self.steps.pop()? {
            PendingWatchStep::Change { set, change, served_at, served_within, .. } => {
                if self.steps.has_unfinished_transaction()
                    || matches!(self.steps.front(), Some(PendingWatchStep::Change { .. }))
                {
                    let op = change.revision.op;
                    let key = change.key.clone();
                    self.position.partial.insert(set, PartlyDeliveredTransaction { op, key });
                }
                self.last_changed = Some(set);
                WatcherEvent::Changed { set, change, served_at, served_within }
            }
            PendingWatchStep::Present(record) => {
                self.position.listing = Some(WatchScanCursor { after: Some(record.key.clone()) });
                WatcherEvent::Present(record)
            }
            PendingWatchStep::Restart(reason, position) => {
                self.position = position;
                WatcherEvent::Restarted(reason)
            }
            PendingWatchStep::Advance(..) | PendingWatchStep::EndOfListing => return None,
        };
        self.take_silent_steps();
        Some(event)
    }

    /// Moves the position over the steps at the front that are not events.
    fn take_silent_steps(&mut self) {
        loop {
            self.steps.bring_transaction_forward();
            match self.steps.front() {
                // The position keeps saying that the transaction is partly delivered.
                Some(&PendingWatchStep::Advance(set, position))
                    if self.steps.is_unfinished(set) =>
                {
                    self.position.sets.insert(set, position);
                }
                Some(&PendingWatchStep::Advance(set, position)) => {
                    self.position.advance(set, position)
                }
                Some(PendingWatchStep::EndOfListing) => self.position.listing = None,
                Some(
                    PendingWatchStep::Change { .. }
                    | PendingWatchStep::Present(_)
                    | PendingWatchStep::Restart(..),
                )
                | None => return,
            }
            self.steps.pop();
        }
    }
}

impl ReceivedWatchPage {
    /// Tightens `served_at` with a later page that starts with the same change. The change has aged
    /// by exactly the time between the two reads, so the probe's request and its reply bound
    /// `served_at` from both sides. Returns the lower bound if another probe is needed.
    fn calibrate(
        &mut self,
        later: &ReceivedWatchPage,
        sent_at: Time,
        earliest: Option<Time>,
    ) -> Option<Time> {
        let (own, other) = self.changes.first().zip(later.changes.first())?;
        if own.revision != other.revision {
            return None;
        }
        let between = Span::from_millis(other.age_ms.saturating_sub(own.age_ms).into());
        self.served_at = self.served_at.min(later.served_at - between);
        let bound = sent_at - between;
        // Ages are whole milliseconds, and those of another primary may differ.
        if later.end.epoch == self.end.epoch {
            let within = &mut self.served_within;
            let rounding = Span::from_millis(1);
            within.start = within.start.max(bound - rounding);
            within.end = within.end.min(later.served_at - between + rounding);
        }
        let lower = earliest.map_or(bound, |it| it.max(bound));
        if self.served_at <= lower + ROUND_TRIP_MAX {
            return None;
        }
        // Requests are small, whereas replies queue behind large values. If two requests agree, the
        // delay was in the replies.
        if earliest.is_some_and(|it| lower <= it.min(bound) + ONE_WAY_MAX) {
            self.served_at = lower + ONE_WAY_MAX;
            return None;
        }
        Some(lower)
    }
}
