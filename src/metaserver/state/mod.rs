//! The durable state, and the rule that nothing is announced before it is durable (rule 4).
//!
//! ```text
//!   component --> Ledger (rows, dirty set) --> Persist ------+
//!             --> Outbox (held effects) <------- Persisted --+
//!                    +--> servers and clients
//! ```
//!
//! The [`Ledger`] holds the latest value of every row, durable or not. The [`Outbox`] holds each
//! effect until every row that was written before it is durable. They are the only state that all
//! components can change.
//!
//! Invariant: no server or client learns of a decision that a restart of the metaserver could undo.

mod by_server;
mod ledger;
mod outbox;

pub(crate) use by_server::ServerMap;
pub(crate) use ledger::Ledger;
pub(crate) use outbox::{InitialViewMessage, Outbox};
