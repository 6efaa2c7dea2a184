//! Runs parsed commands against the cluster. Nothing here depends on a connection's state.
//!
//! | Commands | Run by |
//! |---|---|
//! | on one key | `key_command.rs`, coalesced by `batch.rs`, formatted by `reply_format.rs` |
//! | on several keys | `multi_key.rs`, atomically per key set |
//! | on all keys | `keyspace.rs`, with the `SCAN` cursors of `cursors.rs` |
//! | in a transaction or script | `transactional.rs`, queued per key by `key_locks.rs` |

pub mod batch;
pub mod cursors;
pub mod errors;
pub mod key_command;
pub mod key_locks;
pub mod keyspace;
pub mod multi_key;
pub mod reply_format;
pub mod transactional;
