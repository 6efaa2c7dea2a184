//! Reduces a failing run: drops faults while the run still breaks the same property.
//!
//! Large groups of faults are dropped first, then smaller ones, down to single faults. Events that
//! end a fault stay, because they do no harm. A run with scripted faults may differ from the run
//! that drew them if two events happen at the same instant; then nothing is dropped.

use tandem_sim::faults::Fault;
use tandem_sim::{Options, Report, simulate_with};

/// A reduced run: the indices of its faults, and its report.
pub struct Smaller {
    pub kept: Vec<usize>,
    pub begun: usize,
    pub report: Report,
}

/// Searches for a reduced run that breaks the same property as `report`, in at most `runs_max`
/// runs.
#[must_use]
pub fn shrink(report: &Report, options: Options, runs_max: u32) -> Option<Smaller> {
    let broken = report.violation.as_ref().filter(|_| runs_max > 0)?.invariant;
    let options = Options { hash: true, text: false, ..options };
    let strikes = &report.strikes;
    let run = |kept: &[usize]| {
        let script = kept.iter().map(|&place| strikes[place]).collect();
        let again = simulate_with(report.seed, options, Some(script), &mut |_| ());
        let same = again.violation.as_ref().is_some_and(|it| it.invariant == broken);
        same.then_some(again)
    };
    let mut kept: Vec<usize> = (0..strikes.len()).collect();
    let mut best = run(&kept)?;
    let begins = |place: &usize| is_beginning(strikes[*place].1);
    let begun = kept.iter().filter(|place| begins(place)).count();
    let mut part = begun.div_ceil(2);
    let mut runs = 1;
    while part > 0 && runs < runs_max {
        let places: Vec<usize> = kept.iter().copied().filter(begins).collect();
        for dropped in places.chunks(part) {
            if runs >= runs_max {
                break;
            }
            let fewer: Vec<_> =
                kept.iter().copied().filter(|place| !dropped.contains(place)).collect();
            runs += 1;
            if let Some(again) = run(&fewer) {
                (kept, best) = (fewer, again);
            }
        }
        part = if part == 1 { 0 } else { part.div_ceil(2) };
    }
    Some(Smaller { kept, begun, report: best })
}

/// Whether this event begins a fault, as opposed to ending one.
#[must_use]
pub fn is_beginning(fault: Fault) -> bool {
    !matches!(
        fault,
        Fault::Start(_) | Fault::Mend(..) | Fault::MendAll | Fault::Recover(..) | Fault::Revive(_)
    )
}
