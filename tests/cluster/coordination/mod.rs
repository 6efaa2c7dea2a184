//! Locks, leases and leader elections.

mod elections;
mod leases;
mod lock_command;
mod locks;
