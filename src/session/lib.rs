//! The state machines that run in a client or a sidecar. Like those of the servers, they are
//! sans-I/O (`tandem_protocol::Machine`), so the simulator runs the same code.
//!
//! | Module | Decides |
//! |---|---|
//! | `session` | where a request goes, and when it is retried |
//! | `coordinator` | the rounds of a transaction |
//! | `watch` | the long polls of a watch, and the order of its events |
//! | `cut` | the consistent cuts of a backup or an archive |
//! | `pipeline` | which pipelined commands share a transaction |
//! | `blocking` | which blocked client attempts its command next |

pub mod blocking;
pub mod coordinator;
pub mod cut;
pub mod pipeline;
pub mod segments;
pub mod session;
pub mod watch;
