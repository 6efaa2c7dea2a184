//! Assigns slots to sessions, and reuses those of closed sessions.
//!
//! A request's ID consists of a slot and an attempt. A session continues the attempt numbers of its
//! slot, so no ID is used twice, and a late reply cannot reach another session. Servers deduplicate
//! by the session ID, which does not depend on the slot.

use std::collections::VecDeque;

use tandem_session::session::AttemptId;

use super::event_loop::ATTEMPT_BITS;
use crate::compat::transport::ATTEMPTS_MAX;
use crate::connect::pool::SessionSlot;

/// The number of sessions that a client can have open at once.
pub(crate) const SLOTS_MAX: u32 = 1 << (64 - ATTEMPT_BITS);

/// A slot without a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct VacantSlot {
    pub(crate) slot: SessionSlot,
    /// The last attempt of the slot's earlier sessions.
    pub(crate) attempt_last: AttemptId,
}

#[derive(Default)]
pub(crate) struct SlotAllocator {
    /// No session has had this slot or a higher one.
    unused: u32,
    /// Oldest first, so that new sessions spread over the links.
    released: VecDeque<VacantSlot>,
}

impl SlotAllocator {
    /// Returns `None` if all slots are in use.
    pub(crate) fn take(&mut self) -> Option<VacantSlot> {
        self.released.pop_front().or_else(|| {
            let slot = Some(SessionSlot(self.unused)).filter(|slot| slot.0 < SLOTS_MAX)?;
            self.unused += 1;
            Some(VacantSlot { slot, attempt_last: AttemptId(0) })
        })
    }

    /// A slot that has used half of its attempt numbers is retired, so that every session has at
    /// least the other half.
    pub(crate) fn release(&mut self, vacant: VacantSlot) {
        if vacant.attempt_last.0 < ATTEMPTS_MAX / 2 {
            self.released.push_back(vacant);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a slot is reused only while it has enough attempt numbers.
    //! Method: release one slot just below the threshold, and at it.

    use super::*;

    #[test]
    fn a_slot_with_few_attempts_left_is_retired() {
        let mut slots = SlotAllocator::default();
        let slot = slots.take().expect("no slot is in use").slot;
        let used = VacantSlot { slot, attempt_last: AttemptId(ATTEMPTS_MAX / 2 - 1) };
        slots.release(used);
        assert_eq!(slots.take(), Some(used));
        slots.release(VacantSlot { slot, attempt_last: AttemptId(ATTEMPTS_MAX / 2) });
        assert_eq!(slots.take().map(|vacant| vacant.slot), Some(SessionSlot(1)));
    }
}
