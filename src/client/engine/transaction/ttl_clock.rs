//! The time at which a transaction evaluates operations on the TTLs of hash fields (rule 86).

use tandem_os::clock;
use tandem_protocol::message::{Command, Outcome, Refusal, Reply, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, Key};
use tandem_session::session::NotDoneReason;

use crate::api::answers::ErrorContext;
use crate::api::error::Error;
use crate::api::handle::Session;
use crate::engine::{Engine, Result};

const READINGS_MAX: u32 = 3;
const ROUND_TRIP_MAX: Span = Span::from_millis(20);

/// A reading of the cluster's TTL clock. It counts from when its request was sent, so that a slow
/// reply cannot shorten a TTL.
#[derive(Clone, Copy)]
pub(super) struct TtlClockEstimate {
    reading: Expiry,
    sent_at: Time,
}

impl TtlClockEstimate {
    /// Asks the primary of `key`. The estimate is ahead by up to the round trip, which could end an
    /// absolute deadline early. So a reading that has waited, as for a failover, is repeated.
    pub async fn read(session: &Session, key: &Key) -> Result<TtlClockEstimate> {
        for _ in 1..READINGS_MAX {
            let estimate = TtlClockEstimate::read_once(session, key).await?;
            if clock::now().since(estimate.sent_at) <= ROUND_TRIP_MAX {
                return Ok(estimate);
            }
        }
        TtlClockEstimate::read_once(session, key).await
    }

    async fn read_once(session: &Session, key: &Key) -> Result<TtlClockEstimate> {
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

impl Engine<'_> {
    /// The cluster's TTL clock as a Unix time in milliseconds, from the primary of `key`.
    ///
    /// # Errors
    /// The primary is unavailable, or has version 0.2.0.
    pub async fn ttl_clock_ms(&self, key: &Key) -> Result<u64> {
        TtlClockEstimate::read(self.0, key).await.map(TtlClockEstimate::now)
    }
}
