//! The event loop, and the components that it drives besides the session state machines.

mod alarms;
pub(crate) mod cluster_requests;
mod effects;
pub(crate) mod event_loop;
pub(crate) mod failover_polls;
pub(crate) mod mailbox;
pub(crate) mod pending_replies;
#[cfg(feature = "hooks")]
pub(crate) mod simulated;
pub(crate) mod slots;
pub(crate) mod transactions;
