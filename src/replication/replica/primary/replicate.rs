//! Sends new entries to the followers and to the primary's own log, in parallel (rule 1).

use std::rc::Rc;

use tandem_protocol::message::{Outcome, OutcomeRelease, PeerMessage};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{LinkId, Op, ReplicationLogEntry, RequestHandle};

use super::progress::{FollowerProgress, Followers};
use crate::effect::StoreEffect;
use crate::replica::ReplicaContext;
use crate::replica::explore::{ModelAssumptions, NO_TIME};
use crate::replica::state::ReplicaState;
use crate::replica::state::log::{ReplicaLog, entry_bytes};

/// The progress of the primary's own log in the store.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct LocalLogProgress {
    /// The last op that was sent to the store in this epoch.
    submitted: Op,
    /// When the store last confirmed an entry, or had none outstanding.
    last_progress: Time,
}

impl LocalLogProgress {
    pub fn new(now: Time) -> LocalLogProgress {
        LocalLogProgress { submitted: Op(0), last_progress: now }
    }

    /// Makes the next flush submit all entries after `op` again.
    pub fn rewind(&mut self, op: Op) {
        self.submitted = op;
    }

    pub fn on_progress(&mut self, now: Time) {
        self.last_progress = now;
    }

    /// Whether the store has entries that it has not confirmed.
    pub fn is_writing(&self, log: &ReplicaLog) -> bool {
        log.appended() < self.submitted
    }

    /// The time since the store last confirmed an entry, or began to write.
    pub fn silence(&self, now: Time) -> Span {
        now.since(self.last_progress)
    }

    pub fn submit_new_entries(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let log = &state.log;
        if self.submitted >= log.prepared() {
            return;
        }
        if log.appended() >= self.submitted {
            self.last_progress = ctx.now;
        }
        let entries = log.window_after(self.submitted).cloned().collect();
        self.submitted = log.prepared();
        ctx.effect(StoreEffect::Append { set: state.set, entries });
    }

    /// State-space reduction: see `explore`.
    pub fn canonicalize(&mut self, timing: &Timing, explored: ModelAssumptions) {
        if timing.complain >= explored.never {
            self.last_progress = NO_TIME;
        }
    }
}

/// Drops the outcomes that a session has received, on all replicas (rule 49). This needs no
/// entry, because a replica that misses it only keeps the outcomes for longer.
pub fn release_outcomes(
    followers: &mut Followers,
    state: &mut ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    handle: RequestHandle,
    release: OutcomeRelease,
) {
    if state.outcomes.release(release.session, &release.numbers) {
        // A follower has an outcome only once it has committed the entry.
        broadcast_commit_point(followers, state, ctx);
        for link in followers.values().filter(|it| it.is_streaming()).flat_map(|it| it.link) {
            ctx.send(link, state.set, PeerMessage::ReleaseOutcomes(release.clone()));
        }
    }
    state.reply_executed(ctx, handle, Outcome::Released);
}

/// Sends the commit point to the followers that did not get it together with an entry.
pub fn broadcast_commit_point(
    followers: &mut Followers,
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
) {
    let commit = state.log.committed();
    for follower in followers.values_mut() {
        if let Some(link) = follower.link
            && follower.commit_sent < commit
            && follower.is_streaming()
        {
            follower.commit_sent = commit;
            send_prepare(state, ctx, link, Vec::new(), commit);
        }
    }
}

/// Sends a follower all entries that it has not been sent yet.
pub fn send_new_entries(
    follower: &mut FollowerProgress,
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
) {
    let Some(link) = follower.link.filter(|_| follower.is_streaming()) else { return };
    let commit = state.log.committed();
    let prepared = state.log.prepared();
    if follower.accepted >= follower.sent {
        follower.last_progress = ctx.now;
    }
    while follower.sent < prepared {
        let (entries, bytes) =
            batch(state.log.window_after(follower.sent), ctx.limits.prepare_bytes_max);
        follower.on_sent(entries.last().map_or(prepared, |entry| entry.op), bytes);
        follower.commit_sent = commit;
        send_prepare(state, ctx, link, entries, commit);
    }
}

pub fn send_prepare(
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    link: LinkId,
    entries: Vec<Rc<ReplicationLogEntry>>,
    commit: Op,
) {
    let set = state.set;
    let epoch = state.epoch();
    let lease_request = ctx.lease_request();
    ctx.send(link, set, PeerMessage::Prepare { set, epoch, entries, commit, lease_request });
}

/// The first entries of `window` that fit into `bytes_max`, but at least one, and their size.
fn batch<'a>(
    window: impl Iterator<Item = &'a Rc<ReplicationLogEntry>>,
    bytes_max: usize,
) -> (Vec<Rc<ReplicationLogEntry>>, usize) {
    let mut entries = Vec::new();
    let mut total = 0;
    for entry in window {
        let bytes = entry_bytes(entry);
        if total + bytes > bytes_max && !entries.is_empty() {
            break;
        }
        total += bytes;
        entries.push(entry.clone());
    }
    (entries, total)
}
