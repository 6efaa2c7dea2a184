//! Restarted servers, and the contents of their disks.

use tandem_protocol::message::{DiskIdentity, Registration, StoredKeySetReport};
use tandem_protocol::types::{Configuration, Incarnation, KeySet, Member};

use super::RebuildBlocker;

/// A restarted process that is waiting to register.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct RestartedServer {
    pub registration: Registration,
    /// `None` if the server persists nothing, or runs an older version that does not report it.
    pub memory: Option<(DiskIdentity, Vec<StoredKeySetReport>)>,
}

impl RestartedServer {
    /// # Errors
    /// The report is invalid, which is a protocol violation.
    pub fn check(&self) -> Result<(), &'static str> {
        let sets = self.memory.iter().flat_map(|(_, sets)| sets);
        if !sets.clone().is_sorted_by(|one, next| one.set < next.set) {
            return Err("disk report has duplicate or unordered key sets");
        }
        let high = |number: u64| number > u64::MAX / 2;
        let configurations = sets.filter_map(|it| it.configuration.as_ref());
        if configurations.clone().any(|it| high(it.epoch.0))
            || self.incarnations().any(|it| high(it.0))
        {
            return Err("disk report has a counter out of range");
        }
        if configurations.clone().any(super::has_duplicate_server) {
            return Err("disk report has an invalid configuration");
        }
        Ok(())
    }

    /// Every incarnation that appears on the disk.
    pub(super) fn incarnations(&self) -> impl Iterator<Item = Incarnation> {
        let sets = self.memory.iter().flat_map(|(_, sets)| sets);
        let members =
            sets.filter_map(|it| it.configuration.as_ref()).flat_map(Configuration::members);
        members.map(|it| it.incarnation).chain(self.registration.inherits)
    }

    pub(super) fn stored(&self, set: KeySet) -> Option<&StoredKeySetReport> {
        let (_, sets) = self.memory.as_ref()?;
        sets.get(sets.binary_search_by_key(&set, |it| it.set).ok()?)
    }

    /// A lower bound on the cluster's number of key sets.
    pub(super) fn key_sets_min(&self) -> usize {
        let mut sets = self.memory.iter().flat_map(|(_, sets)| sets);
        let last = sets.rfind(|it| it.configuration.is_some());
        last.map_or(0, |it| usize::from(it.set.0) + 1)
    }

    /// The member whose data the process has, if it reports one.
    pub(super) fn member(&self) -> Option<Member> {
        let Registration { server, inherits, .. } = self.registration;
        let incarnation = inherits.filter(|_| self.memory.is_some())?;
        Some(Member { server, incarnation })
    }

    /// Why the process cannot stand in for `member` in `set`, if it cannot.
    pub(super) fn gap_for(
        &self,
        set: KeySet,
        member: Member,
        superseded: bool,
    ) -> Option<RebuildBlocker> {
        let sets = Vec::new();
        match self.member() {
            None => Some(RebuildBlocker::RestartedEmpty { member, sets }),
            Some(found) if found != member || superseded => {
                Some(RebuildBlocker::OtherData { member, found, sets })
            }
            Some(_) => {
                let whole = self.stored(set).is_some_and(|it| it.end.is_some());
                (!whole).then_some(RebuildBlocker::NoCopy { member, sets })
            }
        }
    }
}
