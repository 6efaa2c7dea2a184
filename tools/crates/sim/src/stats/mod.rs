//! Statistics that show what a run exercised: fault coverage, milestones and feature counters.

pub mod counts;
pub mod coverage;
mod milestones;
