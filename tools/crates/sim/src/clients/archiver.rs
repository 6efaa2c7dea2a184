//! A client that finds cuts with the production code of backups and archives (rule 42).
//!
//! It follows all changes, and reads the commit points under holds whenever they come from several
//! key sets. The instant of each round is what a backup would restore, and each cut of the finder
//! is a moment of an archive. `CutsOrdered` checks both.

use std::collections::BTreeMap;

use tandem_protocol::message::SetRevision;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet};
use tandem_session::cut::{CommitPointReader, Cut, HoldPolicy, OrderedCutFinder, TimeBounds};
use tandem_session::session::SessionCallOutcome;
use tandem_session::watch::{WatchQueryId, WatchScope, WatchStart, Watcher, WatcherEvent};

use crate::ClientId;
use crate::invariants::Invariant;
use crate::invariants::cuts_ordered::CutsOrdered;
use crate::oracle::OperationId;
use crate::stats::counts::Count;
use crate::world::{Event, World};

const TIMEOUT: Span = Span::from_millis(60_000);

/// The pause after a failed request.
const RETRY: Span = Span::from_millis(200);

/// Cuts are taken this long after their time, when most of their bounds have arrived.
const CUT_DELAY: Span = Span::from_millis(300);

#[derive(Clone, Debug)]
pub struct ArchiverClient {
    client: ClientId,
    watcher: Watcher,
    reader: CommitPointReader,
    /// The finder and its latest cut, once the watch has started.
    cuts: Option<(OrderedCutFinder, Cut)>,
    calls: BTreeMap<OperationId, ArchiverCall>,
    last_changed: Option<KeySet>,
    wants_round: bool,
    /// The true time of the next run.
    wakes_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
enum ArchiverCall {
    Watch(WatchQueryId),
    Hold(KeySet),
}

impl World {
    pub fn add_archiver(&mut self) -> ClientId {
        let client = self.add_client(None, None);
        self.archiver = Some(ArchiverClient {
            client,
            watcher: self.watcher_of_rows(),
            reader: CommitPointReader::new(self.settings.key_sets, HoldPolicy::ARCHIVE),
            cuts: None,
            calls: BTreeMap::new(),
            last_changed: None,
            wants_round: false,
            wakes_at: None,
        });
        self.wake_archiver(self.now());
        client
    }

    fn watcher_of_rows(&self) -> Watcher {
        let mut watcher = Watcher::new(WatchScope::Prefix(Key::new()), WatchStart::Now);
        watcher.use_precise_times();
        watcher.include_system_rows();
        watcher.attach(self.cluster, self.settings.key_sets.into());
        watcher
    }

    fn wake_archiver(&mut self, at: Time) {
        let at = at.max(self.now());
        let Some(archiver) = &mut self.archiver else { return };
        if archiver.wakes_at.is_none_or(|pending| at < pending) {
            archiver.wakes_at = Some(at);
            self.events.schedule(at, Event::Archive);
        }
    }

    pub(crate) fn archiver_call_ended(&mut self, id: OperationId, outcome: &SessionCallOutcome) {
        let at = self.now();
        let Some(archiver) = &mut self.archiver else { return };
        let Some(call) = archiver.calls.remove(&id) else { return };
        let now = self.clients[&archiver.client].host.clock.read(at);
        let reply = if let SessionCallOutcome::Done(reply) = outcome { Some(reply) } else { None };
        match (call, reply) {
            (ArchiverCall::Watch(query), Some(reply)) => {
                let handled = archiver.watcher.on_reply(now, query, reply.clone());
                handled.expect("servers answer a watch with a page");
            }
            (ArchiverCall::Watch(query), None) => archiver.watcher.on_failure(query),
            (ArchiverCall::Hold(set), _) => {
                let revision = reply.and_then(|it| it.position()).map(|it| it.revision());
                let reading = archiver.reader.on_reply(now, set, revision);
                if let Some((reading, (finder, _))) = reading.zip(archiver.cuts.as_mut()) {
                    finder.on_reading(reading);
                }
            }
        }
        self.wake_archiver(if reply.is_some() { at } else { at + RETRY });
    }

    pub(crate) fn run_archiver(&mut self) {
        let at = self.now();
        let is_due = |it: &mut ArchiverClient| it.wakes_at.is_some_and(|due| due <= at);
        let Some(mut archiver) = self.archiver.take_if(is_due) else { return };
        archiver.wakes_at = None;
        let (client, clock) = (archiver.client, self.clients[&archiver.client].host.clock);
        let now = clock.read(at);
        self.take_changes(&mut archiver, now);
        if let Some(outcome) = archiver.reader.poll(now) {
            if let Some(instant) = &outcome.instant {
                self.check_order(Count::BackupCuts, instant);
            }
            if let Some((finder, cut)) = &mut archiver.cuts {
                for found in finder.take_cuts(now - CUT_DELAY) {
                    found.advanced.iter().for_each(|it| cut[it.set] = it.revision);
                    self.check_order(Count::ArchiveCuts, cut);
                }
            }
        }
        if archiver.wants_round && archiver.reader.try_start(now) {
            archiver.wants_round = false;
        }
        let mut queries = Vec::new();
        while let Some(query) = archiver.watcher.next_query(now) {
            queries.push((ArchiverCall::Watch(query.id), query.command));
        }
        while let Some((set, command)) = archiver.reader.next_query() {
            queries.push((ArchiverCall::Hold(set), command));
        }
        let next_round = archiver.reader.next_start().filter(|_| archiver.wants_round);
        let deadline = archiver.reader.deadline().or(next_round);
        self.archiver = Some(archiver);
        deadline.into_iter().for_each(|deadline| self.wake_archiver(clock.when(deadline)));
        for (call, command) in queries {
            // The operation may complete while it is being submitted.
            let id = OperationId(self.next_operation());
            self.archiver.iter_mut().for_each(|it| _ = it.calls.insert(id, call));
            self.submit_unrecorded(client, command, now + TIMEOUT);
        }
    }

    fn take_changes(&mut self, archiver: &mut ArchiverClient, now: Time) {
        if archiver.cuts.is_none() && archiver.watcher.has_started() {
            let positions = archiver.watcher.position().key_sets().values();
            let start: Cut = positions.map(|it| it.revision()).collect();
            archiver.cuts = Some((OrderedCutFinder::new(&start, now.into()), start));
        }
        while let Some(event) = archiver.watcher.next_event() {
            let (WatcherEvent::Changed { set, change, served_within, .. }, Some((finder, _))) =
                (event, &mut archiver.cuts)
            else {
                (archiver.watcher, archiver.cuts) = (self.watcher_of_rows(), None);
                return archiver.calls.retain(|_, call| matches!(call, ArchiverCall::Hold(_)));
            };
            let entry = SetRevision { set, revision: change.revision };
            let bounds = TimeBounds::of_change(served_within, change.age_ms);
            let is_valid = self.are_bounds_true(archiver.client, entry, bounds);
            finder.on_change(entry, if is_valid { bounds } else { TimeBounds::UNKNOWN });
            archiver.wants_round |= archiver.last_changed.replace(set).is_some_and(|it| it != set);
        }
    }

    /// Rule 42 assumes accurate ages, whereas this world's clocks may drift by 11%. `ChangesDated`
    /// checks the ages.
    fn are_bounds_true(&self, client: ClientId, entry: SetRevision, bounds: TimeBounds) -> bool {
        let clock = self.clients[&client].host.clock;
        self.row_invariants.cuts_ordered.entries.get(&entry).is_some_and(|times| {
            bounds.earliest <= clock.read(times.committed).into()
                && bounds.latest >= clock.read(times.logged).into()
        })
    }

    fn check_order(&mut self, count: Count, cut: &Cut) {
        self.counts.add(count, 1);
        if let Err(message) = self.row_invariants.cuts_ordered.check_cut(cut) {
            self.violate(CutsOrdered::NAME, message);
        }
    }
}
