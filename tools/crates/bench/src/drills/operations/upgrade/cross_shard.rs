//! A workload of transactions across key sets, which must stay atomic.

use anyhow::Context;
use tandem_client::{Key, Session, block_on};
use tandem_os::clock::wall_clock;

use super::transactional_load::increment;
use crate::harness::background::Background;

/// The keys that every transaction increments. They span key sets unless there is only one.
const COUNTERS: u32 = 16;

/// Starts the workload, whose result is the number of transactions.
pub fn start(session: Session) -> Background<u64> {
    Background::start(move |stop| {
        for round in 1_u64.. {
            // The last round starts after `finish`, and so verifies all earlier ones.
            let is_last = stop.is_set() && round > 1;
            let counters = (0..COUNTERS).map(|number| Key::from(format!("cross-shard/{number}")));
            let previous = (round > 1).then_some(round - 1);
            block_on(increment(&session, counters, previous))
                .with_context(|| format!("transactions across key sets, at {}", wall_clock()))?;
            if is_last {
                return Ok(round);
            }
        }
        unreachable!("a drill ends before the counter does")
    })
}
