//! The ages of the servers' disks, and when they are persisted (rule 10).
//!
//! Every busy server reports a new age each second. The ledger has it at once, so a running
//! metaserver always compares a disk with the newest age. Persisting is batched: the ages of all
//! servers share one transaction every `AGES_EVERY`, or join an earlier transaction.

use tandem_protocol::message::{RegistrationRefusal, ToServer};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::DiskRow;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Age, LinkId, Member, Place, ServerId};

use super::MetaServer;
use crate::effect::MetaNote;

/// The shortest interval between two transactions that hold only ages, and so the longest time for
/// which an age is in memory alone. It widens the window in which a rollback goes unnoticed after
/// the metaserver and a server have crashed together.
const AGES_EVERY: Span = Span::from_millis(5_000);

impl MetaServer {
    /// Records the age of a server's disk. If it is older than the last one, the machine was rolled
    /// back while it ran, and serves old data: the server is refused.
    pub(super) fn on_aged(&mut self, link: LinkId, member: Member, age: Age) -> bool {
        let server = member.server;
        match self.ledger.disk(server) {
            // After a rebuild the place of a running server is not known.
            None => self.ledger.put_disk(DiskRow { server, place: Place::default(), age }),
            Some(known) if age < known.age => {
                self.send(link, ToServer::RegistrationRefused(RegistrationRefusal::Superseded));
                self.note(MetaNote::WentBack { member });
            }
            Some(_) => self.ledger.raise_age(server, age),
        }
        false
    }

    /// When the ages that are only in memory have to be persisted; none if there are none.
    pub(super) fn ages_deadline(&self) -> Option<Time> {
        let is_pending = self.ledger.has_deferred_ages() && !planted(Mutant::AgesStayInMemory);
        is_pending.then_some(self.ages_due_at)
    }

    /// Adds the deferred ages to this handler's transaction, if they are due or if there is a
    /// transaction anyway.
    pub(super) fn persist_ages(&mut self, now: Time) {
        let is_due = self.ages_deadline().is_some_and(|at| at <= now);
        if is_due || (self.ledger.has_deferred_ages() && self.ledger.is_dirty()) {
            self.ledger.release_ages();
            self.ages_due_at = now + AGES_EVERY;
        }
    }

    /// The newest age of each server's disk, durable or not.
    pub fn disk_ages(&self) -> impl Iterator<Item = (ServerId, Age)> {
        self.ledger.disks().map(|row| (row.server, row.age))
    }
}
