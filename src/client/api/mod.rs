//! The types and methods that applications use. They run on the caller's thread, and send commands
//! to the event loop in `runtime`.

pub(crate) mod answers;
pub(crate) mod atomic;
pub(crate) mod builder;
pub mod collections;
pub(crate) mod count;
pub(crate) mod credentials;
pub(crate) mod error;
pub(crate) mod handle;
pub(crate) mod lease;
pub(crate) mod lock;
mod namespaces;
pub(crate) mod options;
pub(crate) mod scan;
pub(crate) mod snapshot;
pub(crate) mod start;
pub(crate) mod transaction;
pub(crate) mod update;
pub(crate) mod watch;
