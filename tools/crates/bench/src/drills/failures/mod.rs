//! Drills that kill processes under load.

pub mod meta_outage;
pub mod pairs;
pub mod primary_only;
pub mod shrink;
