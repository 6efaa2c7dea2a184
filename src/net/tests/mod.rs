//! Goal: only authorized peers get a connection, and others are rejected with a reason on both
//! sides. Messages arrive exactly once and in order on their lane. No peer can cause unbounded
//! memory use.
//! Method: loopback endpoints on one thread, with certificates that the tests issue.

mod admission_queue;
mod fixture;
mod handshake;
mod ip_versions;
mod key_set_streams;
mod probing;
mod reload;
mod revocation;
mod startup_cost;
mod traffic;
