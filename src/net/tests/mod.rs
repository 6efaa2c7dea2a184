//! Goal: only the right parties get a connection. Every other party is refused, with an error that
//! gives the reason on both sides. Messages arrive once and in order on their lane. Nothing that a
//! peer does costs unbounded memory.
//! Method: endpoints on loopback in one thread, with certificates that the tests issue.

mod admission_queue;
mod fixture;
mod handshake;
mod ip_versions;
mod key_set_streams;
mod reload;
mod revocation;
mod traffic;
