//! Admission of a server with a disk: whether it has its predecessor's data, and whether the
//! predecessor is dead (rules 10 and 11).
//!
//! ```text
//!   Enroll --> may the previous process still run? ---- yes --> wait
//!                     | no
//!              is this the server's latest disk? ------ yes --> admit in the predecessor's roles
//!                     | no
//!              do key sets need the latest disk? ------ yes --> wait
//!                     | no
//!                     +--> admit as an empty server
//! ```
//!
//! An incarnation number proves nothing by itself, because a snapshot of the disk has it too. So
//! the ledger also stores each disk's location, and its generation, a counter that grows while the
//! disk is written to. A process that holds the lock of the same directory on the same running
//! machine proves its predecessor dead. A process from any other location waits while the
//! predecessor responds.

use std::collections::BTreeSet;

use tandem_protocol::message::{
    DiskIdentity, Registration, RegistrationDelayReason, RegistrationRefusal, StoredKeySetReport,
    ToServer,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::{DiskRow, ServerRow};
use tandem_protocol::types::{
    DiskGeneration, Incarnation, KeySet, LinkId, Member, StateDirectoryId,
};

use super::Registry;
use super::registration::refuse;
use crate::context::ClusterStateRef;
use crate::effect::MetaEvent;
use crate::state::{Ledger, Outbox};

/// A registration that has not been answered yet.
#[derive(Clone, Debug, Hash)]
pub(crate) struct PendingRegistration {
    pub(crate) registration: Registration,
    pub(crate) disk: DiskIdentity,
    /// The key sets on the disk.
    pub(crate) sets: Vec<StoredKeySetReport>,
    /// The key sets of which the disk may lack acknowledged writes (rule 75).
    pub(crate) lost: BTreeSet<KeySet>,
    /// The last reason to wait that was sent to the process.
    reported_delay: Option<RegistrationDelayReason>,
}

impl PendingRegistration {
    pub(crate) fn new(
        registration: Registration,
        disk: DiskIdentity,
        sets: Vec<StoredKeySetReport>,
    ) -> PendingRegistration {
        PendingRegistration {
            registration,
            disk,
            sets,
            lost: BTreeSet::new(),
            reported_delay: None,
        }
    }

    /// Whether the process reports the configurations on its disk.
    pub(crate) fn has_configurations(&self) -> bool {
        self.sets.iter().any(|it| it.configuration.is_some())
    }
}

/// The decision on a pending registration.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RegistrationDecision {
    /// The process has the data of the server's latest incarnation.
    WithData,
    Empty,
    Delayed(RegistrationDelayReason),
}

impl Registry {
    pub(crate) fn enqueue(&mut self, link: LinkId, pending: PendingRegistration) {
        self.pending.insert(link, pending);
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = (LinkId, &PendingRegistration)> {
        self.pending.iter().map(|(&link, pending)| (link, pending))
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The live incarnations whose server has no new process waiting to register.
    pub(crate) fn possible_survivors(&self, ledger: &Ledger) -> impl Iterator<Item = Member> {
        let has_restarted = |id| self.pending.values().any(|it| it.registration.server == id);
        let live = ledger.live_servers().map(|row| row.entry.member());
        live.filter(move |member| !has_restarted(member.server))
    }

    /// Decides on the pending registrations, and admits at most one process of each server. All
    /// decisions are made before any takes effect, so that the order in which servers start after a
    /// power failure does not matter. `may_still_serve` is asked about unproven deaths.
    pub(crate) fn decide_admissions(
        &self,
        state: ClusterStateRef,
        may_still_serve: impl Fn(Member) -> bool,
    ) -> Vec<(LinkId, RegistrationDecision)> {
        // A surviving server may know that this metaserver's state is outdated (rule 17).
        let mut survivors = self.possible_survivors(state.ledger);
        if state.in_grace_period() && survivors.any(|it| !state.is_responsive(it)) {
            return Vec::new();
        }
        let mut decisions: Vec<_> = self
            .pending()
            .map(|(link, it)| (link, it.registration.server, decide(state, it, &may_still_serve)))
            .collect();
        decisions.sort_by_key(|(.., admission)| match admission {
            RegistrationDecision::WithData => 0,
            RegistrationDecision::Empty => 1,
            RegistrationDecision::Delayed(_) => 2,
        });
        let mut admitted = BTreeSet::new();
        decisions.retain(|&(_, server, admission)| match admission {
            RegistrationDecision::WithData | RegistrationDecision::Empty => admitted.insert(server),
            RegistrationDecision::Delayed(_) => !admitted.contains(&server),
        });
        decisions.into_iter().map(|(link, _, admission)| (link, admission)).collect()
    }

    /// Dequeues an admitted registration, and records its disk as the server's latest.
    pub(crate) fn admit(
        &mut self,
        ledger: &mut Ledger,
        link: LinkId,
    ) -> Option<PendingRegistration> {
        let pending = self.pending.remove(&link)?;
        let DiskIdentity { directory_id, generation } = pending.disk;
        ledger.put_disk(DiskRow { server: pending.registration.server, directory_id, generation });
        Some(pending)
    }

    /// Sends the reason for a delay, unless the process already has it.
    pub(crate) fn delay(
        &mut self,
        outbox: &mut Outbox,
        link: LinkId,
        delay: RegistrationDelayReason,
    ) {
        let Some(pending) = self.pending.get_mut(&link) else { return };
        if pending.reported_delay.replace(delay) != Some(delay) {
            outbox.log(MetaEvent::Delayed { server: pending.registration.server, delay });
            outbox.send(link, ToServer::Delayed(delay));
        }
    }

    /// Refuses the pending registrations that cannot help an outdated metaserver to catch up.
    pub(crate) fn refuse_pending_without_configurations(&mut self, outbox: &mut Outbox) {
        self.pending.retain(|&link, pending| {
            if !pending.has_configurations() {
                let refusal = RegistrationRefusal::MetaserverOutdated;
                outbox.send(link, ToServer::RegistrationRefused(refusal));
            }
            pending.has_configurations()
        });
    }
}

fn decide(
    state: ClusterStateRef,
    pending: &PendingRegistration,
    may_still_serve: impl Fn(Member) -> bool,
) -> RegistrationDecision {
    let Registration { server, inherits, .. } = pending.registration;
    let Some(latest) = state.ledger.server(server) else { return RegistrationDecision::Empty };
    let member = latest.entry.member();
    let known_disk = state.ledger.disk(server);
    let is_same_location =
        known_disk.is_some_and(|known| known.directory_id == pending.disk.directory_id);
    let is_proven_dead = latest.dead || is_same_location || planted(Mutant::NumberProvesDeath);
    if !is_proven_dead && may_still_serve(member) {
        return RegistrationDecision::Delayed(RegistrationDelayReason::Alive { member });
    }
    let is_rolled_back = known_disk.is_some_and(|known| pending.disk.generation < known.generation);
    if has_latest_data(latest, inherits) && (!is_rolled_back || planted(Mutant::OldDiskCounts)) {
        return RegistrationDecision::WithData;
    }
    // The server's own directory is empty, so its data cannot return.
    let is_wiped = is_same_location && inherits.is_none();
    let may_return = state.options.durable && !latest.fenced && !is_wiped;
    if may_return && state.ledger.is_member_of_any(member) {
        return RegistrationDecision::Delayed(RegistrationDelayReason::Needed { member });
    }
    RegistrationDecision::Empty
}

/// Whether a process with the data of `inherits` has every write that the latest incarnation
/// acknowledged. That also holds for the data that the latest incarnation started with: a process
/// stores its incarnation before it acknowledges anything, so the latest one acknowledged nothing.
pub(crate) fn has_latest_data(latest: &ServerRow, inherits: Option<Incarnation>) -> bool {
    let is_equivalent = |it| latest.entry.incarnation == it || latest.inherits.contains(&it);
    inherits.is_some_and(is_equivalent) && !latest.fenced
}

/// Records the reported generation of a server's disk. If the generation has decreased, the machine
/// was rolled back while it ran and would serve stale data, so the server is refused.
pub(crate) fn check_disk_generation(
    ledger: &mut Ledger,
    outbox: &mut Outbox,
    link: LinkId,
    member: Member,
    generation: DiskGeneration,
) {
    let server = member.server;
    match ledger.disk(server) {
        // After a rebuild, the location of a running server's disk is unknown.
        None => ledger.put_disk(DiskRow {
            server,
            directory_id: StateDirectoryId::default(),
            generation,
        }),
        Some(known) if generation < known.generation => {
            refuse(outbox, link, server, RegistrationRefusal::Superseded);
            outbox.log(MetaEvent::RolledBack { member });
        }
        Some(_) => ledger.raise_generation(server, generation),
    }
}
