//! Single faults of the metaservers in a healed cluster, where timing can be checked (rule 66).
//!
//! A standby that is cut off deposes nobody. After the loss of the active metaserver, another one
//! is active in time, and suspects no server, even if all servers are idle.

use tandem_protocol::majority::{MetaserverId, Term};
use tandem_protocol::message::ClusterRequest;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::driver::RandomDriver;
use crate::Node;
use crate::faults::majority::MajorityFault;
use crate::majority::MAJORITY;
use crate::rng::Rng;
use crate::stats::counts::Count;
use crate::world::World;

/// After the loss of the active metaserver, another one is active within this time.
const TAKEOVER_MAX: Span = Span::from_millis(1_800);

/// A metaserver without a quorum or a working disk has stepped down after this time.
const STEP_DOWN_MAX: Span = Span::from_millis(2_600);

/// After a takeover, every server has found the new metaserver within this time.
const REDIAL_MAX: Span = Span::from_millis(1_500);

/// By then, a server that has found it has sent a heartbeat, and any suspicion is logged.
const FIRST_HEARTBEATS: Span = Span::from_millis(300);

/// A fault outlasts all of these.
const FAULT_DURATION: Span = Span::from_millis(5_000);

/// Long enough for workers to become idle, and for every phase of their heartbeats to occur.
const REST_MAX: Span = Span::from_millis(3_000);

/// The invariant that a takeover counts no healthy server as failed.
const TAKEOVER_GRACE: &str = "takeover-grace";

/// How the active metaserver is lost.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outage {
    Crash,
    Pause,
    Partition,
    StalledDisk,
}

fn highest_term(world: &World) -> Option<Term> {
    world.metaservers.as_ref()?.rows.highest_term()
}

impl RandomDriver<'_> {
    pub(super) fn check_elections(&mut self, seed: u64) {
        let mut rng = Rng::new(seed.rotate_left(43) ^ 0x656c_6563_7469_6f6e);
        if let Some(active) = self.rest(&mut rng) {
            self.cut_off_standby(active, &mut rng);
        }
        for outage in [Outage::Crash, Outage::Pause, Outage::Partition, Outage::StalledDisk] {
            if let Some(active) = self.rest(&mut rng) {
                self.lose_active(active, outage);
                self.world.mend_all();
                self.settle();
            }
        }
        // The next term may have adopted the write to the stalled disk.
        if self.rest(&mut rng).is_some() {
            self.request_drain(false);
            self.settle();
        }
    }

    /// Lets some time pass, and returns the active metaserver if the run should continue.
    fn rest(&mut self, rng: &mut Rng) -> Option<MetaserverId> {
        self.world.metaservers.as_ref()?;
        self.wait_for(rng.span(Span::ZERO, REST_MAX));
        self.world.metaservers.as_ref()?.active.filter(|_| self.world.violation.is_none())
    }

    fn cut_off_standby(&mut self, active: MetaserverId, rng: &mut Rng) {
        let (term, active) = (highest_term(&self.world), Node::Metaserver(active));
        let mut standbys = self.world.needed_metaserver_nodes();
        standbys.retain(|&node| node != active);
        let Some(&standby) = rng.pick(&standbys) else { return };
        if rng.chance(500_000) {
            self.world.isolate(&[standby]);
        } else {
            self.world.cut(standby, active);
            self.world.cut(active, standby);
        }
        self.wait_for(FAULT_DURATION);
        self.world.mend_all();
        self.wait_for(TAKEOVER_MAX);
        if highest_term(&self.world) != term {
            let message = format!("{standby} was cut off, and has deposed the active metaserver");
            self.world.violate(MAJORITY, message);
        }
    }

    fn lose_active(&mut self, id: MetaserverId, outage: Outage) {
        let (node, term, began) =
            (Node::Metaserver(id), highest_term(&self.world), self.world.now());
        let mut takeover_max = TAKEOVER_MAX;
        let mut workers = self.world.servers.values().filter_map(|server| server.running.as_ref());
        let is_idle = workers.any(|running| running.worker.is_idle());
        match outage {
            Outage::Crash => {
                self.world.kill(node);
                self.keep_down(node, FAULT_DURATION);
            }
            Outage::Pause => self.world.freeze(node, FAULT_DURATION),
            Outage::Partition => self.world.isolate(&[node]),
            Outage::StalledDisk => {
                self.world.inject_majority_fault(MajorityFault::Stall(id, FAULT_DURATION));
                // Only a write reveals the stall.
                self.request_drain(true);
                if self.world.meta.disk.pending() == 0 {
                    return;
                }
                takeover_max = takeover_max + STEP_DOWN_MAX;
            }
        }
        self.wait(takeover_max, |world| {
            let problem =
                || format!("no takeover within {} ms: {outage:?}", takeover_max.as_millis());
            (highest_term(world) == term).then(problem)
        });
        let suspected = self.suspicions();
        self.await_redials(outage);
        self.check_suspicions(suspected, outage);
        self.wait_for((began + STEP_DOWN_MAX).since(self.world.now()));
        if outage == Outage::Partition && self.world.meta_process(node).is_some() {
            self.world.violate(MAJORITY, format!("{node} is isolated, and has stayed active"));
        }
        self.wait_for((began + FAULT_DURATION).since(self.world.now()));
        self.check_suspicions(suspected, outage);
        self.world.counts.add(Count::IdleTakeovers, is_idle.into());
    }

    fn request_drain(&mut self, drained: bool) {
        self.world.ask_metaserver(ClusterRequest::Drain { server: ServerId(1), drained });
    }

    fn await_redials(&mut self, outage: Outage) {
        self.wait(REDIAL_MAX, |world| {
            let server = world.servers.keys().find(|&&server| !world.is_attached(server))?;
            Some(format!("{server} has not found the new metaserver: {outage:?}"))
        });
        self.wait_for(FIRST_HEARTBEATS);
    }

    /// Checks that no server was suspected since the count was `before`.
    fn check_suspicions(&mut self, before: u64, outage: Outage) {
        if self.suspicions() > before {
            let message = format!("a healthy server is suspected after a takeover: {outage:?}");
            self.world.violate(TAKEOVER_GRACE, message);
        }
    }
}
