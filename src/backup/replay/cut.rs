//! Moves the cut of a point in time backwards until it is consistent (rule 42).
//!
//! The archiver reads the commit points for a checkpoint after it has written the previous one. So
//! a checkpoint contains the dependencies of all entries of the previous checkpoint, and any other
//! dependency is invalid. Such a dependency therefore holds back at most the last two checkpoints.

use tandem_client::WatchPosition;
use tandem_protocol::message::SetRevision;
use tandem_protocol::types::KeySet;
use tandem_session::cut::{Cut, DependencyGraph};

use crate::archive::log::ArchivedChange;

pub struct CutSearch {
    base: Cut,
    /// The position of the last checkpoint, but not before `base`.
    logged: Cut,
    /// The entries after the last cut that was found.
    graph: DependencyGraph,
}

impl CutSearch {
    pub fn new(base: Cut) -> CutSearch {
        CutSearch { logged: base.clone(), base, graph: DependencyGraph::default() }
    }

    /// Takes a change that is not in the base backup.
    pub fn on_change(&mut self, set: KeySet, change: &ArchivedChange) {
        let entry = SetRevision { set, revision: change.revision };
        self.graph.on_change(entry, &change.key, change.value.as_ref());
    }

    /// Takes the position of a checkpoint, and returns it as a cut; none if it is malformed.
    pub fn on_checkpoint(&mut self, position: &str) -> Option<Cut> {
        let position: WatchPosition = position.parse().ok()?;
        let logged = |base: SetRevision| {
            Some(position.key_sets().get(&base.set)?.revision().max(base.revision))
        };
        let logged: Cut = self.base.iter().map(logged).collect::<Option<_>>()?;
        self.graph.discard_invalid(&self.logged, &logged);
        self.logged = logged.clone();
        Some(logged)
    }

    /// The greatest consistent cut within `limit`. No later call may have a lower limit.
    pub fn consistent(&mut self, mut limit: Cut) -> Cut {
        self.graph.retreat(&mut limit);
        self.graph.forget(&limit);
        limit
    }
}
