//! The fault budget: which server may lose its data now.
//!
//! The guarantees end when the last replica of a key set is lost. So a server may lose its data
//! only while every key set keeps another safe member. A member is safe if:
//!
//! - it is alive, has no planned crash, and was not asked to stop;
//! - it is in the durable configuration, and in the one that the metaserver has decided on but may
//!   not have persisted;
//! - the metaserver does not suspect it, is not asking its primary about it, and is not looking for
//!   its successor.
//!
//! Partitions, pauses and message loss are always within the budget.

use tandem_protocol::types::{Configuration, KeySet, Member, ServerId};
use tandem_protocol::view::SetState;

use crate::Node;
use crate::faults::Fault;
use crate::faults::lasting::LastingFault;
use crate::world::World;

impl World {
    /// Whether a fault may be injected now.
    #[must_use]
    pub fn is_within_budget(&self, fault: Fault) -> bool {
        match fault {
            Fault::Kill(Node::Server(victim))
            | Fault::Wipe(victim)
            | Fault::KillSoon(Node::Server(victim), _) => self.may_lose(victim),
            Fault::PutBack(victim) => self.may_put_back(victim),
            Fault::DamageLog(victim) => self.may_damage(victim),
            Fault::Clone(server) => !self.settings.spawn && self.has_old_image(server),
            // A rebuild needs a server that knows the cluster.
            Fault::LoseState { .. } => self.lost_state.is_none() && self.has_witness_besides(None),
            Fault::Destroy(server) | Fault::Fence(Member { server, .. }) => {
                self.lost_state.is_none() || self.has_witness_besides(Some(server))
            }
            Fault::Majority(fault) => self.allows_majority_fault(fault),
            Fault::Power | Fault::Reboot(_) => self.settings.durable,
            Fault::Start(node) => !self.is_dead_for_good(node),
            // The data of these servers is out of reach for as long as the fault lasts.
            Fault::Lasting(
                LastingFault::DeadServer(victim)
                | LastingFault::HungDisk(victim)
                | LastingFault::CutFromMetaservers(victim),
            ) => self.may_lose(victim),
            Fault::Lasting(LastingFault::DeadMetaserver(_)) => self.majority_obstacle().is_none(),
            // The last servers cannot leave: no other server would hold their data. During a
            // rebuild, a server that stops may be the last one that knows the cluster.
            Fault::Stop(server) => {
                self.lost_state.is_none()
                    && self.servers.keys().all(|&it| it == server || !self.is_leaving(it))
                    && self.is_staying(server)
            }
            _ => true,
        }
    }

    fn has_witness_besides(&self, victim: Option<ServerId>) -> bool {
        let mut others = self.servers.values().filter(|it| Some(it.id) != victim);
        others.any(|it| it.member().is_some() && self.is_staying(it.id))
    }

    fn may_lose(&self, victim: ServerId) -> bool {
        let born = self.meta.disk.cluster().is_some_and(|row| row.initialized);
        born && self.meta.disk.sets().all(|row| {
            let durable = row.configuration.as_ref();
            durable.is_some_and(|durable| {
                let mut others = durable.members().filter(|member| member.server != victim);
                others.any(|member| self.is_safe(row.set, member))
            })
        })
    }

    /// Whether a server has an image whose generation shows that it is old.
    fn has_old_image(&self, server: ServerId) -> bool {
        let image = self.servers.get(&server).and_then(|node| node.image.as_ref());
        image.is_some_and(|image| Some(image.generation) < self.meta.disk.age(server))
    }

    /// Whether the victim has an image whose generation shows that it is old, and may lose writes.
    ///
    /// A rollback to after the last persisted generation exceeds every budget, because it cannot be
    /// detected.
    fn may_put_back(&self, victim: ServerId) -> bool {
        self.has_old_image(victim) && self.may_damage(victim)
    }

    /// Whether every key set has another member whose disk has all writes that it acknowledged. If
    /// the victim is down, that member's server may be down too.
    fn may_damage(&self, victim: ServerId) -> bool {
        if self.alive_at(Node::Server(victim)).is_some() {
            return self.may_lose(victim);
        }
        // A replacement disk has a later incarnation too, but no replica.
        let keeps = |set: KeySet, member: Member| {
            let node = self.servers.get(&member.server).filter(|_| member.server != victim);
            let server_disk = node.and_then(|it| it.server_disk.as_ref());
            server_disk.is_some_and(|disk| {
                disk.incarnation >= Some(member.incarnation) && disk.commit_revision(set).is_some()
            })
        };
        let decided = self.meta.disk.pending() == 0;
        decided
            && self.meta.disk.sets().all(|row| {
                row.configuration
                    .as_ref()
                    .is_some_and(|it| it.members().any(|member| keeps(row.set, member)))
            })
    }

    /// Whether `set` keeps the replica of `member`, whatever the metaserver is deciding now.
    fn is_safe(&self, set: KeySet, member: Member) -> bool {
        let doomed = self.running(member.server).is_none_or(|it| it.triggers.crash_after.is_some());
        if doomed || !self.truth.is_alive(member) || !self.is_staying(member.server) {
            return false;
        }
        let keeps = |decided: Option<&Configuration>| decided.is_some_and(|it| it.contains(member));
        match &self.meta.running {
            Some(meta) => keeps(meta.machine.decided(set)) && !meta.machine.doubts(set, member),
            // The next term of a majority may adopt these. Other stores have dropped them.
            None => self.meta.disk.pending_rows(set).all(|row| keeps(row.configuration.as_ref())),
        }
    }

    /// A server that runs and was not asked to stop.
    fn is_staying(&self, server: ServerId) -> bool {
        self.alive_at(Node::Server(server)).is_some() && !self.is_leaving(server)
    }

    /// A server that runs and was asked to stop.
    pub(crate) fn is_leaving(&self, server: ServerId) -> bool {
        let process = self.alive_at(Node::Server(server));
        process
            .zip(self.fault_state.as_ref())
            .is_some_and(|(it, fault_state)| fault_state.leaving.contains(&it))
    }

    /// Whether the metaserver and the members agree that every key set has all its replicas.
    #[must_use]
    pub fn is_fully_replicated(&self) -> bool {
        let Some(meta) = &self.meta.running else { return false };
        let mut sets = self.meta.disk.sets().peekable();
        let copies = usize::from(self.settings.copies);
        sets.peek().is_some()
            && sets.all(|row| {
                let Some(configuration) = &row.configuration else { return false };
                row.state == SetState::Available
                    && configuration.copies() >= copies
                    && meta.machine.decided(row.set) == Some(configuration)
                    && self.members_agree(row.set, configuration)
            })
    }

    /// Whether replication is complete and no server is about to stop.
    pub(super) fn is_at_rest(&self) -> bool {
        self.is_fully_replicated()
            && self.clones.is_empty()
            && self.servers.keys().all(|&it| self.is_staying(it))
    }

    /// Once replication is complete, the loss of a key set is a violation again.
    pub(super) fn end_disaster_if_replicated(&mut self) {
        if self.fault_state.as_ref().is_some_and(|it| it.may_lose_sets)
            && self.is_fully_replicated()
            && let Some(fault_state) = &mut self.fault_state
        {
            fault_state.may_lose_sets = false;
        }
    }

    /// The running servers that have a complete replica of `set`, however stale.
    pub(super) fn holders_of_old_replica(&self, set: KeySet) -> Vec<ServerId> {
        let replica = |server| self.running(server)?.worker.replica(set)?.stale_log_end();
        self.servers.keys().copied().filter(|&it| replica(it).is_some()).collect()
    }

    /// Whether every member is alive and acts in this configuration, and the primary has opened.
    #[must_use]
    pub fn members_agree(&self, set: KeySet, configuration: &Configuration) -> bool {
        configuration.members().all(|member| {
            let running = self.running(member.server).filter(|it| it.member == Some(member));
            let replica = running.and_then(|it| it.worker.replica(set));
            replica.is_some_and(|replica| {
                let right_role = if member == configuration.primary {
                    replica.base().is_some()
                } else {
                    replica.is_secondary()
                };
                replica.epoch() == configuration.epoch && right_role
            })
        })
    }
}
