//! Statistics of a run: fault coverage, milestones and feature counters.

pub mod counts;
pub mod coverage;
mod milestones;
mod situations;
