//! A server's links: how they are opened and read.
//!
//! ```text
//!   accept   reads links of every kind; lets clients and peers in
//!   dial     opens links to other servers and to the metaserver, again and again
//!   bulk     the connection beside a replication link that carries copies
//! ```

pub mod accept;
pub mod bulk;
pub mod dial;
mod failures;
