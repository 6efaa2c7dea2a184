//! The server registry: which servers belong to the cluster, which incarnation each of them runs,
//! and which links lead to them (rules 10, 11, 15 and 29).
//!
//! | file | state | subject |
//! |---|---|---|
//! | `membership` | the server list | joining, removing and forbidding servers |
//! | `links` | the control links | who sent a message, and how to reach a worker |
//! | `registration` | | validating a registration, issuing an incarnation, recording a death |
//! | `repeats` | the nonces of processes | giving a process the same incarnation again |
//! | `admission` | the pending registrations | whether a restarted server still has its data |
//!
//! The registry is the only writer of the ledger's server, disk and membership rows.
//!
//! Invariant: a server has at most one live incarnation, and only messages on that incarnation's
//! links have any effect. An incarnation is durable before its process learns of it.

mod admission;
mod links;
mod membership;
mod registration;
mod repeats;

use std::collections::BTreeMap;

use tandem_protocol::message::RegistrationRefusal;
use tandem_protocol::time::Time;
use tandem_protocol::types::{LinkId, ServerId, WorkerId};

use self::repeats::RegisteringProcesses;
use crate::state::{Ledger, ServerMap};

pub(crate) use admission::{
    PendingRegistration, RegistrationDecision, check_disk_generation, has_latest_data,
};
pub(crate) use links::ControlLink;
pub(crate) use registration::{check_workers, mark_dead, on_leaving, refuse};

#[derive(Clone, Debug, Hash)]
pub(crate) struct Registry {
    /// The servers in the cluster settings, each with whether the metaserver spawns it.
    configured: Vec<(ServerId, bool)>,
    /// `configured`, adjusted by the membership rows and sorted.
    listed: Vec<(ServerId, bool)>,
    /// Every open control link, registered or not.
    links: BTreeMap<LinkId, ControlLink>,
    /// The link to each worker of each server's live incarnation.
    worker_links: ServerMap<BTreeMap<WorkerId, LinkId>>,
    /// The registrations that have not been answered yet.
    pending: BTreeMap<LinkId, PendingRegistration>,
    processes: RegisteringProcesses,
    /// When this process first knew of a registered server.
    first_registration: Option<Time>,
    /// A server of an existing cluster was refused, because the ledger is empty.
    has_refused_as_empty: bool,
}

impl Registry {
    /// A registry with an empty server list. Call `configure` next.
    pub(crate) fn new(now: Time, ledger: &Ledger) -> Registry {
        Registry {
            configured: Vec::new(),
            listed: Vec::new(),
            links: BTreeMap::new(),
            worker_links: ServerMap::default(),
            pending: BTreeMap::new(),
            processes: RegisteringProcesses::new(ledger),
            first_registration: ledger.servers().next().map(|_| now),
            has_refused_as_empty: false,
        }
    }

    /// Takes over the pending registrations of the registry that this one replaces. Returns the
    /// links of that registry, which have to be added again.
    pub(crate) fn take_over(&mut self, previous: Registry) -> BTreeMap<LinkId, ControlLink> {
        self.pending = previous.pending;
        self.processes.take_over(previous.processes);
        previous.links
    }

    pub(crate) fn on_refused(&mut self, refusal: RegistrationRefusal) {
        self.has_refused_as_empty |= refusal == RegistrationRefusal::MetaserverEmpty;
    }

    pub(crate) fn has_refused_as_empty(&self) -> bool {
        self.has_refused_as_empty
    }

    pub(crate) fn first_registration(&self) -> Option<Time> {
        self.first_registration
    }
}
