//! Startup: the registration of the process, and the data that it found on disk (rules 10, 11
//! and 75).

use std::collections::BTreeSet;

use tandem_protocol::message::{DiskIdentity, Registration, StoredKeySetReport, ToMeta};
use tandem_protocol::types::{Incarnation, KeySet, Member, ServerId};

use crate::recovered_replica::RecoveredReplica;

/// The state of a worker before registration, and the facts about its start that it reports later.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WorkerStartupState {
    /// Sent on every new control link until it is answered. Only worker 0 has one.
    registration: Option<Registration>,
    /// Sent with the registration.
    stored: Vec<StoredKeySetReport>,
    /// The key sets of which the disk may lack acknowledged writes. Sent with the registration.
    lost: Vec<KeySet>,
    /// The recovered replicas, until the process is registered.
    recovered: Vec<RecoveredReplica>,
    /// The previous incarnation, and the Unix time in seconds of its last write to the disk.
    previous: Option<(Incarnation, i64)>,
    /// The key sets of which the previous incarnation was a member.
    previous_sets: BTreeSet<KeySet>,
    pid: u32,
}

impl WorkerStartupState {
    pub fn new(
        recovered: Vec<RecoveredReplica>,
        stored: Vec<StoredKeySetReport>,
        previous: Option<(Incarnation, i64)>,
    ) -> WorkerStartupState {
        let previous_sets = BTreeSet::new();
        WorkerStartupState {
            registration: None,
            stored,
            lost: Vec::new(),
            recovered,
            previous,
            previous_sets,
            pid: 0,
        }
    }

    /// Makes this worker responsible for registering the process.
    pub fn register_with(&mut self, registration: Registration, lost: Vec<KeySet>) {
        self.lost = lost;
        self.pid = registration.process;
        self.registration = Some(registration);
    }

    /// The message that registers the process, while its registration is unanswered.
    pub fn registration(&self, disk: Option<DiskIdentity>) -> Option<ToMeta> {
        let registration = self.registration.clone()?;
        Some(match disk {
            Some(disk) if self.lost.is_empty() => {
                ToMeta::RegisterWithSets { registration, disk, sets: self.stored.clone() }
            }
            Some(disk) => {
                let sets = self.stored.clone();
                let lost = self.lost.clone();
                ToMeta::RegisterAfterLoss { registration, disk, sets, lost }
            }
            None => ToMeta::Register(registration),
        })
    }

    /// Ends the startup of `server`, and returns its recovered replicas.
    pub fn finish(&mut self, server: ServerId) -> Vec<RecoveredReplica> {
        self.registration = None;
        self.stored = Vec::new();
        self.lost = Vec::new();
        if let Some((incarnation, _)) = self.previous {
            let was_member = |replica: &&RecoveredReplica| {
                let configuration = replica.persistent_state.configuration.as_ref();
                configuration.is_some_and(|it| it.contains(Member { server, incarnation }))
            };
            self.previous_sets =
                self.recovered.iter().filter(was_member).map(|it| it.set).collect();
        }
        std::mem::take(&mut self.recovered)
    }

    /// The process id that this worker registered, or 0 if another worker registered the process.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// The Unix time in seconds of the last write to the recovered replica of `set`. It is known
    /// only if the previous incarnation was a member: other replicas may be older than the disk.
    pub fn last_write(&self, set: KeySet) -> Option<i64> {
        self.previous.filter(|_| self.previous_sets.contains(&set)).map(|(_, time)| time)
    }
}
