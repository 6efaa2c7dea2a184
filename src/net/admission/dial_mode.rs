//! How long a dialler waits for its first answer, and how it tells that to the accepting side.
//!
//! Before any cryptography, the accepting side sees only the connection id that the dialler has
//! chosen. So the id's length says whether the dialler is patient, and its first byte how long it
//! has waited. A dialler that lies gains only a place in the line.

use std::sync::Arc;
use std::time::Duration;

use quinn::Incoming;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, RandomConnectionIdGenerator};
use tandem_protocol::time::Span;

/// The length of the first connection id of a patient dialler. Others, also those of version 0.1.0,
/// use 20 bytes.
const ID_BYTES: usize = 17;

/// The unit of the wait in the id's first byte.
const WAIT_UNIT: Span = Span::from_millis(250);

/// How long a dialler waits for the accepting side's first answer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Patience {
    /// A second. QUIC repeats its own first packet at growing intervals, which are half a second by
    /// then. So a new attempt finds a peer that has just started sooner than the old one.
    Brief,
    /// Many seconds. For a server that has refused a dial: it runs, and has many to admit. It
    /// begins with the client that has `waited` longest.
    Long { waited: Span },
}

impl Patience {
    pub(crate) fn answer_max(self) -> Duration {
        match self {
            Patience::Brief => Duration::from_secs(1),
            Patience::Long { .. } => Duration::from_secs(15),
        }
    }

    /// Tells the accepting side.
    pub(crate) fn tell(self, config: &mut quinn::ClientConfig) {
        if let Patience::Long { waited } = self {
            config.initial_dst_cid_provider(Arc::new(move || patient_id(waited)));
        }
    }

    /// What a dialler has told.
    pub(crate) fn of(incoming: &Incoming) -> Patience {
        Patience::of_id(&incoming.orig_dst_cid())
    }

    fn of_id(id: &[u8]) -> Patience {
        match id.len() {
            ID_BYTES => Patience::Long { waited: WAIT_UNIT.scaled(id[0].into(), 1) },
            _ => Patience::Brief,
        }
    }
}

fn patient_id(waited: Span) -> ConnectionId {
    let mut id = RandomConnectionIdGenerator::new(ID_BYTES).generate_cid();
    id[0] = u8::try_from(waited.0 / WAIT_UNIT.0).unwrap_or(u8::MAX);
    id
}

#[cfg(test)]
mod tests {
    //! Goal: the accepting side reads the wait that a dialler tells, up to a limit.
    //! Method: ids of both kinds.

    use super::*;

    #[test]
    fn an_id_tells_the_wait() {
        for (waited, told) in [(0, 0), (3_100, 3_000), (90_000, 63_750)] {
            let id = patient_id(Span::from_millis(waited));
            assert_eq!(Patience::of_id(&id), Patience::Long { waited: Span::from_millis(told) });
        }
        assert_eq!(Patience::of_id(&[7; 20]), Patience::Brief);
        assert_eq!(Patience::of_id(&[]), Patience::Brief);
    }
}
