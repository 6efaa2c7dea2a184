//! Clients that watch: each drives the production `Watcher` through its own session (rule 24).
//!
//! The application behind it pauses between events, so that it falls behind the servers' history.
//! Now and then it drops the watch and resumes from a position: the current one, even in the
//! middle of a listing or a transaction, or an older one that it has saved.

use std::collections::BTreeMap;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{Command, PeerMessage, Reply};
use tandem_protocol::row::ScannedKey;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::WorkerInput;
use tandem_session::session::SessionCallOutcome;
use tandem_session::watch::{self, WatchPosition, WatchQueryId, WatchScope, WatchStart, Watcher};

use crate::ClientId;
use crate::oracle::{Fact, OperationId, WatchStep};
use crate::stats::counts::Count;
use crate::world::{Event, World};

/// The pause before a failed request is sent again.
const RETRY: Span = Span::from_millis(50);

/// How the application behind a watch behaves.
#[derive(Clone, Copy, Debug)]
pub struct Consumer {
    /// The longest pause before it takes the next events.
    pub pause_max: Span,
    /// This many events in a million are followed by a resume.
    pub resume_ppm: u64,
    pub timeout: Span,
}

/// A watch and its host.
#[derive(Clone, Debug)]
pub struct WatchClient {
    watcher: Watcher,
    consumer: Consumer,
    /// `WatchStep::Started` was reported.
    has_started: bool,
    saved: Option<WatchPosition>,
    calls: BTreeMap<OperationId, WatchCall>,
    scan: Option<Scan>,
    is_scheduled: bool,
}

#[derive(Clone, Debug)]
enum WatchCall {
    Query(WatchQueryId),
    /// A page of the listing, after this key.
    Page(KeySet, Option<Key>),
}

/// The host's scan for a listing.
#[derive(Clone, Debug)]
struct Scan {
    unsent: Vec<(KeySet, Option<Key>)>,
    sets_left: usize,
    records: Vec<ScannedKey>,
}

impl WatchClient {
    /// Handles the outcome of a call, and returns whether it succeeded.
    fn on_outcome(&mut self, now: Time, call: WatchCall, outcome: SessionCallOutcome) -> bool {
        match (call, outcome, &mut self.scan) {
            (WatchCall::Query(id), SessionCallOutcome::Done(answer), _) => {
                self.watcher.on_reply(now, id, answer).expect("servers answer a watch with a page");
                return true;
            }
            (WatchCall::Query(id), ..) => self.watcher.on_failure(id),
            (
                WatchCall::Page(set, _),
                SessionCallOutcome::Done(Reply::Page { records, more, .. }),
                Some(scan),
            ) => {
                match records.last().filter(|_| more) {
                    Some(last) => scan.unsent.push((set, Some(last.key.clone()))),
                    None => scan.sets_left -= 1,
                }
                scan.records.extend(records);
                return true;
            }
            (WatchCall::Page(set, after), _, Some(scan)) => scan.unsent.push((set, after)),
            (WatchCall::Page(..), _, None) => {}
        }
        false
    }

    /// Starts the scan that the watcher asks for, or hands it a complete one.
    fn advance_listing(&mut self, key_sets: u16) {
        let Some(listing) = self.watcher.listing() else { return };
        let scan = self.scan.get_or_insert_with(|| {
            let sets = self.watcher.scope().key_sets(key_sets.into());
            let unsent: Vec<_> = sets.into_iter().map(|it| (it, listing.after.clone())).collect();
            Scan { sets_left: unsent.len(), unsent, records: Vec::new() }
        });
        if scan.sets_left == 0 {
            let mut records = std::mem::take(&mut scan.records);
            records.sort();
            records.into_iter().for_each(|it| self.watcher.on_listed(Some(it)));
            self.watcher.on_listed(None);
            self.scan = None;
        }
    }
}

impl World {
    /// Adds a client that watches `scope`. `start` is `Now` or `State`.
    pub fn add_watcher(
        &mut self,
        scope: WatchScope,
        start: WatchStart,
        consumer: Consumer,
    ) -> ClientId {
        let client = self.add_client(None, None);
        let mut watcher = Watcher::new(scope, start);
        watcher.attach(self.cluster, self.settings.key_sets.into());
        let watch = WatchClient {
            watcher,
            consumer,
            has_started: false,
            saved: None,
            calls: BTreeMap::new(),
            scan: None,
            is_scheduled: false,
        };
        self.watchers.insert(client, watch);
        self.schedule_watcher(client, Span::ZERO);
        client
    }

    /// From now on the applications neither pause nor resume.
    pub(crate) fn hurry_watchers(&mut self) {
        for it in self.watchers.values_mut() {
            (it.consumer.pause_max, it.consumer.resume_ppm) = (Span::ZERO, 0);
        }
    }

    /// Reports the delay of a `Prepare` to the check of the changes' ages.
    pub(crate) fn observe_delay(&mut self, input: &WorkerInput) {
        if let WorkerInput::FromPeer { message, .. } = input
            && let PeerMessage::Prepare { set, epoch, lease_request, .. } = *message
            && let Some(configuration) = self.truth.history.get(&(set, epoch))
            && let Some(sender) = self.servers.get(&configuration.primary.server)
        {
            let (sent, now) = (sender.host.clock.when(lease_request.sent), self.now());
            self.row_invariants.changes_dated.on_prepare(set, sent, now);
        }
    }

    fn schedule_watcher(&mut self, client: ClientId, pause_min: Span) {
        let Some(watch) = self.watchers.get_mut(&client).filter(|it| !it.is_scheduled) else {
            return;
        };
        watch.is_scheduled = true;
        let pause = pause_min + self.rng.span(Span::ZERO, watch.consumer.pause_max);
        self.events.schedule(self.now() + pause, Event::Watch { client });
    }

    /// Hands the outcome of a watcher's operation to it.
    pub(crate) fn watch_call_ended(
        &mut self,
        client: ClientId,
        id: OperationId,
        outcome: SessionCallOutcome,
    ) {
        self.archiver_call_ended(id, &outcome);
        let now = self.clients[&client].host.clock.read(self.now());
        let Some(watch) = self.watchers.get_mut(&client) else { return };
        let Some(call) = watch.calls.remove(&id) else { return };
        let pause_min = if watch.on_outcome(now, call, outcome) { Span::ZERO } else { RETRY };
        if !watch.has_started && watch.watcher.has_started() {
            watch.has_started = true;
            let watcher = watch.watcher.clone();
            let (scope, start) = (watcher.scope(), watcher.position().key_sets());
            let step = WatchStep::Started { scope, start, lists: watcher.listing().is_some() };
            self.record(Fact::Watched { client, step });
        }
        self.schedule_watcher(client, pause_min);
    }

    /// The application takes the pending events, and the host sends the watcher's queries.
    pub(crate) fn run_watcher(&mut self, client: ClientId) {
        let Some(mut watch) = self.watchers.remove(&client) else { return };
        watch.is_scheduled = false;
        watch.advance_listing(self.settings.key_sets);
        while let Some(event) = watch.watcher.next_event() {
            self.deliver(client, &watch.watcher, &event);
            if self.rng.chance(watch.consumer.resume_ppm) {
                self.save_or_resume(client, &mut watch);
            }
        }
        watch.advance_listing(self.settings.key_sets);
        self.watchers.insert(client, watch);
        self.send_pages(client);
        self.send_queries(client);
    }

    fn deliver(&mut self, client: ClientId, watcher: &Watcher, event: &watch::WatcherEvent) {
        let start = watcher.position().key_sets();
        let listed;
        let (count, step) = match event {
            watch::WatcherEvent::Changed { change, .. } => {
                (Count::WatchEvents, WatchStep::Changed(change))
            }
            watch::WatcherEvent::Present(record) => {
                listed = record.clone().into_record();
                (Count::WatchListedKeys, WatchStep::Listed(&listed))
            }
            watch::WatcherEvent::Restarted(_) => {
                let is_ample = self.settings.limits.watch_history_bytes_max
                    >= ServerLimits::default().watch_history_bytes_max;
                if self.is_checked
                    && is_ample
                    && !self.invariants.watches.has_lost_set(client, &self.truth)
                {
                    self.counts.add(Count::WatchRestartsWithAmpleHistory, 1);
                }
                let scope = watcher.scope();
                (Count::WatchRestarts, WatchStep::Started { scope, start, lists: true })
            }
        };
        self.trace.log(self.events.now(), || format!("    c{} {event:?}", client.0));
        self.counts.add(count, u64::from(self.is_checked));
        self.record(Fact::Watched { client, step });
        if let WatchStep::Changed(_) = step {
            let step = WatchStep::Continues(watcher.is_in_transaction());
            self.record(Fact::Watched { client, step });
        }
    }

    fn save_or_resume(&mut self, client: ClientId, watch: &mut WatchClient) {
        let current = watch.watcher.position().clone();
        let position = match (self.rng.below(3), watch.saved.take()) {
            (0, Some(saved)) => {
                self.record(Fact::Watched { client, step: WatchStep::Rewound });
                saved
            }
            (0, None) => {
                watch.saved = Some(current);
                return self.record(Fact::Watched { client, step: WatchStep::Saved });
            }
            (_, saved) => {
                watch.saved = saved;
                current
            }
        };
        self.trace.log(self.events.now(), || format!("    c{} resumes {position:?}", client.0));
        self.counts.add(Count::WatchResumes, 1);
        watch.watcher = Watcher::new(watch.watcher.scope().clone(), WatchStart::Resume(position));
        watch.watcher.attach(self.cluster, self.settings.key_sets.into());
        watch.calls.clear();
        watch.scan = None;
    }

    /// The pages of a listing are ordinary scans, and checked as such.
    fn send_pages(&mut self, client: ClientId) {
        let Some(watch) = self.watchers.get_mut(&client) else { return };
        let Some(scan) = &mut watch.scan else { return };
        let (prefix, timeout) = (watch.watcher.scope().prefix().clone(), watch.consumer.timeout);
        for (set, after) in std::mem::take(&mut scan.unsent) {
            self.expect_call(client, WatchCall::Page(set, after.clone()));
            let (prefix, items_max, bytes_max) = (prefix.clone(), u32::MAX, u32::MAX);
            self.submit(
                client,
                Command::Scan {
                    set,
                    prefix,
                    after,
                    items_max,
                    bytes_max,
                    keys_only: false,
                    may_skip: false,
                },
                timeout,
            );
        }
    }

    fn send_queries(&mut self, client: ClientId) {
        let now = self.clients[&client].host.clock.read(self.now());
        while let Some(watch) = self.watchers.get_mut(&client)
            && let Some(watch::WatchQuery { id, command }) = watch.watcher.next_query(now)
        {
            let deadline = now + watch.consumer.timeout;
            self.expect_call(client, WatchCall::Query(id));
            self.submit_unrecorded(client, command, deadline);
        }
    }

    /// Records the purpose of the next operation, which may complete while it is being submitted.
    fn expect_call(&mut self, client: ClientId, call: WatchCall) {
        let id = OperationId(self.next_operation());
        if let Some(watch) = self.watchers.get_mut(&client) {
            watch.calls.insert(id, call);
        }
    }
}
