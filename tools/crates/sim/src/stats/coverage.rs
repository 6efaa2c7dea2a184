//! Fault coverage: which faults hit which roles, and during which step of a recovery.
//!
//! A cell is a kind of fault, the role of its victim and the step of a recovery in progress. A
//! fault counts in several cells if its victim has several roles, or if several recoveries are in
//! progress.

use std::collections::BTreeMap;
use std::fmt;

use tandem_protocol::records::RecoveryStep;

use crate::Node;
use crate::faults::FaultCategory;
use crate::named_enum::named_enum;

/// A step of the protocol that a fault may target, and the nodes involved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Milestone {
    pub name: &'static str,
    pub nodes: Vec<Node>,
}

impl Milestone {
    #[must_use]
    pub fn at(name: &'static str, nodes: &[Node]) -> Milestone {
        Milestone { name, nodes: nodes.to_vec() }
    }
}

named_enum! {
    /// The role of a fault's victim in some key set.
    #[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
    pub enum VictimRole {
        Primary = "primary",
        Secondary = "secondary",
        Learner = "learner",
        /// A running server without any replica.
        Outsider = "outsider",
        Metaserver = "metaserver",
    }
}

/// No recovery, and the four steps of one.
pub const STEPS: [Option<RecoveryStep>; 5] = [
    None,
    Some(RecoveryStep::Invalidate),
    Some(RecoveryStep::CopyPrimary),
    Some(RecoveryStep::CopySecondary),
    Some(RecoveryStep::Resume),
];

/// A step's name in reports.
#[must_use]
pub fn step_name(step: Option<RecoveryStep>) -> &'static str {
    match step {
        None => "quiet",
        Some(RecoveryStep::Invalidate) => "invalidate",
        Some(RecoveryStep::CopyPrimary) => "copy-primary",
        Some(RecoveryStep::CopySecondary) => "copy-secondary",
        Some(RecoveryStep::Resume) => "resume",
        Some(RecoveryStep::Done) => "done",
    }
}

/// A kind of fault, a victim and a step.
pub type CoverageCell = (FaultCategory, VictimRole, Option<RecoveryStep>);

/// All cells, by kind, role and step.
pub fn cells() -> impl Iterator<Item = CoverageCell> {
    FaultCategory::ALL.into_iter().flat_map(|kind| {
        VictimRole::ALL
            .into_iter()
            .flat_map(move |role| STEPS.into_iter().map(move |it| (kind, role, it)))
    })
}

/// Why no run can hit a cell; none if a run can.
#[must_use]
pub fn infeasible(cell: CoverageCell) -> Option<&'static str> {
    match cell {
        (FaultCategory::Stop | FaultCategory::Stall, VictimRole::Metaserver, _) => {
            Some("the metaserver has no orderly stop, and no store but its disk")
        }
        (FaultCategory::Wipe, VictimRole::Metaserver, _) => {
            Some("a metaserver without its disk is another cluster's: servers refuse it")
        }
        _ => None,
    }
}

/// How often each cell was hit, and each milestone was reached.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Coverage {
    cells: BTreeMap<CoverageCell, u64>,
    milestones: BTreeMap<&'static str, u64>,
    faults: u64,
}

impl Coverage {
    /// Counts one fault and the cells that it hit.
    pub fn fault(&mut self, cells: impl IntoIterator<Item = CoverageCell>) {
        self.faults += 1;
        for cell in cells {
            *self.cells.entry(cell).or_default() += 1;
        }
    }

    pub fn milestone(&mut self, name: &'static str) {
        *self.milestones.entry(name).or_default() += 1;
    }

    pub fn add(&mut self, other: &Coverage) {
        for (&cell, count) in &other.cells {
            *self.cells.entry(cell).or_default() += count;
        }
        for (&name, count) in &other.milestones {
            *self.milestones.entry(name).or_default() += count;
        }
        self.faults += other.faults;
    }

    /// How often a cell was hit.
    #[must_use]
    pub fn count(&self, cell: CoverageCell) -> u64 {
        self.cells.get(&cell).copied().unwrap_or_default()
    }

    /// How often a milestone was reached.
    #[must_use]
    pub fn milestones(&self, name: &str) -> u64 {
        self.milestones.get(name).copied().unwrap_or_default()
    }

    /// Faults of all kinds.
    #[must_use]
    pub fn faults(&self) -> u64 {
        self.faults
    }

    /// The feasible cells and the milestones with a count below `least`, and the infeasible cells
    /// that were hit.
    #[must_use]
    pub fn gaps(&self, least: u64) -> Vec<String> {
        let mut gaps = Vec::new();
        for cell in cells() {
            let (kind, role, step) = cell;
            let (kind, role, step) = (kind.name(), role.name(), step_name(step));
            match (self.count(cell), infeasible(cell)) {
                (0, Some(_)) => {}
                (count, Some(reason)) => gaps.push(format!(
                    "{kind} of a {role} in {step} was hit {count} times, and is called \
                     infeasible: {reason}"
                )),
                (count, None) if count < least => {
                    gaps.push(format!("{kind} of a {role} in {step} was hit {count} times"));
                }
                (_, None) => {}
            }
        }
        for name in MILESTONES {
            let count = self.milestones(name);
            if count < least {
                gaps.push(format!("the moment '{name}' came {count} times"));
            }
        }
        gaps
    }
}

/// The milestones that a suite of runs must reach.
pub const MILESTONES: [&str; 41] = [
    "opened",
    "paused",
    "resigned",
    "adopted",
    "run started",
    "run ended",
    "chunk stored",
    "persisting",
    "registering",
    "registered",
    "suspected",
    "dead",
    "promoted",
    "removed",
    "proposed",
    "added",
    "handover ordered",
    "handover drained",
    "handed over",
    "resign ordered",
    "probe answered",
    "removal asked",
    "removal confirmed",
    "leave asked",
    "left",
    "change answered",
    "greeted",
    "fenced",
    "acknowledged",
    "point told",
    "read at a secondary",
    "recovery started",
    "recovery done",
    "prepared",
    "committed",
    "resolved",
    "watermark raised",
    "lease ended",
    "pages detached",
    "part staged",
    "part resolved",
];

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<14}{:<12}", "fault", "victim")?;
        for step in STEPS {
            write!(f, "{:>15}", step_name(step))?;
        }
        for kind in FaultCategory::ALL {
            for role in VictimRole::ALL {
                write!(f, "\n{:<14}{:<12}", kind.name(), role.name())?;
                for step in STEPS {
                    let cell = (kind, role, step);
                    match (self.count(cell), infeasible(cell)) {
                        (0, Some(_)) => write!(f, "{:>15}", "-")?,
                        (count, _) => write!(f, "{count:>15}")?,
                    }
                }
            }
        }
        for (name, count) in &self.milestones {
            write!(f, "\n{name:<26}{count:>10}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: `gaps` reports a feasible cell that was not hit, and an infeasible cell that was hit.
    //! Method: coverage that lacks one cell, then coverage that includes an infeasible cell.

    use super::*;

    #[test]
    fn gaps_are_reported() {
        let mut coverage = Coverage::default();
        for name in MILESTONES {
            coverage.milestone(name);
        }
        let missing = (FaultCategory::Kill, VictimRole::Learner, Some(RecoveryStep::Resume));
        let feasible = |cell: &CoverageCell| infeasible(*cell).is_none() && *cell != missing;
        coverage.fault(cells().filter(feasible));
        let gaps = coverage.gaps(1);
        assert_eq!(gaps, ["kill of a learner in resume was hit 0 times"]);
        coverage.fault([missing]);
        assert_eq!(coverage.gaps(1), [""; 0]);
        coverage.fault([(FaultCategory::Stop, VictimRole::Metaserver, None)]);
        assert_eq!(coverage.gaps(1).len(), 1);
        assert!(coverage.gaps(2).len() > 100);
    }
}
