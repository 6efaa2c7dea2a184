//! Handles the metaserver's messages: registration, view updates, queries and commands.

use tandem_protocol::message::{FEATURE_FIELD_TTLS, RegistrationRefusal, ToMeta, ToServer};
use tandem_protocol::time::Time;
use tandem_protocol::types::{ClusterId, Epoch, KeySet, Member, Op};
use tandem_protocol::view::{SetEntry, View, ViewUpdate};

use super::Worker;
use super::view::changes_servers;
use crate::effect::{WorkerEffect, WorkerEvent};
use crate::replica::{RemovalCause, Replica, TtlClockReading};

impl Worker {
    /// The control link is up: sends the registration, and everything that may have been lost.
    pub(super) fn on_meta_up(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.meta.on_up(now);
        // This metaserver may not know that the floor was lowered. If it does, it repeats that.
        self.limits.min_write_copies =
            self.limits.min_write_copies.max(self.configured_write_floor);
        if let Some(message) = self.startup.registration(self.storage.disk()) {
            effects.push(WorkerEffect::SendMeta { message });
        }
        if self.me.is_some() {
            self.report_clock(now, effects);
            self.storage.report_all(&self.meta, effects);
        }
        self.for_each_replica(now, effects, Replica::on_meta_up);
    }

    pub(super) fn on_meta_message(
        &mut self,
        now: Time,
        message: ToServer,
        effects: &mut Vec<WorkerEffect>,
    ) {
        self.meta.on_message(now);
        match message {
            ToServer::Registered { member, cluster, view } => {
                self.on_registered(now, member, cluster, &view, effects);
            }
            ToServer::RegistrationRefused(reason) => effects.push(on_refused(reason)),
            ToServer::Delayed(delay) => {
                effects.push(WorkerEffect::Log { note: WorkerEvent::Delayed { delay } });
            }

            ToServer::Update(update) => self.on_view_update(now, &update, effects),
            ToServer::SizeLimits(sizes) => self.policy.sizes = sizes.smaller(self.limits.sizes()),
            ToServer::Keys(rules) => self.policy.key_rules = rules,
            ToServer::CommonFeatures(features) => {
                self.policy.has_field_ttls = features & FEATURE_FIELD_TTLS != 0;
            }
            ToServer::WriteFloor(floor) => {
                if std::mem::replace(&mut self.limits.min_write_copies, floor) > floor {
                    self.for_each_replica(now, effects, Replica::on_write_floor_lowered);
                }
            }
            ToServer::Clock { now: time, origin, source } => {
                self.on_clock_reading(now, TtlClockReading { time, origin }, source, effects);
            }
            // See `record_activity`.
            ToServer::HeartbeatEcho { .. } => {}
            // The driver handles these.
            ToServer::Access(_)
            | ToServer::Settings(_)
            | ToServer::OverQuota(_)
            | ToServer::FullNamespaces(_)
            | ToServer::NamespaceExcess(_)
            | ToServer::Replicas(_)
            | ToServer::Voters(_)
            | ToServer::Scrub(_)
            | ToServer::Restart => {}

            ToServer::Probe { nonce, suspect, sets } => {
                let replicas = sets.iter().filter_map(|&(set, _)| self.replica(set));
                let reports = replicas.map(|replica| replica.probe(now, suspect)).collect();
                let message = ToMeta::ProbeAnswer { nonce, reports };
                effects.push(WorkerEffect::SendMeta { message });
            }
            ToServer::ReportState { round } => self.send_state_report(now, round, effects),
            ToServer::ConfirmRemoval { nonce, member, sets } => {
                let sets = self.poll_replicas(&sets, now, effects, |it, ctx, epoch| {
                    it.confirm_removal(ctx, epoch, member, RemovalCause::Unresponsive)
                });
                effects.extend(removal_confirmed(nonce, member, sets));
            }
            ToServer::ConfirmLeave { nonce, member, sets } => {
                let sets = self.poll_replicas(&sets, now, effects, |it, ctx, epoch| {
                    it.confirm_removal(ctx, epoch, member, RemovalCause::Leaving)
                });
                effects.extend(removal_confirmed(nonce, member, sets));
            }

            ToServer::Copy { recovery, learner, sets } => {
                for (set, epoch) in sets {
                    self.with_replica(set, now, effects, |it, ctx| {
                        it.add_learner(ctx, epoch, learner, recovery);
                    });
                }
            }
            ToServer::CancelCopy { learner, sets } => {
                self.cancel_copies(now, learner, sets, effects)
            }
            ToServer::DropCopy { last_run, sets } => {
                for (set, epoch) in sets {
                    self.with_replica(set, now, effects, |it, ctx| {
                        it.drop_copy(ctx, epoch, last_run)
                    });
                }
            }
            ToServer::HandOver { to, sets } => {
                for (set, epoch) in sets {
                    self.with_replica(set, now, effects, |it, ctx| it.hand_over(ctx, epoch, to));
                }
            }
            ToServer::Resign { sets } => {
                for (set, epoch) in sets {
                    self.with_replica(set, now, effects, |it, ctx| it.resign(ctx, epoch));
                }
            }
            ToServer::Changed { set, outcome: Ok(configuration), .. } => {
                self.view.learn(set, &configuration);
                self.with_replica(set, now, effects, |it, ctx| it.learn(ctx, &configuration));
            }
            ToServer::Changed { id, set, outcome: Err(refusal) } => {
                self.with_replica(set, now, effects, |it, ctx| {
                    it.on_change_refused(ctx, id, refusal);
                });
            }
            ToServer::NotInTarget { sets } => self.on_not_in_target(now, sets, effects),
            ToServer::Seal { seal, committed } => {
                self.with_replica(seal.set, now, effects, |it, ctx| it.seal(ctx, seal, committed));
            }
            // The metaserver repeats this request until it is confirmed (rule 12).
            ToServer::RecoverStaleReplica { set, epoch, loss_epoch } => {
                let is_durable = self
                    .with_replica(set, now, effects, |it, ctx| it.keep_for(ctx, epoch, loss_epoch));
                if is_durable == Some(true) {
                    let message = ToMeta::StaleReplicaKept { set, loss_epoch };
                    effects.push(WorkerEffect::SendMeta { message });
                }
            }

            ToServer::Released => {
                self.shutdown.on_released();
                self.continue_leaving(now, effects);
            }
            ToServer::Quiesce => self.quiesce(now, effects),
            ToServer::Halt => self.shutdown.halt(effects),
        }
    }

    fn on_registered(
        &mut self,
        now: Time,
        member: Member,
        cluster: ClusterId,
        view: &View,
        effects: &mut Vec<WorkerEffect>,
    ) {
        if self.me.is_some() {
            return;
        }
        self.start(now, member, view);
        self.view.set_cluster(cluster);
        self.meta.schedule_heartbeat(now);
        let view = self.view().clone();
        let clock = self.clock.clock();
        effects.push(WorkerEffect::Registered { member, cluster, view: view.clone(), clock });
        effects.push(WorkerEffect::ViewChanged { view: view.clone() });
        self.learn_configurations(now, &view.sets, effects);
        self.report_clock(now, effects);
        self.storage.report_space(&self.meta, effects);
        self.report_stale_replicas(&view.sets, effects);
        self.report_restores(&view.sets, effects);
    }

    fn on_view_update(&mut self, now: Time, update: &ViewUpdate, effects: &mut Vec<WorkerEffect>) {
        if self.me.is_none() {
            return;
        }
        self.view.merge(update, effects);
        for resigned in &update.resigned {
            self.with_replica(resigned.set, now, effects, |it, ctx| {
                it.on_resignation(ctx, resigned.epoch, resigned.member);
            });
        }
        self.learn_configurations(now, &update.sets, effects);
        self.report_stale_replicas(&update.sets, effects);
        self.report_restores(&update.sets, effects);
        if changes_servers(update) {
            // A proof of death ends the promises to that server.
            self.for_each_replica(now, effects, Replica::try_open);
        }
    }

    /// Passes configurations to their replicas. The first call also ends the recovery of all
    /// replicas, because it carries every configuration that the metaserver knows.
    fn learn_configurations(
        &mut self,
        now: Time,
        entries: &[SetEntry],
        effects: &mut Vec<WorkerEffect>,
    ) {
        for entry in entries {
            if let Some(configuration) = &entry.configuration {
                self.with_replica(entry.set, now, effects, |it, ctx| it.learn(ctx, configuration));
            }
        }
        self.replicas.for_each(Replica::finish_recovery);
    }

    /// Stops copying `sets` to `learner`, and confirms that where it is final (rule 5).
    fn cancel_copies(
        &mut self,
        now: Time,
        learner: Member,
        sets: Vec<KeySet>,
        effects: &mut Vec<WorkerEffect>,
    ) {
        let cancel = |set| {
            let epoch =
                self.with_replica(set, now, effects, |it, ctx| it.remove_learner(ctx, learner));
            Some((set, epoch??))
        };
        let sets: Vec<_> = sets.into_iter().filter_map(cancel).collect();
        if let Some(me) = self.me.filter(|_| !sets.is_empty()) {
            // An unused id: all earlier runs have lower ones, and all later runs higher ones.
            let last_run = self.counters.next_resync(me);
            let message = ToMeta::CopyCancelled { learner, last_run, sets };
            effects.push(WorkerEffect::SendMeta { message });
        }
    }

    /// `sets` are now placed on other servers. Requests the removal of this server's secondaries.
    fn on_not_in_target(
        &mut self,
        now: Time,
        mut sets: Vec<(KeySet, Epoch)>,
        effects: &mut Vec<WorkerEffect>,
    ) {
        sets.retain(|&(set, epoch)| {
            self.with_replica(set, now, effects, |it, ctx| it.on_not_in_target(ctx, epoch))
                == Some(true)
        });
        if !sets.is_empty() {
            effects.push(WorkerEffect::SendMeta { message: ToMeta::RequestRemoval { sets } });
        }
    }
}

/// A refusal ends the process, unless the metaserver's state is older than this server's. This
/// server may then hold the only copy of its data, so it keeps serving and waits for a metaserver
/// with a newer state.
fn on_refused(reason: RegistrationRefusal) -> WorkerEffect {
    match reason {
        RegistrationRefusal::MetaserverEmpty | RegistrationRefusal::MetaserverOutdated => {
            WorkerEffect::Log { note: WorkerEvent::MetaserverIgnored { reason } }
        }
        RegistrationRefusal::UnknownServer
        | RegistrationRefusal::OtherCluster { .. }
        | RegistrationRefusal::WorkerCount { .. }
        | RegistrationRefusal::Superseded => WorkerEffect::Deposed { reason },
    }
}

/// The reply to a removal query, if any primary confirmed it.
fn removal_confirmed(
    nonce: u64,
    member: Member,
    sets: Vec<(KeySet, Epoch, Op)>,
) -> Option<WorkerEffect> {
    let is_confirmed = !sets.is_empty();
    let message = ToMeta::RemovalConfirmed { nonce, member, sets };
    is_confirmed.then_some(WorkerEffect::SendMeta { message })
}
