//! Moves a running Redis deployment to Tandem: [`assess`], [`follow`], [`verify`] and [`cutover`].
//!
//! ```text
//!   source --PSYNC--> follow --transactions--> cluster: data and checkpoint
//!     ^                                                            |
//!     '-- pause, refuse writes --  cutover, verify  <-- offsets ---'
//! ```
//!
//! The commands run in separate processes, and communicate only through the checkpoint (rule 69).
//! `tandem_redis::follow` applies the stream, and this crate has the connections to the source.

pub mod assess;
pub mod cutover;
pub mod follow;
mod functions;
mod lag;
mod source;
pub mod verify;

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Time;

fn elapsed(since: Time) -> Duration {
    clock::now().since(since).into()
}

/// The current Unix time in milliseconds.
fn wall_ms() -> i64 {
    tandem_backup::now_ms().try_into().unwrap_or(i64::MAX)
}
