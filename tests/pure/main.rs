//! Tests that run the state machines in the simulator. They depend only on the pure crates, so
//! they build quickly and start no process.

mod format_2;
mod format_3;
mod idle;
mod orphans;
mod pauses;
mod prepares;
mod scenarios;
mod simulation;
