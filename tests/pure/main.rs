//! Tests that run the state machines in the simulator. They depend only on the pure crates, so
//! they build quickly and start no process.

mod disks;
mod histories;
mod idle;
mod large_transactions;
mod learners;
mod majority;
mod orphans;
mod outcomes;
mod pages;
mod pauses;
mod pipelines;
mod prepares;
mod primary;
mod repairs;
mod requests;
mod resyncs;
mod scenarios;
mod simulation;
mod transactions;
mod world;
mod write_floor;
