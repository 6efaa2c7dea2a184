//! Consistent cuts, from which backups and point-in-time restores are made (rule 42).
//!
//! ```text
//!   participant      --- intent ------------------ resolution ------------------>
//!                           ^                       |      ^
//!                           | depends on            v      |
//!   record key set   ------ record <----------------+      deletion of record -->
//! ```
//!
//! A cut is consistent if no arrow leaves it. Then every transaction has either its record or
//! all of its resolutions in the cut, or has changed no key. `DependencyGraph` moves a cut until it
//! is consistent, and `ResidentState` finds the intents that are still to be applied.
//!
//! A restore must also respect the real-time order of separate writes. `CommitPointReader` reads
//! the commit points of one instant, and `OrderedCutFinder` proves such cuts for an archive.

mod graph;
#[cfg(test)]
mod order_tests;
mod ordered;
mod reader;
mod resident;
#[cfg(test)]
mod tests;

pub use graph::DependencyGraph;
pub use ordered::{OrderedCut, OrderedCutFinder, SignedTime, TimeBounds};
pub use reader::{CommitPointReader, CommitPointReading, HoldPolicy, RoundOutcome};
pub use resident::ResidentState;

use std::ops::{Index, IndexMut};

use tandem_protocol::message::SetRevision;
use tandem_protocol::types::{KeySet, Revision};

/// One revision of each key set. A cut contains the entries up to those revisions, and all entries
/// of earlier loss epochs.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Cut(Vec<Revision>);

impl Cut {
    /// The revision of each key set, in ascending order of key sets.
    pub fn iter(&self) -> impl Iterator<Item = SetRevision> {
        (0..).zip(&self.0).map(|(set, &revision)| SetRevision { set: KeySet(set), revision })
    }

    #[must_use]
    pub fn contains(&self, entry: SetRevision) -> bool {
        self.0.get(usize::from(entry.set.0)).is_some_and(|&own| entry.revision <= own)
    }
}

/// Collects the revisions of the key sets 0, 1, and so on.
impl FromIterator<Revision> for Cut {
    fn from_iter<T: IntoIterator<Item = Revision>>(revisions: T) -> Cut {
        Cut(revisions.into_iter().collect())
    }
}

impl Index<KeySet> for Cut {
    type Output = Revision;

    fn index(&self, set: KeySet) -> &Revision {
        &self.0[usize::from(set.0)]
    }
}

impl IndexMut<KeySet> for Cut {
    fn index_mut(&mut self, set: KeySet) -> &mut Revision {
        &mut self.0[usize::from(set.0)]
    }
}
