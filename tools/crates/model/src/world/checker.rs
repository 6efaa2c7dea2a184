//! The safety checks of every state: the simulator's invariants, and a trial read at every server.

use tandem_protocol::message::Reply;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Position, Value};
use tandem_sim::invariants::Invariants;
use tandem_sim::oracle::{Fact, GroundTruth};

use crate::search::ModelViolation;
use crate::world::server::ModelServer;

/// The one key set of every world.
pub const SET: KeySet = KeySet(0);

/// The one key that clients write and read.
pub const KEY: Key = Key::from_static(b"k");

/// The ground truth about all processes, and the invariants.
#[derive(Clone, Debug, Default, Hash)]
pub struct SafetyChecker {
    pub truth: GroundTruth,
    invariants: Invariants,
    /// The last write that was acknowledged to a client.
    acknowledged: Op,
}

impl SafetyChecker {
    /// Checks a fact against the properties, and adds it to the truth.
    pub fn record(&mut self, fact: &Fact<'_>) -> Result<(), ModelViolation> {
        // Operations take no time here, and their order is that of the facts.
        let checked = self.invariants.check(Time(0), fact, &self.truth);
        checked.map_err(|it| ModelViolation { property: it.invariant, message: it.message })?;
        if let Fact::Opened { process, epoch, .. } = *fact {
            self.check_opening(process, epoch)?;
        }
        if let Fact::Answered { answer: Reply::Written { position, .. }, .. } = *fact {
            self.acknowledged = self.acknowledged.max(position.op);
        }
        self.truth.add(fact);
        if let Fact::Ended { .. } = *fact {
            let message = self.invariants.linearizable.finish(&self.truth);
            message.map_err(|message| ModelViolation { property: "linearizable", message })?;
        }
        Ok(())
    }

    /// A committed write may have been read, so every primary that opens must have it.
    fn check_opening(
        &self,
        process: tandem_sim::Process,
        epoch: tandem_protocol::types::Epoch,
    ) -> Result<(), ModelViolation> {
        // A primary may open in an epoch that has passed; without a lease it answers no reads.
        if self.truth.configurations.get(&SET).map(|it| it.epoch) != Some(epoch) {
            return Ok(());
        }
        let tracked = self.truth.replicas.get(&(process, SET));
        let positions = self.truth.committed.get(&SET).into_iter().flat_map(|it| it.keys());
        for &(_, op) in positions {
            if !tracked.is_some_and(|tracked| tracked.holds(op)) {
                let message =
                    format!("{process:?} opened in {epoch} without {op}, a committed write");
                return Err(ModelViolation { property: "committed-kept", message });
            }
        }
        Ok(())
    }

    /// Checks the reply that a read would get from a server now.
    pub fn check_read(&self, server: usize, answer: &Reply) -> Result<(), ModelViolation> {
        let (position, found) = match answer {
            Reply::Found { position, value, .. } => (*position, Some(value)),
            Reply::Absent { position } => (*position, None),
            _ => return Ok(()),
        };
        let name = server + 1;
        let fault = |property, message: &str| {
            let message = format!("s{name} answers a read with {found:?} at {position}, {message}");
            Err(ModelViolation { property, message })
        };
        if position.op < self.acknowledged {
            let message = format!("but {} is acknowledged", self.acknowledged);
            return fault("read-everywhere", &message);
        }
        let right = self.value_at(position);
        if found != right.as_ref() {
            return fault("read-everywhere", &format!("where it is {right:?}"));
        }
        let latest = self.truth.configurations.get(&SET).map(|it| it.epoch);
        if latest < Some(position.epoch) {
            return fault("read-everywhere", "an epoch that does not exist");
        }
        Ok(())
    }

    /// A member that knows its latest configuration must act in it, as primary or as secondary.
    pub fn check_role(&self, node: &ModelServer) -> Result<(), ModelViolation> {
        let Some(replica) = node.worker.replica(SET) else { return Ok(()) };
        let Some(latest) = self.truth.configurations.get(&SET) else { return Ok(()) };
        let named = latest.epoch == replica.epoch() && latest.contains(node.member);
        if !named || replica.is_primary() || replica.is_secondary() {
            return Ok(());
        }
        let message = format!("{} is named in {} and is no member", node.member, latest.epoch);
        Err(ModelViolation { property: "members-hold", message })
    }

    /// A secondary that follows its primary has prepared nothing that the primary has not.
    pub fn check_log(
        &self,
        primary: &ModelServer,
        secondary: &ModelServer,
    ) -> Result<(), ModelViolation> {
        let (Some(leads), Some(follows)) =
            (primary.worker.replica(SET), secondary.worker.replica(SET))
        else {
            return Ok(());
        };
        let one_epoch = leads.is_primary() && leads.epoch() == follows.epoch();
        let (known, held) = (leads.log().prepared(), follows.log().prepared());
        if !one_epoch || !follows.has_joined() || held <= known {
            return Ok(());
        }
        let message = format!(
            "{} holds {held} in {}, and its primary prepared no more than {known}",
            secondary.member,
            follows.epoch()
        );
        Err(ModelViolation { property: "prepared-prefix", message })
    }

    /// A member's store matches the writes up to its commit point. (Chunks of a copy may be ahead
    /// of that point for a while.)
    pub fn check_store(&self, node: &ModelServer) -> Result<(), ModelViolation> {
        let Some(replica) = node.worker.replica(SET) else { return Ok(()) };
        let Some(tracked) = self.truth.replicas.get(&(node.process, SET)) else { return Ok(()) };
        let position = replica.position();
        let is_member = replica.is_primary() || replica.is_secondary();
        if !is_member || tracked.run.is_some() || tracked.applied > position.op {
            return Ok(());
        }
        let found = node.engine.get(SET, &KEY).map(|it| it.value);
        let right = self.value_at(position);
        if found == right {
            return Ok(());
        }
        let member = node.member;
        let message = format!("{member} stores {found:?} at {position}, where it is {right:?}");
        Err(ModelViolation { property: "stores-agree", message })
    }

    /// The key's value after the committed writes up to a position.
    fn value_at(&self, position: Position) -> Option<Value> {
        let first = (position.loss_epoch, Op(0));
        let last: (LossEpoch, Op) = (position.loss_epoch, position.op);
        let mut writes = self.truth.committed.get(&SET)?.range(first..=last);
        writes.next_back().and_then(|(_, write)| write.changes.first()?.value.clone())
    }
}
