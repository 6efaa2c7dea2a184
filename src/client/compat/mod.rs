//! The released API. No other module of the client converts to or from its types.
//!
//! Applications match `Operation`, `Answer`, `Refusal`, `Event`, `NotDone` and `Unknown` without a
//! wildcard, so those types cannot grow. The client itself uses `Command`, `Reply` and the typed
//! `Refusal`. The released types equal the old wire encoding, so the conversions build on
//! `wire::compat`.
//!
//! | File | Content |
//! |---|---|
//! | `operations.rs` | the calls that take an `Operation` or return an `Answer` |
//! | `errors.rs` | the causes inside `Error` |
//! | `kinds.rs` | the types of values |
//! | `transport.rs` | requests and answers of a custom `Transport` |
//! | `options.rs` | `ClientOptions::from_config` and `Client::connect` |
//! | `client_side/` | locks and leases that the client maintains itself |
//! | `ttl_list.rs` | `ClusterRequest::Lifetimes`, which servers no longer answer |
//! | `aliases.rs` | renamed methods |

mod aliases;
pub(crate) mod client_side;
mod errors;
mod kinds;
mod operations;
mod options;
pub(crate) mod transport;
pub(crate) mod ttl_list;

pub(crate) use errors::{Cause, engine_cause};
pub use errors::{NotDone, Unknown};
pub use kinds::{ScannedKey, ValueKind};
pub use operations::{Ended, Pipeline};
pub use tandem_protocol::wire::compat::released::{
    Answer, MetaAnswer, MetaRefusal, MetaRequest, Operation, ReadLevel, Refusal, Request,
};
