//! The dependencies between the entries of different key sets, and the cuts that respect them.
//!
//! An entry commits after its dependencies. But a coordinator supplies their revisions, and a
//! faulty one can name a revision that does not exist. `discard_invalid` removes such a dependency,
//! so that it neither blocks `advance` nor makes `retreat` return the same cut forever.

use std::collections::BTreeMap;

use tandem_protocol::message::SetRevision;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{ResidentKey, ResidentRow};
use tandem_protocol::types::{Op, Revision, Value};

use super::Cut;

/// The entries that have written the row `Dependencies`, with its content.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct DependencyGraph {
    entries: BTreeMap<SetRevision, Vec<SetRevision>>,
}

impl DependencyGraph {
    /// Takes a change of `entry`, and ignores it unless it writes the row `Dependencies`.
    pub fn on_change(&mut self, entry: SetRevision, key: &[u8], value: Option<&Value>) {
        let Some(key) = ResidentKey::decode(key) else { return };
        if planted(Mutant::CutLacksRecord)
            && matches!(key, ResidentKey::Record(_))
            && value.is_none()
        {
            self.entries.insert(entry, Vec::new());
        }
        if key == ResidentKey::Dependencies
            && let Some(ResidentRow::Dependencies(dependencies)) =
                value.and_then(|value| ResidentRow::decode(key, value))
        {
            self.entries.entry(entry).or_insert(dependencies);
        }
    }

    /// Removes the dependencies that cannot be genuine. All entries of `earlier` must have
    /// committed before the first revision of `later` was read, so `later` contains their
    /// dependencies.
    pub fn discard_invalid(&mut self, earlier: &Cut, later: &Cut) {
        for (_, dependencies) in self.entries.iter_mut().filter(|it| earlier.contains(*it.0)) {
            dependencies.retain(|it| later.contains(*it));
        }
    }

    /// Forgets the entries of a consistent cut. They cannot move a cut that contains it.
    pub fn forget(&mut self, cut: &Cut) {
        self.entries.retain(|entry, _| !cut.contains(*entry));
    }

    /// Moves `cut` forwards to the least consistent cut that contains it, but not beyond `known`,
    /// up to which the graph has all entries. Returns whether `cut` is now consistent.
    ///
    /// If it is not, the caller reads the commit points, supplies the changes up to them, calls
    /// `discard_invalid`, and tries again.
    #[must_use]
    pub fn advance(&self, cut: &mut Cut, known: &Cut) -> bool {
        if planted(Mutant::CutNotAdjusted) {
            return true;
        }
        loop {
            let (mut has_moved, mut is_consistent) = (false, true);
            for (&entry, dependencies) in &self.entries {
                for &dependency in dependencies {
                    if !cut.contains(entry) || cut.contains(dependency) {
                        continue;
                    }
                    if known.contains(dependency) {
                        (cut[dependency.set], has_moved) = (dependency.revision, true);
                    } else {
                        is_consistent = false;
                    }
                }
            }
            if !has_moved {
                return is_consistent && cut.iter().all(|it| known.contains(it));
            }
        }
    }

    /// Moves `cut` backwards to the greatest consistent cut that it contains. The graph must have
    /// all entries between some consistent cut and `cut`.
    pub fn retreat(&self, cut: &mut Cut) {
        let mut has_moved = !planted(Mutant::CutNotAdjusted);
        while std::mem::take(&mut has_moved) {
            for (&entry, dependencies) in &self.entries {
                if cut.contains(entry) && !dependencies.iter().all(|it| cut.contains(*it)) {
                    // No entry has op 0, but an archive is not trusted to terminate this loop.
                    let Some(previous) = entry.revision.op.0.checked_sub(1) else { continue };
                    cut[entry.set] = Revision { op: Op(previous), ..entry.revision };
                    has_moved = true;
                }
            }
        }
    }
}
