//! The two modes of a dial, and their encoding in the initial destination connection ID.
//!
//! Admission control decides before any cryptography. At that point quinn exposes only the
//! dialler's address and the connection ID that the dialler chose, and no features have been
//! negotiated. The ID is therefore the only channel, and this module alone knows its format:
//!
//! | Mode | Initial destination connection ID |
//! |---|---|
//! | `Quick` | Any length but 17 bytes. quinn's default is 20 random bytes. |
//! | `Queued` | The wait in units of 250 ms (one byte, saturating), then 16 random bytes. |
//!
//! The ID is not authenticated. A dialler that lies gains only an earlier position in the queue.

use std::sync::Arc;
use std::time::Duration;

use quinn::Incoming;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, RandomConnectionIdGenerator};
use tandem_protocol::overload::OVERLOAD;
use tandem_protocol::time::Span;

const QUEUED_ID_BYTES: usize = 17;
const WAIT_UNIT: Span = Span::from_millis(250);

/// Whether a dial expects an immediate response, or is willing to wait in the server's queue.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DialMode {
    /// A short timeout, which detects an unreachable peer quickly.
    Quick,
    /// A long timeout, for a reconnect storm. The server admits the client that has `waited`
    /// longest first.
    Queued { waited: Span },
}

impl DialMode {
    /// The timeout for the peer's first response.
    pub(crate) fn response_timeout(self) -> Duration {
        match self {
            DialMode::Quick => OVERLOAD.dial.quick_timeout.into(),
            DialMode::Queued { .. } => OVERLOAD.dial.queued_timeout.into(),
        }
    }

    /// Makes dials with `config` announce this mode.
    pub(crate) fn announce(self, config: &mut quinn::ClientConfig) {
        if let DialMode::Queued { waited } = self {
            config.initial_dst_cid_provider(Arc::new(move || encode_queued(waited)));
        }
    }

    /// The mode that an incoming dial has announced.
    pub(crate) fn of(incoming: &Incoming) -> DialMode {
        decode(&incoming.orig_dst_cid())
    }
}

fn encode_queued(waited: Span) -> ConnectionId {
    let mut id = RandomConnectionIdGenerator::new(QUEUED_ID_BYTES).generate_cid();
    id[0] = u8::try_from(waited.0 / WAIT_UNIT.0).unwrap_or(u8::MAX);
    id
}

fn decode(id: &[u8]) -> DialMode {
    match id.len() {
        QUEUED_ID_BYTES => DialMode::Queued { waited: WAIT_UNIT.scaled(id[0].into(), 1) },
        _ => DialMode::Quick,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the wait survives encoding, rounded down and saturated, in the released format.
    //! Method: round trips, and fixed IDs of both modes.

    use super::*;

    #[test]
    fn a_connection_id_encodes_the_mode_and_the_wait() {
        let queued = |ms| DialMode::Queued { waited: Span::from_millis(ms) };
        for (waited, decoded) in [(0, 0), (3_100, 3_000), (90_000, 63_750)] {
            assert_eq!(decode(&encode_queued(Span::from_millis(waited))), queued(decoded));
        }
        assert_eq!(decode(&[4; 17]), queued(1_000));
        assert_eq!(decode(&[7; 20]), DialMode::Quick);
        assert_eq!(decode(&[]), DialMode::Quick);
    }
}
