//! The time at which a transaction evaluates operations on the TTLs of hash fields (rule 86).

use tandem_os::clock;
use tandem_protocol::message::{Command, Outcome, Refusal, Reply, TransactionNonce};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key};
use tandem_session::session::NotDoneReason;

use crate::api::answers::ErrorContext;
use crate::api::error::Error;
use crate::api::handle::Session;
use crate::engine::Result;

/// A reading of the cluster's TTL clock. It counts from when its request was sent, so that a slow
/// reply cannot make a field expire early.
#[derive(Clone, Copy)]
pub(super) struct TtlClockEstimate {
    reading: Expiry,
    sent_at: Time,
}

impl TtlClockEstimate {
    /// Asks the primary of `key`.
    pub async fn read(session: &Session, key: &Key) -> Result<TtlClockEstimate> {
        let set = session.engine().spread().await?.key_set(key);
        let command = Command::KeepAlive { set, nonce: TransactionNonce(0) };
        let (subject, sent_at) = (ErrorContext::of(&command), clock::now());
        let refusal = match subject.answer(session.submit(command).await)? {
            Reply::Executed { outcome: Outcome::Alive { ttl_clock: Expiry(0), .. }, .. } => {
                Refusal::Busy
            }
            Reply::Executed { outcome: Outcome::Alive { ttl_clock, .. }, .. } => {
                return Ok(TtlClockEstimate { reading: ttl_clock, sent_at });
            }
            // Version 0.2.0 sends no reading.
            _ => Refusal::Unsupported,
        };
        let why = NotDoneReason::Refused(refusal).into();
        Err(Error::NotDone { what: subject.what(), why }.into())
    }

    pub fn now(self) -> u64 {
        self.reading.0.saturating_add(clock::now().since(self.sent_at).as_millis())
    }
}
