//! The entry points of a replica: each one routes an input to the current role.
//!
//! Inputs can arrive after the role that they were meant for has ended. Such inputs are ignored,
//! except that clients are redirected and a stale primary is fenced.

use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    LeaseRequest, PeerMessage, ReconfigurationId, ReconfigurationRefusal, Reply, Request,
    ResyncBase,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Row, StoredValue};
use tandem_protocol::settings::EvictionRequest;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{
    ChangedKeys, CopyRunId, Epoch, Key, LinkId, Member, Op, RecoveryId, RequestHandle,
};

use super::follower::{
    DeltaChunk, EpochStart, Learner, Prepare, RangeChunk, ReadIndex, ResyncStart, Secondary,
    reject_resync,
};
use super::primary::{FollowerAck, Primary, RemovalCause};
use super::state::{ReplicaState, WatchHistoryPart};
use super::{Replica, ReplicaContext, ReplicaRole};
use crate::effect::{CallToken, ReadToken, ScriptRun};
use crate::links::PeerMessageSource;
use tandem_protocol::message::FromExecutor;

/// Messages from peers.
impl Replica {
    /// Handles a message on this key set's stream.
    pub(crate) fn on_message(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        message: PeerMessage,
    ) {
        // The limit ensures that every promise ends.
        if message
            .lease_request()
            .is_some_and(|ask| ask.lease > Span::from_millis(ctx.limits.lease_ms_max))
        {
            return ctx.protocol_violation(sender, "lease duration exceeds the maximum");
        }
        let state = &mut self.state;
        match (&mut self.role, message) {
            // Messages that can change the role.
            (
                _,
                PeerMessage::NewEpoch { configuration, committed, prepared, lease_request, .. },
            ) => {
                let start = EpochStart { configuration, committed, prepared, ask: lease_request };
                self.on_new_epoch(ctx, sender, &start);
            }
            (
                _,
                PeerMessage::RunStart {
                    run, configuration, committed, dedup, lease_request, ..
                },
            ) => {
                let ask = lease_request;
                let start = ResyncStart { id: run, configuration, committed, dedup, ask };
                self.on_resync_start(ctx, sender, start);
            }
            (_, PeerMessage::Fenced { configuration, .. }) => self.learn(ctx, &configuration),
            (_, PeerMessage::Behind { epoch, committed, .. }) => {
                self.on_behind(ctx, sender.member, epoch, committed);
            }

            // Messages for any role.
            (_, PeerMessage::Repair { message, .. }) => {
                self.on_repair_message(ctx, sender, *message)
            }
            (_, PeerMessage::Resigned { epoch, member, .. }) => {
                self.on_resignation(ctx, epoch, member);
            }
            (_, PeerMessage::ReleaseOutcomes(release)) => {
                state.outcomes.release(release.session, &release.numbers);
            }
            (_, PeerMessage::Watched { keep, .. }) => {
                state.retain_watch_history(ctx, keep);
                // After a failover, writes can precede the first request of a subscriber.
                state.record_key_events();
                state.watch.iter_mut().for_each(|it| it.prefixes.inherit(it.expires_at()));
            }
            (_, PeerMessage::Backfill { after, through, changes, .. }) => {
                if let Some(watch) = &mut state.watch {
                    watch.on_backfill(ctx, after, through, changes);
                }
            }
            (
                _,
                PeerMessage::Beacon { .. }
                | PeerMessage::Grant { .. }
                | PeerMessage::Clock { .. }
                | PeerMessage::ReadIndexRequest { .. }
                | PeerMessage::ReadIndex { .. },
            ) => ctx.protocol_violation(sender, "datagram message received on a stream"),

            // From a follower to its primary.
            (ReplicaRole::Primary(primary), PeerMessage::Ack { epoch, accepted, sent, .. }) => {
                primary.on_ack(state, ctx, sender, FollowerAck { epoch, accepted, sent });
            }
            (ReplicaRole::Primary(primary), PeerMessage::Space { level, .. }) => {
                primary.on_follower_space(state, ctx, sender, level);
            }
            (ReplicaRole::Primary(primary), PeerMessage::Exhausted { is_exhausted, .. }) => {
                primary.on_follower_exhausted(sender, is_exhausted);
            }
            (ReplicaRole::Primary(primary), PeerMessage::FreeSpace { free, .. }) => {
                primary.on_follower_free_space(state, ctx, sender, free);
            }
            (ReplicaRole::Primary(primary), PeerMessage::Evict { bytes, .. }) => {
                if primary.followers().any(|member| member == sender.member) {
                    primary.evict(state, ctx, None, bytes);
                }
            }
            (ReplicaRole::Primary(primary), PeerMessage::RunHolds { run, writes, .. }) => {
                let chunks = primary.running_resync(state, sender, run);
                if let Some((chunks, base)) = chunks.zip(ResyncBase::of_writes(writes)) {
                    chunks.on_base(base);
                }
            }
            (ReplicaRole::Primary(primary), PeerMessage::ResyncProgress { run, base, .. }) => {
                if let Some(chunks) = primary.running_resync(state, sender, run) {
                    chunks.on_base(*base);
                }
            }
            (ReplicaRole::Primary(primary), PeerMessage::ChunkStored { run, through, .. }) => {
                primary.on_chunk_acknowledged(state, ctx, sender, run, through.is_none());
            }
            (ReplicaRole::Primary(primary), PeerMessage::OutcomesCopied { run, .. }) => {
                if let Some(chunks) = primary.running_resync(state, sender, run) {
                    chunks.copy_outcomes(ctx);
                }
            }
            (ReplicaRole::Primary(primary), PeerMessage::ResyncFlow { set, run, flow }) => {
                match primary.running_resync(state, sender, run) {
                    Some(chunks) => chunks.on_flow(ctx, flow),
                    None => ctx.send(sender.link, set, PeerMessage::ResyncCancelled { set, run }),
                }
            }
            (_, PeerMessage::ResyncFlow { set, run, .. }) => {
                ctx.send(sender.link, set, PeerMessage::ResyncCancelled { set, run });
            }
            (ReplicaRole::Primary(primary), PeerMessage::RunLost { run, .. }) => {
                primary.on_resync_rejected(state, ctx, sender.member, run);
            }

            // From a primary to its followers.
            (role, PeerMessage::Prepare { epoch, entries, commit, lease_request: ask, .. }) => {
                state.fence_if_stale(ctx, sender.link, epoch);
                let prepare = Prepare { epoch, entries, commit, ask };
                match role {
                    ReplicaRole::Secondary(secondary) => {
                        secondary.on_prepare(state, ctx, sender, prepare)
                    }
                    ReplicaRole::Learner(learner) => {
                        learner.on_prepare(state, ctx, sender, prepare)
                    }
                    ReplicaRole::Primary(_) | ReplicaRole::Unassigned => {}
                }
            }
            (ReplicaRole::Secondary(secondary), PeerMessage::History { epoch, starts, .. }) => {
                secondary.on_history(state, sender, epoch, &starts);
            }
            (ReplicaRole::Learner(learner), PeerMessage::History { epoch, starts, .. }) => {
                learner.upstream.on_history(state, sender, epoch, &starts);
            }
            (ReplicaRole::Learner(learner), PeerMessage::CopyOutcomes { run, outcomes, .. }) => {
                learner.on_outcomes(state, ctx, sender, run, outcomes);
            }
            (ReplicaRole::Learner(learner), PeerMessage::RunExpiries { run, keys, .. }) => {
                learner.on_expiries(state, ctx, sender, run, keys);
            }
            (
                ReplicaRole::Learner(learner),
                PeerMessage::CopyChunk { run, after, through, read_at, records, .. },
            ) => {
                let chunk = RangeChunk {
                    resync: run,
                    after,
                    through,
                    read_at,
                    records,
                    damaged_through: None,
                };
                learner.on_range_chunk(state, ctx, sender, chunk);
            }
            (
                ReplicaRole::Learner(learner),
                PeerMessage::CopyChanges {
                    run,
                    after,
                    ends,
                    through,
                    read_at,
                    records,
                    deleted,
                    ..
                },
            ) => {
                let changes = ChangedKeys { records, deleted, through: ends };
                let last_key = through;
                let lost = Vec::new();
                let chunk = DeltaChunk { resync: run, after, last_key, read_at, changes, lost };
                learner.on_delta_chunk(state, ctx, sender, chunk);
            }
            (_, PeerMessage::ResyncCancelled { set, run }) => {
                ctx.pending.resyncs.on_cancelled(set, run)
            }
            (
                _,
                PeerMessage::CopyChunk { run, .. }
                | PeerMessage::CopyChanges { run, .. }
                | PeerMessage::CopyOutcomes { run, .. },
            ) => {
                reject_resync(ctx, state.set, sender.link, run);
            }

            // Messages for a role that has ended, and obsolete messages.
            (
                _,
                PeerMessage::Ack { .. }
                | PeerMessage::Space { .. }
                | PeerMessage::Evict { .. }
                | PeerMessage::Exhausted { .. }
                | PeerMessage::FreeSpace { .. }
                | PeerMessage::RunHolds { .. }
                | PeerMessage::ResyncProgress { .. }
                | PeerMessage::ChunkStored { .. }
                | PeerMessage::OutcomesCopied { .. }
                | PeerMessage::RunLost { .. }
                | PeerMessage::History { .. }
                | PeerMessage::RunExpiries { .. }
                | PeerMessage::RunBase { .. }
                | PeerMessage::LegacyCopyChunk { .. }
                | PeerMessage::LegacyCopyChanges { .. }
                | PeerMessage::LegacyBackfill { .. },
            ) => {}
        }
    }

    /// Grants the lease that a beacon requests, if this replica follows its sender in `epoch`.
    /// Returns the accepted op, for the reply.
    pub(crate) fn grant_lease(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        epoch: Epoch,
        ask: LeaseRequest,
    ) -> Option<Op> {
        let state = &mut self.state;
        state.fence_if_stale(ctx, sender.link, epoch);
        if !state.is_led_by(sender.member, epoch) {
            return None;
        }
        match &self.role {
            ReplicaRole::Secondary(secondary) => secondary.grant_lease(state, ctx, sender, ask),
            ReplicaRole::Learner(learner) => learner.upstream.grant_lease(state, ctx, sender, ask),
            ReplicaRole::Primary(_) | ReplicaRole::Unassigned => None,
        }
    }

    /// A follower granted the lease that the beacon sent at `sent` requested.
    pub(crate) fn on_lease_granted(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        epoch: Epoch,
        sent: Time,
    ) {
        self.if_primary(|primary, state| primary.on_lease_granted(state, ctx, sender, epoch, sent));
    }

    /// Starts a read index request, and returns the link to send it on.
    pub(crate) fn request_read_index(&mut self, now: Time) -> Option<LinkId> {
        let ReplicaRole::Secondary(secondary) = &mut self.role else { return None };
        secondary.request_read_index(now)
    }

    /// The reply to a secondary's read index request.
    pub(crate) fn read_index(&self, ctx: &ReplicaContext<'_>, epoch: Epoch) -> Option<Op> {
        self.role.as_primary()?.read_index(&self.state, ctx, epoch)
    }

    pub(crate) fn on_read_index(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        epoch: Epoch,
        index: ReadIndex,
    ) {
        if let ReplicaRole::Secondary(secondary) = &mut self.role {
            secondary.on_read_index(&mut self.state, ctx, sender, epoch, index);
        }
    }

    /// `member` no longer serves in `epoch` or earlier. The member or the metaserver reports this.
    pub(crate) fn on_resignation(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        epoch: Epoch,
        member: Member,
    ) {
        self.state.promises.resign(member, epoch);
        self.try_open(ctx);
    }

    /// An outbound replication link is up.
    pub(crate) fn on_peer_up(&mut self, ctx: &mut ReplicaContext<'_>, peer: Member, link: LinkId) {
        self.if_primary(|primary, state| primary.on_peer_up(state, ctx, peer, link));
    }

    /// A replication link in either direction is down.
    pub(crate) fn on_peer_down(&mut self, ctx: &mut ReplicaContext<'_>, link: LinkId) {
        self.abort_fetch_on(link);
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_peer_down(&self.state, ctx, link),
            ReplicaRole::Secondary(Secondary { upstream, .. })
            | ReplicaRole::Learner(Learner { upstream, .. }) => {
                upstream.on_link_down(link);
            }
            ReplicaRole::Unassigned => {}
        }
    }

    /// The bulk connection that belongs to `link` is down.
    pub(crate) fn on_bulk_down(&mut self, ctx: &mut ReplicaContext<'_>, link: LinkId) {
        self.if_primary(|primary, state| primary.on_bulk_down(state, ctx, link));
    }
}

/// Client requests.
impl Replica {
    /// Handles a request that the worker has validated.
    pub(crate) fn on_request(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        handle: RequestHandle,
        request: Request,
    ) {
        let state = &mut self.state;
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_request(state, ctx, handle, request),
            ReplicaRole::Secondary(secondary) => secondary.on_request(state, ctx, handle, request),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => state.redirect(ctx, handle),
        }
    }

    /// Drops the queued requests of a client that has disconnected.
    pub(crate) fn on_client_disconnected(&mut self, link: LinkId) {
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_client_disconnected(link),
            ReplicaRole::Secondary(secondary) => secondary.reads.on_client_disconnected(link),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => {}
        }
    }

    /// Refuses every request that has not been admitted, because the worker is shutting down.
    pub(crate) fn refuse_queued(&mut self, ctx: &mut ReplicaContext<'_>) {
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.refuse_queued(ctx),
            ReplicaRole::Secondary(secondary) => secondary.redirect_reads(&self.state, ctx),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => {}
        }
    }

    /// Admits the first queued write. Returns false if no write can be admitted now.
    pub(crate) fn admit_queued_write(&mut self, ctx: &mut ReplicaContext<'_>) -> bool {
        self.if_primary(|primary, state| primary.admit_queued_write(state, ctx)) == Some(true)
    }

    /// Expires keys and leases, when the `ExpiryScheduler` selects this key set.
    pub(crate) fn on_expiry_turn(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.on_expiry_turn(state, ctx));
    }

    /// Applies a part of an intent, when the `ResolutionScheduler` selects this key set.
    pub(crate) fn on_resolution_turn(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.run_tasks(state, ctx));
    }

    /// Another key set has replied to a call.
    pub(crate) fn on_call_done(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: CallToken,
        reply: Reply,
    ) {
        self.if_primary(|primary, state| primary.on_call_done(state, ctx, token, reply));
    }

    pub(crate) fn on_executor_message(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        run: ScriptRun,
        message: FromExecutor,
    ) {
        self.if_primary(|primary, state| primary.on_executor_message(state, ctx, run, message));
    }

    /// Starts the first queued scan page, when the `ScanScheduler` selects this key set.
    pub(crate) fn start_queued_scan(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.start_queued_scan(state, ctx));
    }
}

/// Commands from the metaserver. Each one is idempotent, and is ignored in another epoch.
impl Replica {
    pub(crate) fn add_learner(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        epoch: Epoch,
        learner: Member,
        recovery: RecoveryId,
    ) {
        self.if_primary_in(epoch, |primary, state| {
            primary.add_learner(state, ctx, learner, recovery)
        });
    }

    /// Returns the epoch if this primary can no longer propose `learner` for any resync so far. A
    /// proposed learner remains a follower, and a primary that has resigned no longer knows it.
    pub(crate) fn remove_learner(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        learner: Member,
    ) -> Option<Epoch> {
        self.if_primary(|primary, state| {
            primary.remove_learner(ctx, learner);
            let is_removed =
                primary.followers().all(|it| it != learner) || planted(Mutant::ProposedCopyDropped);
            (is_removed && primary.is_open()).then(|| state.epoch())
        })?
    }

    pub(crate) fn hand_over(&mut self, ctx: &mut ReplicaContext<'_>, epoch: Epoch, to: Member) {
        self.if_primary_in(epoch, |primary, state| primary.start_handover(state, ctx, to));
    }

    pub(crate) fn resign(&mut self, ctx: &mut ReplicaContext<'_>, epoch: Epoch) {
        self.if_primary_in(epoch, |primary, state| primary.resign(state, ctx));
    }

    /// Returns the prepared op if this primary agrees to continue without `member` (rule 8).
    pub(crate) fn confirm_removal(
        &mut self,
        ctx: &ReplicaContext<'_>,
        epoch: Epoch,
        member: Member,
        cause: RemovalCause,
    ) -> Option<Op> {
        // A secondary that wants to leave may have the only intact copy of a range (rule 76).
        if cause != RemovalCause::Unresponsive && self.is_repairing() {
            return None;
        }
        self.if_primary_in(epoch, |primary, state| {
            primary.confirm_removal(state, ctx, member, cause)
        })?
    }

    pub(crate) fn on_change_refused(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        id: ReconfigurationId,
        refusal: ReconfigurationRefusal,
    ) {
        self.if_primary(|primary, state| primary.on_change_refused(state, ctx, id, refusal));
    }

    pub(crate) fn on_meta_up(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.resend_change(state, ctx));
    }

    /// Entries that waited for more replicas may now commit (rule 12).
    pub(crate) fn on_write_floor_lowered(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.advance_commit_point(state, ctx));
    }

    /// As of `epoch`, the key set is placed on other servers. A former member drops its data.
    /// Returns true for a secondary, which must request its removal first.
    pub(crate) fn on_not_in_target(&mut self, ctx: &mut ReplicaContext<'_>, epoch: Epoch) -> bool {
        if epoch != self.state.epoch() || self.state.is_recovering {
            return false;
        }
        // A learner may hear that its copy is abandoned only later.
        self.state.release_resync_snapshot(ctx);
        if matches!(self.role, ReplicaRole::Unassigned) && !self.state.is_member(ctx.me) {
            self.state.drop_data(ctx);
        }
        self.is_secondary()
    }
}

/// Completions from the store.
impl Replica {
    /// The entries up to `through` are in the log, and are durable if the engine is.
    pub(crate) fn on_appended(&mut self, ctx: &mut ReplicaContext<'_>, through: Op) {
        let state = &mut self.state;
        let has_advanced = state.log.confirm_appended(through);
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_appended(state, ctx, has_advanced),
            ReplicaRole::Secondary(_) | ReplicaRole::Learner(_) => state.mark_dirty(ctx),
            ReplicaRole::Unassigned => {}
        }
    }

    /// The persistent state with this `version` is durable. Sends the messages that waited for it.
    pub(crate) fn on_persisted(&mut self, ctx: &mut ReplicaContext<'_>, version: u64) {
        let state = &mut self.state;
        if !state.on_persisted(version) {
            return;
        }
        if let ReplicaRole::Learner(learner) = &mut self.role {
            learner.report_completion(state, ctx);
        }
        state.report_seal(ctx);
        state.mark_dirty(ctx);
    }

    pub(crate) fn on_read_done(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        key: Key,
        found: Option<StoredValue>,
    ) {
        let state = &mut self.state;
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_read_done(state, ctx, token, key, found),
            ReplicaRole::Secondary(secondary) => {
                secondary.reads.on_read_done(state, ctx, token, found)
            }
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => {}
        }
    }

    pub(crate) fn on_range_done(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        applied: Op,
        records: Vec<Row>,
        through: Option<Key>,
    ) {
        if self.state.resident.is_read(token) {
            self.state.resident.on_page(ctx, self.state.set, records, through);
            return self.try_open(ctx);
        }
        if self.is_integrity_read(token) {
            return self.on_integrity_page(ctx, token, records, through);
        }
        self.if_primary(|primary, state| {
            primary.on_range_done(state, ctx, token, applied, records, through)
        });
    }

    pub(crate) fn on_changes_done(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        found: Option<ChangedKeys>,
    ) {
        self.if_primary(|primary, state| primary.on_changes_done(state, ctx, token, found));
    }

    pub(crate) fn on_count_done(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        token: ReadToken,
        counts: &KeyCounts,
    ) {
        self.if_primary(|primary, state| primary.on_count_done(state, ctx, token, counts));
    }

    pub(crate) fn on_chunk_stored(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        resync: CopyRunId,
        through: Option<Key>,
    ) {
        if let ReplicaRole::Learner(learner) = &mut self.role {
            learner.on_chunk_stored(&mut self.state, ctx, resync, through);
        }
    }

    pub(crate) fn continue_restore(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.state.continue_restore(ctx);
    }

    pub(crate) fn release_spare_snapshot(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.state.release_spare_snapshot(ctx);
    }

    /// This server's space level changed. A follower reports that to its primary.
    pub(crate) fn on_space_level_changed(&mut self, ctx: &mut ReplicaContext<'_>) {
        if matches!(self.role, ReplicaRole::Secondary(_) | ReplicaRole::Learner(_)) {
            self.state.mark_dirty(ctx);
        }
    }

    pub(crate) fn on_namespaces_deleted(&mut self, ctx: &mut ReplicaContext<'_>) {
        if let ReplicaRole::Primary(primary) = &mut self.role {
            primary.schedule_expiry(&self.state, ctx);
        }
    }

    /// A secondary passes its server's need on. The primary measures the sizes of caches itself.
    pub(crate) fn evict(&mut self, ctx: &mut ReplicaContext<'_>, request: &EvictionRequest) {
        let &EvictionRequest { set, ref cache, bytes } = request;
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.evict(&self.state, ctx, cache.as_ref(), bytes),
            ReplicaRole::Secondary(Secondary { upstream, .. }) => {
                if let (Some(link), None) = (upstream.link(), cache) {
                    ctx.send(link, set, PeerMessage::Evict { set, bytes });
                }
            }
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => {}
        }
    }
}

/// Timers and batching.
impl Replica {
    /// Sends the messages that a batch of inputs made due.
    pub(crate) fn flush(&mut self, ctx: &mut ReplicaContext<'_>) {
        let state = &mut self.state;
        state.is_dirty = false;
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.flush(state, ctx),
            ReplicaRole::Secondary(Secondary { upstream, .. })
            | ReplicaRole::Learner(Learner { upstream, .. }) => {
                upstream.flush(state, ctx);
            }
            ReplicaRole::Unassigned => {}
        }
        self.advance_integrity(ctx);
    }

    /// Runs the periodic tasks: timeouts, retries and expiry.
    pub(crate) fn on_housekeeping(&mut self, ctx: &mut ReplicaContext<'_>) {
        let state = &mut self.state;
        state.release_promises(ctx);
        let has_watch_expired = state.expire_watch_history(ctx.now);
        match &mut self.role {
            ReplicaRole::Primary(primary) => primary.on_housekeeping(state, ctx, has_watch_expired),
            ReplicaRole::Secondary(secondary) => secondary.reads.on_housekeeping(state, ctx),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => {}
        }
        self.on_integrity_housekeeping(ctx);
    }

    /// Opens a primary that was waiting for a promise to end.
    pub(crate) fn try_open(&mut self, ctx: &mut ReplicaContext<'_>) {
        self.if_primary(|primary, state| primary.try_open(state, ctx));
    }

    /// The worker is no longer idle (rule 27).
    pub(crate) fn on_wake(&mut self, now: Time) {
        self.if_primary(|primary, _| primary.on_wake(now));
    }

    /// The replica has learned the configurations that came with the registration.
    pub(crate) fn finish_recovery(&mut self) {
        self.state.is_recovering = false;
    }

    /// Evicts the oldest block of the watch history.
    pub(crate) fn evict_watch_history(&mut self, part: WatchHistoryPart) {
        if let Some(watch) = &mut self.state.watch {
            watch.evict(part);
        }
    }

    /// Evicts the oldest block of a namespace's history. Returns the size that remains.
    pub(crate) fn evict_namespace_history(&mut self, namespace: NamespacePrefix) -> Option<usize> {
        self.state.watch.as_mut()?.namespaces.evict(namespace)
    }
}

impl Replica {
    /// Runs `action` if this replica is a primary.
    fn if_primary<R>(
        &mut self,
        action: impl FnOnce(&mut Primary, &mut ReplicaState) -> R,
    ) -> Option<R> {
        let ReplicaRole::Primary(primary) = &mut self.role else { return None };
        Some(action(primary, &mut self.state))
    }

    /// Runs `action` if this replica is the primary of `epoch`.
    fn if_primary_in<R>(
        &mut self,
        epoch: Epoch,
        action: impl FnOnce(&mut Primary, &mut ReplicaState) -> R,
    ) -> Option<R> {
        if epoch == self.state.epoch() { self.if_primary(action) } else { None }
    }
}
