//! Role transitions. This is the only module that assigns a replica's role.
//!
//! | from | to | when |
//! |---|---|---|
//! | any role, with a complete copy | `Primary` | a new configuration names it primary |
//! | any role, with a complete copy | `Secondary` | a new configuration names it secondary |
//! | `Primary`, `Secondary` | `Unassigned` | it is removed or sealed, or its log is incomplete |
//! | `Unassigned`, `Learner` | `Learner` | the primary starts a resync (rule 5) |
//! | `Learner` | `Unassigned` | the primary changes, or the resync is superseded or cancelled |
//! | `Learner` | `Unassigned` | the key set is lost, and the snapshot is restored (rule 12) |
//!
//! A replica obeys the newest configuration that it has seen, whether that came in a view update,
//! in the reply to its own request, or from a peer. It rejects all older ones.

use tandem_protocol::message::KeySetSeal;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Configuration, CopyRunId, Epoch, LossEpoch, Member, Op};
use tandem_protocol::view::SetState;

use super::follower::{EpochStart, Learner, ResyncStart, Secondary, reject_resync};
use super::primary::Primary;
use super::state::ReplicaState;
use super::{Replica, ReplicaContext, ReplicaRole};
use crate::effect::{ResyncSnapshotPage, WorkerEvent};
use crate::links::PeerMessageSource;

/// The circumstances of a configuration change.
struct ConfigChangeContext {
    previous_epoch: Epoch,
    /// The key set was created, or reopened after a loss, so all of its replicas start empty.
    is_reset: bool,
}

impl Replica {
    /// Adopts `configuration` if it is newer than the current one.
    pub(crate) fn learn(&mut self, ctx: &mut ReplicaContext<'_>, configuration: &Configuration) {
        if configuration.epoch <= self.state.epoch() {
            return;
        }
        let mut role = self.take_role();
        let state = &mut self.state;
        let was_primary = matches!(role, ReplicaRole::Primary(_));
        let was_recovered = std::mem::take(&mut state.is_recovering) && state.is_complete();
        let sealed_for = state.sealed_for.take();
        state.outcomes.on_new_epoch(ctx.now);
        let previous = state.configuration.replace(configuration.clone());
        // A rebuilt metaserver does not know about a seal, and may reopen the key set below it.
        let loss_epoch = Some(configuration.loss_epoch);
        let is_reset =
            previous.as_ref().map(|it| it.loss_epoch) < loss_epoch && sealed_for != loss_epoch;
        let previous_epoch = previous.map_or(Epoch(0), |it| it.epoch);
        let change = ConfigChangeContext { previous_epoch, is_reset };

        if let ReplicaRole::Secondary(secondary) = &mut role {
            secondary.redirect_reads(state, ctx);
        }
        if is_reset {
            state.reset(ctx, configuration.contains(ctx.me));
            if matches!(role, ReplicaRole::Learner(_)) {
                // Late chunks of the resync must not turn the emptied replica into a complete copy.
                role = ReplicaRole::Unassigned;
            }
        }
        // A rebuild can name a running server in the configuration of a key set that it gave up.
        let is_lost = ctx.view.set(state.set).is_some_and(|entry| {
            entry.state == SetState::Lost && entry.configuration.as_ref() == Some(configuration)
        });
        self.role = if !is_lost && configuration.primary == ctx.me {
            role.into_primary(state, ctx, &change)
        } else if !is_lost && configuration.secondaries.contains(&ctx.me) {
            let is_up_to_date = is_reset || was_recovered || sealed_for.is_some();
            role.into_secondary(state, ctx, &change, is_up_to_date)
        } else {
            role.into_non_member(state, ctx, &change)
        };

        if self.is_primary() || self.is_secondary() {
            self.state.resident.load(ctx, self.state.set);
        }
        if was_primary || sealed_for.is_some() || self.is_primary() {
            ctx.pending.followers_changed = true;
        }
        if matches!(self.role, ReplicaRole::Secondary(_) | ReplicaRole::Learner(_)) {
            // After a restart, this replica must know whom it may have acknowledged (rule 7).
            let promise = ctx.timing.promise(ctx.timing.lease);
            self.state.promises.persist(configuration.primary, configuration.epoch, promise);
        }
        self.state.persist(ctx);
        let set = self.state.set;
        let epoch = configuration.epoch;
        ctx.note(WorkerEvent::Adopted { set, epoch, role: self.role.name() });
        self.try_open(ctx);
    }

    /// Handles a primary's first message of an epoch (rule 6).
    pub(super) fn on_new_epoch(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        start: &EpochStart,
    ) {
        let configuration = &start.configuration;
        if configuration.primary != sender.member {
            return ctx
                .protocol_violation(sender, "epoch started by a server that is not its primary");
        }
        // A replica that is kept for a recovery has a new loss epoch in its old epoch (rule 12).
        if (configuration.epoch, configuration.loss_epoch)
            < (self.state.epoch(), self.state.loss_epoch())
        {
            if let ReplicaRole::Learner(learner) = &mut self.role {
                learner.on_stale_epoch(sender);
            }
            return self.state.fence(ctx, sender.link);
        }
        self.learn(ctx, configuration);
        let state = &mut self.state;
        if state.configuration.as_ref() != Some(configuration) {
            return ctx.protocol_violation(sender, "conflicting configurations for the same epoch");
        }
        match &mut self.role {
            // The disk was rolled back: it lacks writes that this server acknowledged (rule 10).
            ReplicaRole::Secondary(_) if state.log.prepared() < start.committed => self.disown(ctx),
            ReplicaRole::Secondary(secondary) => {
                secondary.on_new_epoch(state, ctx, sender.link, start)
            }
            ReplicaRole::Learner(learner) => learner.on_new_epoch(state, ctx, sender, start.ask),
            ReplicaRole::Primary(_) => {
                ctx.protocol_violation(sender, "start of an epoch sent to that epoch's primary");
            }
            ReplicaRole::Unassigned => {}
        }
    }

    /// A secondary has committed writes that this primary lacks, so this primary's disk was rolled
    /// back. The primary gives up its role and its copy.
    pub(super) fn on_behind(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        peer: Member,
        epoch: Epoch,
        committed: Op,
    ) {
        let (ReplicaRole::Primary(primary), state) = (&mut self.role, &self.state) else { return };
        let is_secondary = state.configuration.iter().any(|it| it.secondaries.contains(&peer));
        if is_secondary && epoch == state.epoch() && committed > state.log.prepared() {
            primary.resign(state, ctx);
            self.disown(ctx);
        }
    }

    /// Marks this replica's data as unusable. The replica stops replying, so its primary has it
    /// removed and then resyncs it.
    fn disown(&mut self, ctx: &mut ReplicaContext<'_>) {
        if let ReplicaRole::Secondary(mut secondary) = self.take_role() {
            secondary.redirect_reads(&self.state, ctx);
        }
        self.state.invalidate_data(ctx);
        ctx.note(WorkerEvent::DataInvalidated { set: self.state.set });
    }

    /// A primary starts to resync this replica, which becomes a learner (rule 5).
    pub(super) fn on_resync_start(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        sender: PeerMessageSource,
        start: ResyncStart,
    ) {
        let configuration = &start.configuration;
        if configuration.primary != sender.member || configuration.contains(ctx.me) {
            let reason = "copy started by a server that is not entitled to send it";
            return ctx.protocol_violation(sender, reason);
        }
        let accepts_any = planted(Mutant::HeirWiped);
        // A late message of the lost primary must not overwrite a stale replica (rule 12).
        let is_lost = configuration.epoch == self.state.epoch() && self.state.is_lost(ctx.view);
        if (configuration.epoch < self.state.epoch() || is_lost) && !accepts_any {
            // The primary now streams the writes for the new resync, although that is rejected.
            if let ReplicaRole::Learner(learner) = &self.role
                && learner.is_superseded_by(sender.member, start.id)
            {
                self.role = ReplicaRole::Unassigned;
                self.state.keep_as_resync_base(ctx);
                self.state.persist(ctx);
            }
            reject_resync(ctx, self.state.set, sender.link, start.id);
            return self.state.fence(ctx, sender.link);
        }
        self.learn(ctx, configuration);
        let is_current = self.state.configuration.as_ref() == Some(configuration);
        if (!is_current || self.is_primary() || self.is_secondary()) && !accepts_any {
            return ctx
                .protocol_violation(sender, "copy sent to a server that is already a member");
        }
        self.role = ReplicaRole::Learner(Learner::start(&mut self.state, ctx, sender, start));
    }

    /// The primary of `epoch` has cancelled its resyncs of this replica up to `last_run`. Deletes
    /// what they, or earlier resyncs, have left behind. A complete stale replica stays (rule 5).
    pub(crate) fn drop_copy(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        epoch: Epoch,
        last_run: CopyRunId,
    ) {
        let state = &mut self.state;
        let is_abandoned = match &self.role {
            ReplicaRole::Learner(learner) => learner.is_up_to(last_run),
            ReplicaRole::Unassigned => !state.is_complete(),
            ReplicaRole::Primary(_) | ReplicaRole::Secondary(_) => false,
        };
        if is_abandoned
            && epoch == state.epoch()
            && !state.is_member(ctx.me)
            && !state.is_recovering
        {
            self.role = ReplicaRole::Unassigned;
            state.drop_partial_copy(ctx);
        }
    }

    /// Prepares this member to keep its data in a higher loss epoch (rule 31). The metaserver
    /// repeats the request until it is answered. It seals the primary first, and then passes the
    /// primary's commit point to the secondaries, so that every write gets the same revision on
    /// all members. A sealed replica has no role until it learns the next configuration.
    pub(crate) fn seal(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        seal: KeySetSeal,
        committed: Option<Op>,
    ) {
        let state = &mut self.state;
        if seal.epoch != state.epoch() || seal.loss_epoch <= state.loss_epoch() {
            return;
        }
        if state.sealed_for.is_none() {
            let has_stopped = match (&mut self.role, committed) {
                (ReplicaRole::Primary(primary), None) => primary.try_stop(state, ctx),
                (ReplicaRole::Secondary(secondary), Some(op)) => {
                    secondary.try_stop_at(state, ctx, op)
                }
                _ => false,
            };
            if !has_stopped {
                return;
            }
            self.role = ReplicaRole::Unassigned;
        }
        state.sealed_for = state.sealed_for.max(Some(seal.loss_epoch));
        state.persist(ctx);
        state.report_seal(ctx);
    }

    /// Keeps the stale replica of a key set that was lost in `epoch`, so that a configuration of
    /// `loss_epoch` does not clear it (rule 12). Returns true once that decision is durable.
    pub(crate) fn keep_for(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        epoch: Epoch,
        loss_epoch: LossEpoch,
    ) -> bool {
        if self.is_primary() || self.is_secondary() || !self.state.is_complete() {
            return false;
        }
        let can_keep = |it: &&mut Configuration| it.epoch == epoch && it.loss_epoch <= loss_epoch;
        let Some(configuration) = self.state.configuration.as_mut().filter(can_keep) else {
            return false;
        };
        configuration.loss_epoch = loss_epoch;
        self.state.sealed_for = None;
        // A learner is never promoted, but this replica's resync has completed.
        self.role = ReplicaRole::Unassigned;
        self.state.persist(ctx);
        self.state.is_persisted()
    }

    /// The store has read a page of the snapshot. Storing it ends the resync (rule 12).
    pub(crate) fn on_snapshot_page(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        run: CopyRunId,
        page: Option<ResyncSnapshotPage>,
    ) {
        if self.state.on_snapshot_page(ctx, run, page) {
            self.role = ReplicaRole::Unassigned;
        }
    }

    fn take_role(&mut self) -> ReplicaRole {
        std::mem::replace(&mut self.role, ReplicaRole::Unassigned)
    }
}

/// The role that follows from the old role and a new configuration, which `state` already has.
impl ReplicaRole {
    fn into_primary(
        self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        change: &ConfigChangeContext,
    ) -> ReplicaRole {
        let is_next_epoch =
            state.epoch() == change.previous_epoch.next() || planted(Mutant::MissedEpochIgnored);
        let new = |set, now| Box::new(Primary::new(set, now));
        let (mut primary, is_uninterrupted) = match self {
            ReplicaRole::Primary(primary) if !change.is_reset => (primary, is_next_epoch),
            ReplicaRole::Primary(mut primary) => {
                primary.redirect_all(state, ctx);
                (new(state.set, ctx.now), false)
            }
            // A replica without a complete copy is never promoted (rule 5). An unassigned replica
            // has one in a new key set, after a restart, or as the last removed member (rule 12).
            ReplicaRole::Unassigned if !state.is_complete() => return ReplicaRole::Unassigned,
            ReplicaRole::Learner(_) if !planted(Mutant::LearnerPromoted) => {
                return ReplicaRole::Unassigned;
            }
            ReplicaRole::Unassigned | ReplicaRole::Secondary(_) | ReplicaRole::Learner(_) => {
                (new(state.set, ctx.now), false)
            }
        };
        if !is_uninterrupted || primary.has_resigned() {
            if primary.has_capped_entries(state, ctx) {
                // Opening would commit entries that the ex-member of this epoch lacks. The next
                // epoch has no ex-member (rule 12).
                primary.redirect_all(state, ctx);
                primary = new(state.set, ctx.now);
                primary.resign(state, ctx);
                return ReplicaRole::Primary(primary);
            }
            primary.start_reconciling(state, change.is_reset);
        }
        primary.begin_epoch(state, ctx);
        ReplicaRole::Primary(primary)
    }

    /// `is_up_to_date` is true for a member of a new or reopened key set, and for a recovered or
    /// sealed replica.
    fn into_secondary(
        self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        change: &ConfigChangeContext,
        is_up_to_date: bool,
    ) -> ReplicaRole {
        let has_data = match self {
            ReplicaRole::Primary(primary) => {
                primary.step_down(state, ctx, change.previous_epoch);
                true
            }
            ReplicaRole::Secondary(_) => true,
            ReplicaRole::Learner(learner) => learner.is_complete() || is_up_to_date,
            ReplicaRole::Unassigned => is_up_to_date,
        };
        if has_data {
            ReplicaRole::Secondary(Secondary::default())
        } else {
            ReplicaRole::Unassigned
        }
    }

    fn into_non_member(
        self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        change: &ConfigChangeContext,
    ) -> ReplicaRole {
        match self {
            ReplicaRole::Primary(primary) => primary.step_down(state, ctx, change.previous_epoch),
            // A resync continues across epochs of the same primary.
            ReplicaRole::Learner(learner) if state.primary() == Some(learner.primary()) => {
                return ReplicaRole::Learner(learner);
            }
            ReplicaRole::Learner(_) => state.keep_as_resync_base(ctx),
            ReplicaRole::Secondary(_) | ReplicaRole::Unassigned => {}
        }
        ReplicaRole::Unassigned
    }
}
