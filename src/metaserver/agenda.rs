//! The agenda: the key sets that a pass looks at, so that its cost follows what changes.
//!
//! A key set is put on the agenda when its row changes, when a report on it differs from the last
//! one, or when a server's message names it. It is taken off once it is at rest. A **sweep** puts
//! all key sets on it: after a change that concerns a whole server, and every `SWEEP_EVERY`,
//! because some steps are due to time alone.

use std::collections::BTreeSet;

use tandem_protocol::message::ToMeta;
use tandem_protocol::records::SetRow;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use super::MetaServer;
use crate::effect::MetaInput;

/// The longest time between two sweeps.
const SWEEP_EVERY: Span = Span::from_millis(1_000);

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Agenda {
    sets: BTreeSet<KeySet>,
    /// The first pass from this time on is a sweep.
    pub(super) sweep_at: Time,
    /// Servers that are new or back. They may not know which key sets belong elsewhere.
    pub(super) newcomers: BTreeSet<ServerId>,
}

impl Agenda {
    pub(super) fn add(&mut self, set: KeySet) {
        self.sets.insert(set);
    }

    /// Makes the next pass a sweep.
    pub(super) fn add_all(&mut self) {
        self.sweep_at = Time(0);
    }

    pub(super) fn sets(&self) -> Vec<KeySet> {
        self.sets.iter().copied().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }
}

/// Whether an input concerns single key sets. Its handler puts those on the agenda.
pub(super) fn names_its_sets(input: &MetaInput) -> bool {
    let MetaInput::FromServer { message, .. } = input else { return false };
    matches!(
        message,
        ToMeta::Heartbeat { .. }
            | ToMeta::Change { .. }
            | ToMeta::ProbeAnswer { .. }
            | ToMeta::RemovalConfirmed { .. }
            | ToMeta::Complaint { .. }
            | ToMeta::Resigned { .. }
            | ToMeta::Sealed { .. }
            | ToMeta::RequestRemoval { .. }
    )
}

impl MetaServer {
    /// Puts on the agenda what this handler has changed in the ledger so far.
    pub(super) fn note_changes(&mut self) {
        self.agenda.sets.extend(self.ledger.dirty_sets());
        if self.ledger.has_dirty_servers() {
            self.agenda.add_all();
        }
    }

    /// Completes the agenda of a pass.
    pub(super) fn open_agenda(&mut self, now: Time) {
        self.note_changes();
        if now >= self.agenda.sweep_at {
            self.agenda.sets = self.ledger.sets().map(|row| row.set).collect();
            // Some steps wait for the end of the start.
            let settled = Some(self.settled_at()).filter(|&at| now < at);
            self.agenda.sweep_at = settled.into_iter().fold(now + SWEEP_EVERY, Time::min);
        }
    }

    /// Makes the pass that is under way a sweep.
    pub(super) fn sweep(&mut self, now: Time) {
        self.agenda.add_all();
        self.open_agenda(now);
    }

    /// Takes the key sets that are at rest off the agenda.
    pub(super) fn close_agenda(&mut self, now: Time) {
        let sets = self.agenda.sets.iter().copied();
        self.agenda.sets = sets.filter(|&set| !self.is_at_rest(now, set)).collect();
    }

    /// The rows of the key sets on the agenda.
    pub(super) fn rows_due(&self) -> impl Iterator<Item = &SetRow> {
        self.agenda.sets.iter().filter_map(|&set| self.ledger.set(set))
    }

    /// The key sets in which something is under way, in order.
    pub(super) fn unsettled(&self, now: Time) -> impl Iterator<Item = KeySet> {
        self.rows_due().map(|row| row.set).filter(move |&set| !self.is_settled(now, set))
    }

    /// Whether `set` is where it belongs, and no question about it is open.
    fn is_at_rest(&self, now: Time, set: KeySet) -> bool {
        if !self.is_settled(now, set) {
            return false;
        }
        let round = &self.watches[usize::from(set.0)].round;
        let mut members = self.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        members.all(|it| self.available(it.server) == Some(it))
            && round.troubled_since.is_none()
            && round.removals.is_empty()
            && round.departing.is_empty()
            && round.complaints.keys().all(|&it| self.complaints(now, set, it).is_none())
            && round.handover.is_none()
    }
}
