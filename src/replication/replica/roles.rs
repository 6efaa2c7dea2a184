//! Changes of role: what a replica does when it learns a newer configuration.
//!
//! A replica obeys the newest configuration that it learned, however it came: in the metaserver's
//! update, in the answer to its own request, or in a new primary's first message.

use tandem_protocol::message::{DedupSnapshot, PeerMessage};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Configuration, Epoch, LogId, Member, Op};
use tandem_protocol::view::SetState;

use super::follow::Secondary;
use super::log::Log;
use super::primary::{Phase, Primary};
use super::{Context, Replica, Role};
use crate::dedup::Dedup;
use crate::effect::{Lane, Note, StoreEffect, WorkerEffect};
use crate::expiries::Expiries;

/// The most writes in `base`. A copy that more unfinished runs have changed is replaced as a whole.
const BASE_WRITES_MAX: usize = 16;

impl Replica {
    /// Takes in a configuration; older ones and repetitions change nothing.
    pub fn learn(&mut self, ctx: &mut Context<'_>, configuration: &Configuration) {
        if configuration.epoch <= self.epoch() {
            return;
        }
        let sealed_for = self.sealed_for.take();
        // A rebuilt metaserver knows nothing of a seal, and may reopen the set below it.
        let known = self.configuration.as_ref().map(|it| it.loss_epoch);
        let next = Some(configuration.loss_epoch);
        let reopened = known < next && sealed_for != next;
        let old_epoch = self.epoch();
        let recovered = std::mem::take(&mut self.inherits) && self.is_whole();
        let mut role = std::mem::replace(&mut self.role, Role::Outside);
        let was_primary = matches!(role, Role::Primary(_));
        let previous = self.configuration.replace(configuration.clone());
        if let Role::Secondary(secondary) = &mut role {
            self.refuse_near_reads(ctx, &mut secondary.near);
        }
        let me = ctx.me;
        if reopened {
            self.start_empty(ctx, configuration.contains(me));
            if matches!(role, Role::Learner(_)) {
                // Late chunks of its run must not make the emptied replica a complete copy.
                role = Role::Outside;
            }
        }
        // A rebuild may name a running server in the configuration of a key set that it gave up.
        let is_lost = ctx.view.set(self.set).is_some_and(|it| {
            it.state == SetState::Lost && it.configuration.as_ref() == Some(configuration)
        });
        if is_lost {
            self.become_outsider(ctx, role, old_epoch);
        } else if configuration.primary == me {
            self.become_primary(ctx, role, previous.as_ref(), reopened);
        } else if configuration.secondaries.contains(&me) {
            let entitled = reopened || recovered || sealed_for.is_some();
            self.become_secondary(ctx, role, old_epoch, entitled);
        } else {
            self.become_outsider(ctx, role, old_epoch);
        }
        if was_primary || sealed_for.is_some() || self.is_primary() {
            ctx.pending_work.followers_changed = true;
        }
        let role = match self.role {
            Role::Outside => "outside",
            Role::Primary(_) => "primary",
            Role::Secondary(_) => "secondary",
            Role::Learner(_) => "learner",
        };
        self.tie_to_primary(ctx);
        self.remember(ctx);
        ctx.note(Note::Adopted { set: self.set, epoch: configuration.epoch, role });
        self.try_open(ctx);
    }

    /// Empties this replica: its set is created or reopened after a loss, or its records are
    /// dropped. For a `member`, the empty replica is a complete copy.
    fn start_empty(&mut self, ctx: &mut Context<'_>, member: bool) {
        self.log = Log::default();
        self.watched = None;
        self.deletes = Default::default();
        self.dedup = Dedup::default();
        self.expiries = Expiries::default();
        self.whole_from = member.then_some(Op(0));
        self.base.clear();
        self.settle_at = None;
        self.clear(ctx);
    }

    /// Drops what an outsider still has of its old copy, if there is anything.
    pub(super) fn drop_records(&mut self, ctx: &mut Context<'_>) {
        let fresh = self.log == Log::default() && self.whole_from.is_none();
        if !fresh || !self.base.is_empty() || self.settle_at.is_some() {
            // The engine stores that this is no copy before it drops any record.
            self.whole_from = None;
            self.remember(ctx);
            self.start_empty(ctx, false);
        }
    }

    /// Has the engine drop all records of the set, and continue with the present log and duplicate
    /// records.
    fn clear(&self, ctx: &mut Context<'_>) {
        let (at, dedup) = (self.log.committed(), self.dedup.snapshot());
        ctx.effect(StoreEffect::Clear { set: self.set, at, dedup });
    }

    /// Notes the primary that this follower is about to acknowledge: a recovered replica has to
    /// know it (rule 7).
    fn tie_to_primary(&mut self, ctx: &Context<'_>) {
        let Some(configuration) = &self.configuration else { return };
        if matches!(self.role, Role::Secondary(_) | Role::Learner(_)) {
            let promise = ctx.timing.promise(ctx.timing.lease);
            self.promises.persist(configuration.primary, configuration.epoch, promise);
        }
    }

    fn become_primary(
        &mut self,
        ctx: &mut Context<'_>,
        role: Role,
        previous: Option<&Configuration>,
        reopened: bool,
    ) {
        let (epoch, old_epoch) = (self.epoch(), previous.map_or(Epoch(0), |it| it.epoch));
        let was_primary = matches!(role, Role::Primary(_));
        let missed_none = epoch == old_epoch.next() || planted(Mutant::MissedEpochGoesOn);
        let continues = was_primary && !reopened && missed_none;
        let mut primary = match role {
            Role::Primary(mut primary) => {
                if reopened {
                    self.refuse_everything(ctx, &mut primary);
                    Box::new(Primary::new(ctx.now))
                } else {
                    primary
                }
            }
            Role::Secondary(_) => Box::new(Primary::new(ctx.now)),
            // A member of a new set, or a removed member that the metaserver makes primary again
            // (rule 12).
            Role::Outside if self.is_whole() => Box::new(Primary::new(ctx.now)),
            Role::Learner(_) if planted(Mutant::LearnerPromoted) => Box::new(Primary::new(ctx.now)),
            // A replica without a complete copy is never promoted (rule 5).
            Role::Outside | Role::Learner(_) if !reopened => return,
            Role::Outside | Role::Learner(_) => Box::new(Primary::new(ctx.now)),
        };
        if !(continues && primary.phase != Phase::Resigned) {
            primary.phase = Phase::Reconciling;
            primary.followers.retain(|_, follower| follower.run.is_none());
            primary.reconcile_to = self.log.prepared();
            primary.must_skip = !reopened;
        }
        primary.since = ctx.now;
        self.log.readopt(epoch);
        primary.appending = self.log.committed();
        self.role = Role::Primary(primary);
        self.begin_epoch(ctx, previous);
        self.mark_dirty(ctx);
    }

    fn become_secondary(
        &mut self,
        ctx: &mut Context<'_>,
        role: Role,
        old_epoch: Epoch,
        entitled: bool,
    ) {
        match role {
            Role::Primary(mut primary) => {
                self.step_down(ctx, &mut primary, old_epoch);
                self.role = Role::Secondary(Secondary::default());
            }
            Role::Secondary(_) => self.role = Role::Secondary(Secondary::default()),
            Role::Learner(learner) => {
                // The metaserver names a learner only after its run was complete, so its copy is
                // complete.
                if learner.complete || entitled {
                    self.role = Role::Secondary(Secondary::default());
                }
            }
            // A member of a new or reopened set, or a recovered or sealed replica.
            Role::Outside => {
                if entitled {
                    self.role = Role::Secondary(Secondary::default());
                }
            }
        }
    }

    fn become_outsider(&mut self, ctx: &mut Context<'_>, role: Role, old_epoch: Epoch) {
        match role {
            Role::Primary(mut primary) => self.step_down(ctx, &mut primary, old_epoch),
            Role::Learner(learner) => {
                let primary = self.configuration.as_ref().map(|it| it.primary);
                if primary == Some(learner.primary) {
                    self.role = Role::Learner(learner);
                } else {
                    // The records are no complete copy, but a base for the next run.
                    self.base = self.base_of_run();
                    self.whole_from = None;
                }
            }
            Role::Secondary(_) | Role::Outside => {}
        }
    }

    /// An old primary resigns, and sends its clients to the new one.
    fn step_down(&mut self, ctx: &mut Context<'_>, primary: &mut Primary, old_epoch: Epoch) {
        self.tell_successor(ctx);
        self.refuse_everything(ctx, primary);
        let members: Vec<Member> = self
            .configuration
            .iter()
            .flat_map(|it| it.members())
            .filter(|&it| it != ctx.me)
            .collect();
        self.spread_resignation(ctx, old_epoch, members.into_iter());
    }

    /// Tells the new primary its role before a client comes to it. The metaserver's update may come
    /// later, and until then the new primary would send the client back.
    fn tell_successor(&self, ctx: &mut Context<'_>) {
        let Some(configuration) = self.configuration.clone() else { return };
        let Some(&link) = ctx.dialled.get(&configuration.primary) else { return };
        let set = self.set;
        let message = PeerMessage::Fenced { set, configuration };
        ctx.effect(WorkerEffect::SendPeer { link, lane: Lane::Set(set), message });
    }

    /// Resigns: this primary serves, sends and asks for nothing more in this epoch.
    pub fn resign(&mut self, ctx: &mut Context<'_>) {
        let epoch = self.epoch();
        let Role::Primary(primary) = &self.role else { return };
        if primary.phase == Phase::Resigned {
            return;
        }
        let followers: Vec<Member> = primary.followers.keys().copied().collect();
        if planted(Mutant::ReadsAfterResignation) {
            return self.spread_resignation(ctx, epoch, followers.into_iter());
        }
        let silent = Primary { phase: Phase::Resigned, ..Primary::new(ctx.now) };
        let role = std::mem::replace(&mut self.role, Role::Primary(Box::new(silent)));
        if let Role::Primary(mut primary) = role {
            self.refuse_everything(ctx, &mut primary);
        }
        self.spread_resignation(ctx, epoch, followers.into_iter());
        ctx.pending_work.followers_changed = true;
    }

    /// The writes that describe the old copy for a copy run (see the field `base`). The first one
    /// is the copy's last committed write: what it has above may never have been committed. If
    /// unfinished runs changed the copy, the newest write that each of them may have brought
    /// follows.
    fn base_of_run(&self) -> Vec<LogId> {
        let committed = self.log.committed();
        if planted(Mutant::BaseFromPrepared) && self.is_whole() {
            return self.log.id_of(self.log.prepared()).into_iter().collect();
        }
        if self.whole_from.is_some_and(|from| from <= committed) {
            return self.log.id_of(committed).into_iter().collect();
        }
        let mut base = self.base.clone();
        let newest = self.log.id_of(committed.max(self.settle_at.unwrap_or_default()));
        match newest {
            Some(newest) if base.last() == Some(&newest) => base,
            Some(newest) if (1..BASE_WRITES_MAX).contains(&base.len()) => {
                base.push(newest);
                base
            }
            Some(_) | None => Vec::new(),
        }
    }

    /// Prepares for a copy of everything up to `committed`. The records that are here are dropped
    /// if they are no base, or if they may be newer than the copy: the run would not replace them.
    pub(super) fn start_as_learner(
        &mut self,
        ctx: &mut Context<'_>,
        committed: Op,
        dedup: DedupSnapshot,
    ) {
        self.base = self.base_of_run();
        if self.base.last().is_some_and(|newest| newest.op > committed) {
            self.base.clear();
        }
        self.whole_from = None;
        self.log = Log::starting_at(committed, &dedup);
        self.watched = None;
        self.deletes = Default::default();
        self.dedup = Dedup::from_snapshot(dedup);
        self.expiries = Expiries::default();
        self.settle_at = Some(committed);
        self.remember(ctx);
        if self.base.is_empty() {
            self.clear(ctx);
        } else {
            let (set, dedup) = (self.set, self.dedup.snapshot());
            ctx.effect(StoreEffect::Rebase { set, at: committed, dedup });
        }
    }
}
