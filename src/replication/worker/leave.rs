//! A server that stops: it asks the metaserver to remove it from every key set, and exits once
//! nothing depends on it (rule 9). If no server takes over, as when a whole host shuts down, a
//! server whose memory is on a disk ends with the roles that it has. This file also has a server
//! leave single key sets.

use tandem_protocol::message::ToMeta;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Epoch, KeySet};

use super::Worker;
use crate::effect::{Note, WorkerEffect};
use crate::replica::Replica;

/// If no server has taken anything over for this long, none will. Hosts and containers that shut
/// down give a process ten seconds.
const TAKEN_MAX: Span = Span::from_millis(5_000);

/// Requests that are under way then have this long to finish.
const FINISH_MAX: Span = Span::from_millis(1_000);

/// A stop under way.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Leave {
    since: Time,
    /// The smallest number of key sets that it was a member of since the stop began. `held_since`
    /// is when this number last fell, or when a copy to a learner was last under way.
    held: usize,
    held_since: Time,
    asked: Option<Time>,
    reported: bool,
    done: bool,
    /// The metaserver has confirmed that no configuration names this server, or will.
    released: bool,
}

impl Worker {
    pub(super) fn on_stop(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if self.leave.is_none() {
            self.leave = Some(Leave {
                since: now,
                held: usize::MAX,
                held_since: now,
                asked: None,
                reported: false,
                done: false,
                released: false,
            });
        }
        self.tend_leave(now, effects);
    }

    /// Repeats the request to leave while this server has a role, and lets the process exit when it
    /// has none.
    pub(super) fn tend_leave(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        let Some(mut leave) = self.leave.take() else { return };
        // A learner may be a member already and not know it yet: only the metaserver can tell.
        let held: Vec<KeySet> = self
            .replicas
            .iter()
            .filter(|it| it.is_member() || (it.is_learner() && !leave.released))
            .map(|it| it.set())
            .collect();
        if held.is_empty() {
            if !leave.done {
                leave.done = true;
                if self.me.is_some() && self.meta_up {
                    effects.push(WorkerEffect::SendMeta { message: ToMeta::Left });
                }
                effects.push(WorkerEffect::MayExit);
            }
            self.leave = Some(leave);
            return;
        }
        let retry = self.timing.retry;
        if self.meta_up && leave.asked.is_none_or(|asked| now.since(asked) >= retry) {
            leave.asked = Some(now);
            effects.push(WorkerEffect::SendMeta { message: ToMeta::Leaving });
        }
        // A learner that this server copies to is going to take over. Copies to this server do not
        // count: servers that stop as well may start them and break them off.
        let members = self.replicas.iter().filter(|it| it.is_member()).count();
        if members < leave.held || self.replicas.iter().any(Replica::feeds_learner) {
            (leave.held, leave.held_since) = (members.min(leave.held), now);
        }
        if !leave.reported && now.since(leave.since) >= self.timing.stop {
            leave.reported = true;
            effects.push(WorkerEffect::HeldUp { sets: held });
        }
        let waited = now.since(leave.held_since);
        self.leave = Some(leave);
        if self.aging.is_some() && waited >= TAKEN_MAX {
            self.end_as_it_is(now, waited >= TAKEN_MAX + FINISH_MAX, effects);
        }
    }

    /// Ends with the roles that this server has. Its disk has all its data, and its next process
    /// comes back with them. With `at_once` it does not wait for requests that are under way.
    fn end_as_it_is(&mut self, now: Time, at_once: bool, effects: &mut Vec<WorkerEffect>) {
        if self.halt.is_none() {
            let sets = self.leave.as_ref().map_or(0, |it| it.held);
            effects.push(WorkerEffect::Note { note: Note::Kept { sets } });
            self.on_quiesce(now, effects);
        }
        if at_once || self.replicas.iter().all(Replica::owes_nothing) {
            self.on_halt(effects);
        }
    }

    /// These sets are placed on other servers. This server asks for its removal where it is
    /// secondary, and drops its records where it is no member.
    pub(super) fn on_unplaced(
        &mut self,
        now: Time,
        sets: &[(KeySet, Epoch)],
        effects: &mut Vec<WorkerEffect>,
    ) {
        let mut departs = Vec::new();
        for &(set, epoch) in sets {
            let asks = self.with(set, now, effects, |it, ctx| it.on_unplaced(ctx, epoch));
            departs.extend(asks.unwrap_or(false).then_some((set, epoch)));
        }
        if !departs.is_empty() {
            let message = ToMeta::RequestRemoval { sets: departs };
            effects.push(WorkerEffect::SendMeta { message });
        }
    }

    /// The metaserver confirms that no configuration names this server.
    pub(super) fn on_released(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        if let Some(leave) = &mut self.leave {
            leave.released = true;
        }
        self.tend_leave(now, effects);
    }
}
