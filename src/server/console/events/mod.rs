//! The console's event log, which the active metaserver keeps in memory.
//!
//! Events with the same wording within a few seconds become one entry that lists or counts their
//! servers or key sets. Each category has its own capacity, so that planned work never evicts a
//! failure.

#[cfg(test)]
mod tests;
mod wording;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tandem_metaserver::effect::MetaEvent;
use tandem_protocol::records::{MetaRecord, PlannedCause, RecoveryStep};
use tandem_protocol::types::{RecoveryId, ServerId};
use tandem_protocol::view::SetState;

use self::wording::{EventCategory, EventMessage, EventSubject};
use super::counted;
use crate::mutex::lock;

const ENTRIES_PER_CATEGORY_MAX: usize = 100;

/// An event joins an entry whose latest event is at most this old.
const MERGE_SECONDS: i64 = 5;

/// More subjects are counted instead of listed.
const LISTED_MAX: usize = 4;

/// The number of recoveries whose cause and start are remembered.
const RECOVERIES_MAX: usize = 4_096;

/// Clones share the log. Times are Unix times in seconds.
#[derive(Clone, Default)]
pub struct EventLog(Arc<Mutex<EventLogState>>);

#[derive(Default)]
struct EventLogState {
    /// In the order of their latest events.
    entries: VecDeque<EventEntry>,
    entry_last: u64,
    open_recoveries: BTreeMap<RecoveryId, OpenRecovery>,
    failure_times: BTreeMap<RecoveryId, i64>,
}

#[derive(Clone, Copy)]
struct OpenRecovery {
    server: ServerId,
    /// `None` for a failure.
    cause: Option<PlannedCause>,
}

struct EventEntry {
    id: u64,
    /// The time of the latest event.
    time: i64,
    message: EventMessage,
    /// The number of events for each subject.
    subjects: BTreeMap<EventSubject, u32>,
}

impl EventLog {
    /// The log of a metaserver that has just become active with the state `records`.
    pub fn new(records: &[MetaRecord], now: i64) -> EventLog {
        let causes = records.iter().find_map(|record| match record {
            MetaRecord::Causes(causes) => Some(causes),
            _ => None,
        });
        let mut state = EventLogState::default();
        for record in records {
            if let MetaRecord::Recovery(it) = record
                && it.step != RecoveryStep::Done
            {
                let cause = causes.and_then(|all| all.cause_of(it.id));
                state.open(it.id, OpenRecovery { server: it.failed.server, cause });
            }
        }
        state.add(wording::activated(!records.is_empty()), EventSubject::Cluster, now);
        for record in records {
            if let MetaRecord::Set(row) = record
                && row.state == SetState::Lost
            {
                state.add(wording::found_lost(), EventSubject::Set(row.set), now);
            }
        }
        EventLog(Arc::new(Mutex::new(state)))
    }

    pub fn record(&self, event: &MetaEvent, now: i64) {
        let mut state = lock(&self.0);
        let described = match *event {
            MetaEvent::RecoveryStarted { recovery, failed } => {
                state.open(recovery, OpenRecovery { server: failed.server, cause: None });
                state.note_failure(recovery, now);
                wording::describe(event)
            }
            MetaEvent::Failed { recovery, .. } => {
                state.open_recoveries.entry(recovery).and_modify(|it| it.cause = None);
                state.note_failure(recovery, now);
                wording::describe(event)
            }
            MetaEvent::PlannedStarted { recovery, server, cause } => {
                state.open(recovery, OpenRecovery { server, cause: Some(cause) });
                wording::describe(event)
            }
            MetaEvent::RecoveryDone { recovery } => {
                let open = state.open_recoveries.remove(&recovery);
                open.map(|it| (wording::completed(it.cause), EventSubject::Server(it.server)))
            }
            // A graceful stop can also end in a promotion.
            MetaEvent::Promoted { .. } if !state.is_recovering() => None,
            _ => wording::describe(event),
        };
        if let Some((message, subject)) = described {
            state.add(message, subject, now);
        }
    }

    /// When a recovery began, unless an earlier metaserver process began it.
    pub fn failure_time(&self, recovery: RecoveryId) -> Option<i64> {
        lock(&self.0).failure_times.get(&recovery).copied()
    }

    /// The entries, newest first.
    pub fn json(&self) -> Vec<Value> {
        lock(&self.0).entries.iter().rev().map(EventEntry::json).collect()
    }
}

impl EventLogState {
    fn open(&mut self, id: RecoveryId, recovery: OpenRecovery) {
        self.open_recoveries.insert(id, recovery);
        if self.open_recoveries.len() > RECOVERIES_MAX {
            self.open_recoveries.pop_first();
        }
    }

    fn note_failure(&mut self, id: RecoveryId, now: i64) {
        self.failure_times.entry(id).or_insert(now);
        if self.failure_times.len() > RECOVERIES_MAX {
            self.failure_times.pop_first();
        }
    }

    fn is_recovering(&self) -> bool {
        self.open_recoveries.values().any(|it| it.cause.is_none())
    }

    fn add(&mut self, message: EventMessage, subject: EventSubject, now: i64) {
        let category = message.category;
        let is_similar =
            |it: &EventEntry| (now - it.time).abs() <= MERGE_SECONDS && it.message == message;
        let similar = self.entries.iter().rposition(is_similar);
        let mut entry = similar.and_then(|index| self.entries.remove(index)).unwrap_or_else(|| {
            self.entry_last += 1;
            EventEntry { id: self.entry_last, time: now, message, subjects: BTreeMap::new() }
        });
        entry.time = now;
        let count = entry.subjects.entry(subject).or_default();
        *count = count.saturating_add(1);
        self.entries.push_back(entry);

        let is_alike = |it: &EventEntry| it.message.category == category;
        if self.entries.iter().filter(|it| is_alike(it)).count() > ENTRIES_PER_CATEGORY_MAX
            && let Some(oldest) = self.entries.iter().position(is_alike)
        {
            self.entries.remove(oldest);
        }
    }
}

impl EventEntry {
    fn json(&self) -> Value {
        // Planned work runs in batches, whose number means nothing to an operator.
        let is_counted = self.message.category != EventCategory::Planned;
        json!({
            "id": self.id,
            "time": self.time,
            "category": self.message.category.name(),
            "is_resolution": self.message.category == EventCategory::Resolution,
            "text": self.text(),
            "detail": self.message.detail,
            "repeats": self.subjects.values().max().filter(|it| is_counted && **it > 1),
        })
    }

    fn text(&self) -> String {
        let named: Vec<(&str, u16)> = self.subjects.keys().filter_map(|it| it.name()).collect();
        let subjects = match named.as_slice() {
            [] => String::new(),
            [(noun, only)] => format!("{noun} {only}"),
            [(noun, _), ..] if named.len() > LISTED_MAX => counted(named.len(), noun),
            [others @ .., (noun, last)] => {
                let others: Vec<String> = others.iter().map(|it| it.1.to_string()).collect();
                format!("{noun}s {} and {last}", others.join(", "))
            }
        };
        let mut text = self.message.template.replacen("{}", &subjects, 1);
        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        text
    }
}
