//! Shrinks a failing run by delta debugging: drops faults while the run still violates the same
//! invariant.
//!
//! Large groups of faults are dropped first, then smaller ones, down to single faults. Events that
//! end a fault stay, because they do no harm. A run with scripted faults may differ from the run
//! that drew them if two events happen at the same instant; then nothing is dropped.

use tandem_sim::faults::Fault;
use tandem_sim::faults::damage::DamageFault;
use tandem_sim::faults::majority::MajorityFault;
use tandem_sim::{SimulationOptions, SimulationReport};

use crate::simulate_with;

/// A reduced run: the indices of its faults, and its report.
pub struct ShrunkRun {
    pub kept: Vec<usize>,
    pub begun: usize,
    pub report: SimulationReport,
}

/// Searches for a reduced run that breaks the same property as `report`, in at most `runs_max`
/// runs.
#[must_use]
pub fn shrink(
    report: &SimulationReport,
    options: SimulationOptions,
    runs_max: u32,
) -> Option<ShrunkRun> {
    let broken = report.violation.as_ref().filter(|_| runs_max > 0)?.invariant;
    let options = SimulationOptions { hash: true, text: false, ..options };
    let injected = &report.injected;
    let run = |kept: &[usize]| {
        let script = kept.iter().map(|&index| injected[index]).collect();
        let again = simulate_with(report.seed, options, Some(script), &mut |_| ());
        let same = again.violation.as_ref().is_some_and(|it| it.invariant == broken);
        same.then_some(again)
    };
    let mut kept: Vec<usize> = (0..injected.len()).collect();
    let mut best = run(&kept)?;
    let begins = |index: &usize| is_beginning(injected[*index].1);
    let begun = kept.iter().filter(|index| begins(index)).count();
    let mut part = begun.div_ceil(2);
    let mut runs = 1;
    while part > 0 && runs < runs_max {
        let indices: Vec<usize> = kept.iter().copied().filter(begins).collect();
        for dropped in indices.chunks(part) {
            if runs >= runs_max {
                break;
            }
            let fewer: Vec<_> =
                kept.iter().copied().filter(|index| !dropped.contains(index)).collect();
            runs += 1;
            if let Some(again) = run(&fewer) {
                (kept, best) = (fewer, again);
            }
        }
        part = if part == 1 { 0 } else { part.div_ceil(2) };
    }
    Some(ShrunkRun { kept, begun, report: best })
}

/// Whether this event begins a fault, as opposed to ending one.
#[must_use]
pub fn is_beginning(fault: Fault) -> bool {
    !matches!(
        fault,
        Fault::Start(_)
            | Fault::Mend(..)
            | Fault::MendAll
            | Fault::Recover(..)
            | Fault::Revive(_)
            | Fault::Damage(.., DamageFault::Restore)
            | Fault::Majority(MajorityFault::EditFile(_))
    )
}
