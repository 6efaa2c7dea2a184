//! Servers that have restarted: what their disks hold.

use tandem_protocol::message::{Disk, Registration, StoredSet};
use tandem_protocol::types::{Configuration, Incarnation, KeySet, Member};

use super::Gap;

/// A process that asks to be registered.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Newcomer {
    pub registration: Registration,
    /// None if the server keeps nothing, or is of an older version that does not report it.
    pub memory: Option<(Disk, Vec<StoredSet>)>,
}

impl Newcomer {
    /// # Errors
    /// Its report is impossible: the server broke the protocol.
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
        if configurations.clone().any(super::names_twice) {
            return Err("disk report has an invalid configuration");
        }
        Ok(())
    }

    /// Every incarnation that its disk knows.
    pub(super) fn incarnations(&self) -> impl Iterator<Item = Incarnation> {
        let sets = self.memory.iter().flat_map(|(_, sets)| sets);
        let members =
            sets.filter_map(|it| it.configuration.as_ref()).flat_map(Configuration::members);
        members.map(|it| it.incarnation).chain(self.registration.inherits)
    }

    pub(super) fn stored(&self, set: KeySet) -> Option<&StoredSet> {
        let (_, sets) = self.memory.as_ref()?;
        sets.get(sets.binary_search_by_key(&set, |it| it.set).ok()?)
    }

    /// How many key sets the cluster has at least.
    pub(super) fn reach(&self) -> usize {
        let mut sets = self.memory.iter().flat_map(|(_, sets)| sets);
        let last = sets.rfind(|it| it.configuration.is_some());
        last.map_or(0, |it| usize::from(it.set.0) + 1)
    }

    /// The member whose memory it has, if it reports that.
    pub(super) fn member(&self) -> Option<Member> {
        let Registration { server, inherits, .. } = self.registration;
        let incarnation = inherits.filter(|_| self.memory.is_some())?;
        Some(Member { server, incarnation })
    }

    /// Why it does not stand for `member` in `set`, if it does not.
    pub(super) fn lacks(&self, set: KeySet, member: Member, superseded: bool) -> Option<Gap> {
        let sets = Vec::new();
        match self.member() {
            None => Some(Gap::StartedAnew { member, sets }),
            Some(found) if found != member || superseded => {
                Some(Gap::OtherMemory { member, found, sets })
            }
            Some(_) => {
                let whole = self.stored(set).is_some_and(|it| it.end.is_some());
                (!whole).then_some(Gap::NoCopy { member, sets })
            }
        }
    }
}
