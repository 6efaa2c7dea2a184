//! Fetches one page of a range from another member, while both keep committing (rule 76).
//!
//! ```text
//!   ops:  ...... since ............ read_at ............ this replica's commit point
//!                request is sent    the source reads     the page is used
//!                |------------ changed keys are tracked -------------|
//! ```
//!
//! A key that has not changed since the request has the same row in the page as it should have
//! here. A key that has changed has its current row here, because entries contain whole rows.

use std::collections::BTreeSet;

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{
    PeerMessage, RangeContent, RangeDetail, RangeReply, RangeRequest, RepairMessage, RowDigest,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Row;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, LinkId, Member, Op, Revision};

use super::source::{fetch_deadline, read_page};
use crate::effect::{ReadToken, StoreEffect, WorkerEvent};
use crate::replica::ReplicaContext;
use crate::replica::state::{ChangedKeyTracker, ReplicaState};

/// A fetch in progress. `ReplicaState::changed_keys` belongs to it.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RangeFetch {
    /// Identifies the request, and the read of the local page.
    token: ReadToken,
    source: Member,
    link: LinkId,
    keys: KeyRange,
    /// The commit point at the start.
    since: Op,
    deadline: Time,
    /// The local rows of a comparison, once they have been read.
    local: Option<LocalPage>,
    reply: Option<RangeReply>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct LocalPage {
    digests: Vec<(Key, RowDigest)>,
    bytes: u64,
}

pub enum FetchOutcome {
    Pending(Box<RangeFetch>),
    /// The source did not reply in time, or too many keys have changed.
    Aborted,
    /// The replicas agree up to this key.
    Compared {
        through: Option<Key>,
        bytes: u64,
    },
    SourceDamaged(KeyRange),
    /// The source's rows have replaced these keys.
    Replaced {
        keys: KeyRange,
        rows: usize,
    },
}

impl RangeFetch {
    /// Requests the rows of `keys`, to replace the local ones.
    pub fn rows(
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        source: Member,
        link: LinkId,
        keys: KeyRange,
    ) -> RangeFetch {
        let fetch = RangeFetch::new(state, ctx, source, link, keys);
        fetch.request(state, ctx, RangeDetail::Rows);
        fetch
    }

    /// Reads the local page after the key `after`, to compare it with the source's.
    pub fn comparison(
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        source: Member,
        link: LinkId,
        after: Option<Key>,
    ) -> RangeFetch {
        let keys = KeyRange { after: after.clone(), through: None };
        let fetch = RangeFetch::new(state, ctx, source, link, keys);
        read_page(ctx, state.set, fetch.token, after);
        fetch
    }

    fn new(
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        source: Member,
        link: LinkId,
        keys: KeyRange,
    ) -> RangeFetch {
        state.changed_keys = Some(Box::new(ChangedKeyTracker::new(keys.clone())));
        let token = ctx.counters.next_read();
        let since = state.log.committed();
        let deadline = fetch_deadline(ctx);
        RangeFetch { token, source, link, keys, since, deadline, local: None, reply: None }
    }

    fn request(&self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>, detail: RangeDetail) {
        let not_before = if planted(Mutant::RepairFromOlderState) { Op(0) } else { self.since };
        let id = self.token.0;
        let epoch = state.epoch();
        let keys = self.keys.clone();
        let request = RepairMessage::Request(RangeRequest { id, epoch, keys, not_before, detail });
        ctx.send(self.link, state.set, PeerMessage::repair(state.set, request));
    }

    pub fn source(&self) -> Member {
        self.source
    }

    pub fn uses_link(&self, link: LinkId) -> bool {
        self.link == link
    }

    pub fn is_reading(&self, token: ReadToken) -> bool {
        self.token == token
    }

    /// The store has read the local page of a comparison.
    pub fn on_local_page(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
    ) {
        self.keys.through = through;
        if let Some(changed) = &mut state.changed_keys {
            changed.range = self.keys.clone();
        }
        let digests = rows.iter().map(|row| (row.key.clone(), RowDigest::of(row))).collect();
        let bytes = rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum();
        self.local = Some(LocalPage { digests, bytes });
        self.request(state, ctx, RangeDetail::Digests);
    }

    pub fn on_reply(&mut self, link: LinkId, reply: RangeReply) {
        if link == self.link && reply.id == self.token.0 {
            self.reply = Some(reply);
        }
    }

    /// Uses the page, once this replica has committed every op that the page reflects.
    pub fn try_finish(
        mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) -> FetchOutcome {
        if state.changed_keys.is_none() || ctx.now >= self.deadline {
            return FetchOutcome::Aborted;
        }
        let Some(reply) = self.reply.take_if(|it| it.read_at <= state.log.committed()) else {
            return FetchOutcome::Pending(Box::new(self));
        };
        let changed = state.changed_keys.take().map(|it| it.keys).unwrap_or_default();
        let covered = KeyRange { after: None, through: reply.through };
        let Some(keys) = self.keys.intersection(&covered) else { return FetchOutcome::Aborted };
        match (reply.content, self.local.take()) {
            (RangeContent::Damaged, _) => FetchOutcome::SourceDamaged(keys),
            (RangeContent::Rows(mut rows), None) => {
                if !planted(Mutant::RepairUndoesWrites) {
                    rows.retain(|row| !changed.contains(&row.key));
                }
                let count = rows.len();
                replace(state, ctx, keys.clone(), state.revision_at(self.since), rows);
                FetchOutcome::Replaced { keys, rows: count }
            }
            (RangeContent::Digests(remote), Some(local)) => {
                let Some(rows) = local.count_differences(&keys, remote, &changed) else {
                    return FetchOutcome::Compared { through: keys.through, bytes: local.bytes };
                };
                ctx.counters.integrity.diverged_ranges += 1;
                ctx.note(WorkerEvent::ReplicaDiverged { set: state.set, rows });
                let fetch = RangeFetch::rows(state, ctx, self.source, self.link, keys);
                FetchOutcome::Pending(Box::new(fetch))
            }
            (RangeContent::Rows(_), Some(_)) | (RangeContent::Digests(_), None) => {
                FetchOutcome::Aborted
            }
        }
    }
}

impl LocalPage {
    /// The number of unchanged keys of `keys` whose rows differ, or `None` if there are none.
    fn count_differences(
        &self,
        keys: &KeyRange,
        remote: Vec<RowDigest>,
        changed: &BTreeSet<Key>,
    ) -> Option<usize> {
        let changed: BTreeSet<u64> = changed.iter().map(|key| RowDigest::hash_key(key)).collect();
        let local = self.digests.iter().filter(|(key, _)| keys.contains(key));
        let local: BTreeSet<RowDigest> = local.map(|&(_, digest)| digest).collect();
        let remote = BTreeSet::from_iter(remote);
        let differing = local.symmetric_difference(&remote).map(|digest| digest.key);
        let differing: BTreeSet<u64> = differing.filter(|key| !changed.contains(key)).collect();
        (!differing.is_empty() && !planted(Mutant::DivergenceIgnored)).then_some(differing.len())
    }
}

/// Replaces the rows of `keys` that are not newer than `as_of`.
pub fn replace(
    state: &mut ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    keys: KeyRange,
    as_of: Revision,
    rows: Vec<Row>,
) {
    state.damage.remove(&keys, as_of);
    ctx.effect(StoreEffect::Repair { set: state.set, keys, as_of, rows });
}
