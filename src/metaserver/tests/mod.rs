//! Tests of the metaserver machine, with fake servers.
//!
//! `stage` has the metaserver, a disk that holds what was persisted, and fake servers that send
//! heartbeats, answer probes and obey orders as each test wants them to.

use super::stage as cluster;

mod ages;
mod causes;
mod clock;
mod copies;
mod disks;
mod durability;
mod elastic;
mod failures;
mod full;
mod halting;
mod losses;
mod membership;
mod moves;
mod raise;
mod registering;
mod settings;
mod sizes;
mod space;
mod stopping;
mod targets;
