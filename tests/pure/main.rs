//! Tests that run the state machines in the simulator. They depend only on the pure crates, so
//! they build quickly and start no process.

mod idle;
mod large_transactions;
mod orphans;
mod pauses;
mod prepares;
mod primary;
mod scenarios;
mod simulation;
