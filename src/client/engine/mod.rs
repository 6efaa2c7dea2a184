//! The client as Tandem's own programs use it, above all the sidecar. Any release may change it.
//!
//! `Session::engine` is the entry. The methods for applications, in `api`, are built on it. The
//! large futures are boxed, because every crate that awaits an `async fn` compiles it again.
//!
//! | File | Content |
//! |---|---|
//! | `commands.rs`, `pipeline.rs` | typed commands and replies |
//! | `batches.rs` | a batch or a script as one transaction |
//! | `staged.rs`, `oversized.rs` | transactions and values that exceed one request |
//! | `transaction/` | optimistic transactions, with guesses and hints |
//! | `claims.rs` | keeps the intents and reservations of a transaction alive |
//! | `removals.rs` | retries a removal of data while its recipient waits |
//! | `memory.rs` | the memory that the commands of a sidecar share |

pub(crate) mod batches;
mod claims;
mod commands;
mod error;
mod memory;
mod oversized;
pub(crate) mod pipeline;
mod removals;
pub(crate) mod reservation_clock;
mod staged;
mod transaction;

pub use self::batches::BatchOutcome;
pub use self::commands::PageOrDamage;
pub use self::error::{EngineError, ExceededLimit, Result};
pub use self::memory::{MemoryPool, MemoryReservation, MemoryShare};
pub use self::pipeline::{CommandPipeline, Completion};
pub use self::removals::{REMOVAL_TIMEOUT, Recipient, RecipientGuard};
#[cfg(feature = "hooks")]
pub use self::staged::force_staging;
pub use self::transaction::BufferedTransaction;
pub use self::transaction::guesses::CachedKey;
pub use self::transaction::hints::PageHint;
pub use self::transaction::memory::ELEMENT_BYTES;
pub use self::transaction::retry::TransactionAttempts;
pub use self::transaction::steps::{MissingData, WrittenKey};
use crate::Session;
pub use crate::api::lock::contender::LockContender;
pub use crate::api::scan::{HELD_BYTES_MAX, SkippedDamage};
pub use crate::api::watch::RowEvent;
#[cfg(feature = "hooks")]
pub use crate::runtime::simulated::{SimulatedEventLoop, SimulatedSession};

/// A session, with the methods that applications do not see.
pub struct Engine<'a>(pub(crate) &'a Session);

impl std::ops::Deref for Engine<'_> {
    type Target = Session;

    fn deref(&self) -> &Session {
        self.0
    }
}
