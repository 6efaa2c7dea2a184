//! The entry points of a replica that concern damage and comparisons.

use tandem_protocol::damage::{DamagedRanges, KeyRange};
use tandem_protocol::message::{FEATURE_REPAIR, RepairMessage};
use tandem_protocol::row::Row;
use tandem_protocol::types::{ChangedKeys, Key, LinkId};

use super::fetch::{RangeFetch, replace};
use super::{Comparison, RepairPeer};
use crate::effect::{DamagedRead, ReadToken, StoreRead, WorkerEvent};
use crate::links::PeerMessageSource;
use crate::replica::follower::{DeltaChunk, RangeChunk, reject_resync};
use crate::replica::{Replica, ReplicaContext, ReplicaRole};

impl Replica {
    /// The ranges whose rows this replica has lost.
    #[must_use]
    pub fn damage(&self) -> &DamagedRanges {
        &self.state.damage
    }

    /// Whether this replica has damage that another member may be able to repair.
    #[must_use]
    pub fn is_repairing(&self) -> bool {
        let has_new_members = self.integrity.epoch != self.state.epoch();
        !self.state.damage.is_empty() && (has_new_members || !self.integrity.has_given_up())
    }

    /// The state of the latest `WorkerInput::Compare`.
    #[must_use]
    pub fn comparison(&self) -> &Comparison {
        self.integrity.comparison()
    }

    /// The store has found damage.
    pub(crate) fn on_damaged(&mut self, ctx: &mut ReplicaContext<'_>, ranges: &DamagedRanges) {
        ranges.iter().for_each(|range| self.state.damage.insert(range.clone()));
        (self.integrity.retry_at, self.integrity.is_reported) = (None, false);
        self.advance_integrity(ctx);
    }

    /// A read has met a damaged range.
    pub(crate) fn on_read_damaged(&mut self, ctx: &mut ReplicaContext<'_>, read: DamagedRead) {
        let integrity = &mut self.integrity;
        let state = &mut self.state;
        let token = read.read.token();
        let through = read.page.as_ref().and_then(|page| page.through.clone());
        if integrity.source.is_reading(token) {
            return integrity.source.on_page(state, ctx, token, None, through);
        }
        if integrity.fetch.as_ref().is_some_and(|fetch| fetch.is_reading(token)) {
            integrity.abort_fetch(state);
            integrity.comparison = Comparison::Done { through, bytes: 0 };
        } else if let ReplicaRole::Primary(primary) = &mut self.role {
            let is_full = integrity.waiting.len() >= ctx.limits.queue_requests_max;
            if matches!(read.read, StoreRead::Count { .. }) {
                let is_lost = integrity.has_given_up();
                primary.refuse_count(ctx, token, is_lost);
            } else if !(is_full && primary.refuse_point_read(ctx, token)) {
                integrity.waiting.push(read);
            }
        } else {
            self.fail_read(ctx, read);
        }
        self.advance_integrity(ctx);
    }

    /// Ends a read of damaged keys, unless its reader can only wait.
    fn fail_read(&mut self, ctx: &mut ReplicaContext<'_>, read: DamagedRead) {
        let state = &mut self.state;
        let token = read.read.token();
        let must_wait = match &mut self.role {
            _ if state.resident.is_read(token) => Some(read),
            ReplicaRole::Primary(primary) => primary.on_read_failed(state, ctx, read),
            ReplicaRole::Secondary(secondary) => {
                secondary.reads.on_read_failed(state, ctx, token);
                None
            }
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => None,
        };
        self.integrity.waiting.extend(must_wait);
    }

    pub(in crate::replica) fn is_integrity_read(&self, token: ReadToken) -> bool {
        self.integrity.source.is_reading(token)
            || self.integrity.fetch.as_ref().is_some_and(|fetch| fetch.is_reading(token))
    }

    /// The store has read a page for another member, or for a comparison.
    pub(in crate::replica) fn on_integrity_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        rows: Vec<Row>,
        through: Option<Key>,
    ) {
        let integrity = &mut self.integrity;
        let state = &mut self.state;
        match integrity.fetch.as_mut().filter(|fetch| fetch.is_reading(token)) {
            Some(fetch) => fetch.on_local_page(state, ctx, &rows, through),
            // A resync that has started since may have cleared the rows before the read ran.
            None if integrity.epoch != state.epoch() || !state.is_consistent() => {}
            None => integrity.source.on_page(state, ctx, token, Some(rows), through),
        }
    }

    pub(in crate::replica) fn on_repair_message(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        message: RepairMessage,
    ) {
        let integrity = &mut self.integrity;
        let state = &mut self.state;
        integrity.follow_epoch(state);
        match (message, &mut self.role) {
            (RepairMessage::Request(request), _) => {
                if request.epoch == state.epoch() && state.is_member(sender.member) {
                    integrity.source.on_request(ctx, sender, request);
                }
            }
            (RepairMessage::Reply(reply), _) => {
                if let Some(fetch) = &mut integrity.fetch {
                    fetch.on_reply(sender.link, reply);
                }
            }
            (
                RepairMessage::DamagedChunk { run, range, read_at, rows },
                ReplicaRole::Learner(learner),
            ) => {
                let KeyRange { after, through } = range.keys;
                let damaged_through = Some(range.newest);
                let chunk = RangeChunk {
                    resync: run,
                    after,
                    through,
                    read_at,
                    records: rows,
                    damaged_through,
                };
                learner.on_range_chunk(state, ctx, sender, chunk);
            }
            (
                RepairMessage::DamagedKeys { run, after, read_at, keys: lost },
                ReplicaRole::Learner(learner),
            ) => {
                let changes = ChangedKeys { through: after, ..ChangedKeys::default() };
                let chunk =
                    DeltaChunk { resync: run, after, last_key: None, read_at, changes, lost };
                learner.on_delta_chunk(state, ctx, sender, chunk);
            }
            (
                RepairMessage::DamagedChunk { run, .. } | RepairMessage::DamagedKeys { run, .. },
                _,
            ) => {
                reject_resync(ctx, state.set, sender.link, run);
            }
        }
        self.advance_integrity(ctx);
    }

    /// A secondary starts to compare the page after the key `after` with its primary's.
    pub(crate) fn compare(&mut self, ctx: &mut ReplicaContext<'_>, after: Option<Key>) {
        let primary = self.repair_peers(ctx).pop().filter(|_| self.is_secondary());
        let may_start = self.state.is_consistent() && !self.is_repairing();
        let integrity = &mut self.integrity;
        let state = &mut self.state;
        integrity.follow_epoch(state);
        if integrity.comparison == Comparison::Running {
            integrity.abort_fetch(state);
        }
        integrity.comparison = Comparison::Aborted;
        if let Some(RepairPeer { member, link: Some(link) }) = primary
            && may_start
            && integrity.fetch.is_none()
        {
            integrity.fetch = Some(RangeFetch::comparison(state, ctx, member, link, after));
            integrity.comparison = Comparison::Running;
        }
    }

    /// An administrator gives up the rows that no member has. The primary deletes what is left of
    /// them, and the secondaries then repair their ranges from the primary.
    pub(crate) fn discard_damaged(&mut self, ctx: &mut ReplicaContext<'_>) {
        let peers = self.repair_peers(ctx);
        if !self.is_primary() || self.integrity.advance(&mut self.state, ctx, &peers) {
            return;
        }
        for range in self.state.damage.clone().iter() {
            replace(&mut self.state, ctx, range.keys.clone(), range.newest, Vec::new());
        }
        ctx.note(WorkerEvent::DamageDiscarded { set: self.state.set });
        self.integrity.repeat_waiting_reads(ctx);
        self.resume_skipped_work(ctx);
    }

    fn resume_skipped_work(&mut self, ctx: &mut ReplicaContext<'_>) {
        if let ReplicaRole::Primary(primary) = &mut self.role {
            primary.on_repaired(&mut self.state, ctx);
        }
    }

    pub(in crate::replica) fn abort_fetch_on(&mut self, link: LinkId) {
        if self.integrity.fetch.as_ref().is_some_and(|fetch| fetch.uses_link(link)) {
            self.integrity.abort_fetch(&mut self.state);
        }
    }

    /// Repeats the waiting reads whose ranges were repaired while the store ran them.
    pub(in crate::replica) fn on_integrity_housekeeping(&mut self, ctx: &mut ReplicaContext<'_>) {
        let damage = &self.state.damage;
        for repaired in self.integrity.waiting.extract_if(.., |it| !it.overlaps(damage)) {
            ctx.effect(repaired.read);
        }
        self.advance_integrity(ctx);
    }

    /// Takes the next steps of repairs and comparisons, and fails reads that would wait in vain.
    #[inline]
    pub(in crate::replica) fn advance_integrity(&mut self, ctx: &mut ReplicaContext<'_>) {
        if self.integrity.is_idle(&self.state) {
            return;
        }
        let peers = self.repair_peers(ctx);
        let repaired = ctx.counters.integrity.repaired_ranges;
        let may_wait = if self.is_primary() || self.is_secondary() {
            self.integrity.advance(&mut self.state, ctx, &peers)
        } else {
            self.integrity.advance_as_non_member(&mut self.state, ctx);
            false
        };
        if repaired != ctx.counters.integrity.repaired_ranges {
            self.resume_skipped_work(ctx);
        }
        if may_wait {
            return;
        }
        let damage = &self.state.damage;
        let failed: Vec<_> =
            self.integrity.waiting.extract_if(.., |it| it.overlaps(damage)).collect();
        failed.into_iter().for_each(|read| self.fail_read(ctx, read));
    }

    /// A primary has links to all followers, and a secondary only to its primary. A secondary does
    /// not know the features of its primary, so its fetches from an older version time out.
    fn repair_peers(&self, ctx: &ReplicaContext<'_>) -> Vec<RepairPeer> {
        let Some(configuration) = &self.state.configuration else { return Vec::new() };
        match &self.role {
            ReplicaRole::Primary(primary) => {
                let peer = |member| RepairPeer { member, link: ctx.peers.outbound(member) };
                let may_support = |peer: &RepairPeer| {
                    peer.link.is_none() || ctx.peers.supports(peer.member, FEATURE_REPAIR)
                };
                let sources = configuration.secondaries.iter().copied();
                sources.chain(primary.complete_learners()).map(peer).filter(may_support).collect()
            }
            ReplicaRole::Secondary(secondary) => {
                vec![RepairPeer { member: configuration.primary, link: secondary.upstream.link() }]
            }
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => Vec::new(),
        }
    }
}
