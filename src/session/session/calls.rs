//! A slab of the calls in flight, with an index by call ID.

use std::hash::{Hash, Hasher};

use super::CallId;
use super::call::InFlightCall;
use super::slot_map::CallSlotIndex;

/// The index of a call in the slab. It is stable until the call completes.
pub(super) type CallSlot = u32;

/// Slots are allocated in chunks of this size. Growing never moves calls, because a session with a
/// backlog would otherwise spend its time copying them.
const CHUNK_SLOTS: usize = 16;

/// The operations in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlightCalls {
    slots: CallSlab,
    free: Vec<CallSlot>,
    by_id: CallSlotIndex,
}

/// Calls by slot; every chunk but the last is full.
#[derive(Clone, Debug, Default)]
struct CallSlab {
    chunks: Vec<Vec<Option<(CallId, InFlightCall)>>>,
}

impl CallSlab {
    fn len(&self) -> usize {
        let last = self.chunks.last().map_or(0, Vec::len);
        self.chunks.len().saturating_sub(1) * CHUNK_SLOTS + last
    }

    fn push(&mut self, held: (CallId, InFlightCall)) -> CallSlot {
        let slot = CallSlot::try_from(self.len()).expect("the calls in flight fit the slot index");
        if self.chunks.last().is_none_or(|chunk| chunk.len() == CHUNK_SLOTS) {
            self.chunks.push(Vec::with_capacity(CHUNK_SLOTS));
        }
        self.chunks.last_mut().expect("a chunk was just added").push(Some(held));
        slot
    }

    #[inline]
    fn get(&self, slot: CallSlot) -> Option<&(CallId, InFlightCall)> {
        let slot = slot as usize;
        self.chunks.get(slot / CHUNK_SLOTS)?.get(slot % CHUNK_SLOTS)?.as_ref()
    }

    /// Returns the content of an allocated slot.
    #[inline]
    fn at(&mut self, slot: CallSlot) -> Option<&mut Option<(CallId, InFlightCall)>> {
        let slot = slot as usize;
        self.chunks.get_mut(slot / CHUNK_SLOTS)?.get_mut(slot % CHUNK_SLOTS)
    }

    fn iter(&self) -> impl Iterator<Item = &(CallId, InFlightCall)> {
        self.chunks.iter().flatten().flatten()
    }
}

impl InFlightCalls {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Adds a call.
    ///
    /// # Panics
    /// If its id is in use.
    pub(super) fn insert(&mut self, id: CallId, call: InFlightCall) {
        let slot = match self.free.pop() {
            Some(slot) => {
                *self.slots.at(slot).expect("a free slot is allocated") = Some((id, call));
                slot
            }
            None => self.slots.push((id, call)),
        };
        self.by_id.insert(id.0, slot);
    }

    #[inline]
    pub(super) fn get(&self, id: CallId) -> Option<&InFlightCall> {
        self.slots.get(self.by_id.get(id.0)?).map(|(_, call)| call)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, id: CallId) -> Option<&mut InFlightCall> {
        self.with_slot(id).map(|(_, call)| call)
    }

    /// Returns a call and its slot.
    #[inline]
    pub(super) fn with_slot(&mut self, id: CallId) -> Option<(CallSlot, &mut InFlightCall)> {
        let slot = self.by_id.get(id.0)?;
        self.slots.at(slot)?.as_mut().map(|(_, call)| (slot, call))
    }

    /// Returns the call in `slot`.
    #[inline]
    pub(super) fn at(&mut self, slot: CallSlot) -> Option<(CallId, &mut InFlightCall)> {
        self.slots.at(slot)?.as_mut().map(|(id, call)| (*id, call))
    }

    #[inline]
    pub(super) fn remove(&mut self, id: CallId) {
        let slot = self.by_id.remove(id.0).expect("a call completes once");
        *self.slots.at(slot).expect("the slot is allocated") = None;
        self.free.push(slot);
    }

    /// Returns the IDs of the calls that match `wanted`, in ascending order.
    pub(super) fn ids_where(&self, mut wanted: impl FnMut(&InFlightCall) -> bool) -> Vec<CallId> {
        let found = self.slots.iter().filter(|(_, call)| wanted(call));
        let mut ids: Vec<CallId> = found.map(|&(id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    fn ascending(&self) -> Vec<&(CallId, InFlightCall)> {
        let mut all: Vec<&(CallId, InFlightCall)> = self.slots.iter().collect();
        all.sort_unstable_by_key(|&&(id, _)| id);
        all
    }
}

/// Equality ignores which slots the calls occupy.
impl PartialEq for InFlightCalls {
    fn eq(&self, other: &InFlightCalls) -> bool {
        self.len() == other.len() && self.ascending() == other.ascending()
    }
}

impl Eq for InFlightCalls {}

impl Hash for InFlightCalls {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.ascending().hash(state);
    }
}

impl std::ops::Index<CallId> for InFlightCalls {
    type Output = InFlightCall;

    fn index(&self, id: CallId) -> &InFlightCall {
        self.get(id).expect("the call is in flight")
    }
}

#[cfg(test)]
mod tests {
    //! Goal: calls are found by ID and by slot, and never move in memory.
    //! Method: compare the address of one call before and after hundreds of insertions and
    //! removals.

    use bytes::Bytes;
    use tandem_protocol::message::Command;
    use tandem_protocol::time::Time;

    use super::*;

    fn call(number: u64) -> InFlightCall {
        let key = Bytes::from(number.to_string());
        InFlightCall::new(
            tandem_protocol::message::Request::new(Command::Get { key }),
            Time(number),
        )
    }

    #[test]
    fn calls_keep_their_address() {
        let mut calls = InFlightCalls::default();
        calls.insert(CallId(0), call(0));
        let address = std::ptr::from_ref(&calls[CallId(0)]);
        for number in 1..500 {
            calls.insert(CallId(number), call(number));
            if number % 3 == 0 {
                calls.remove(CallId(number));
            }
        }
        assert_eq!(std::ptr::from_ref(&calls[CallId(0)]), address);
        for number in 0..500 {
            let exists = number == 0 || number % 3 != 0;
            let (slot, found) = match calls.with_slot(CallId(number)) {
                Some((slot, found)) => (slot, found.deadline),
                None if exists => panic!("call {number} is missing"),
                None => continue,
            };
            assert!(exists && found == Time(number), "call {number}: {found:?}");
            let (id, _) = calls.at(slot).expect("the slot holds it");
            assert_eq!(id, CallId(number));
        }
        assert_eq!(calls.len(), calls.ids_where(|_| true).len());
    }
}
