//! The requests that a worker is executing, with their arrival times.
//!
//! This is on the path of every request. The table reads no clock, and allocates only to grow. Its
//! memory is bounded although a replica does not answer every request, for example after a client
//! has disconnected.

use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, RequestHandle};

use super::client_usage::ClientSlot;

/// Further requests are not timed. The table then needs at most 10 MiB.
const REQUESTS_MAX: usize = 100_000;

/// A request is forgotten if it has no reply after this time.
const AGE_MAX: Span = Span::from_millis(60_000);

const SWEEP_INTERVAL: Span = Span::from_millis(10_000);

/// What is known about a request when its reply is sent. It holds no key and no value.
#[derive(Clone, Copy, Debug)]
pub struct InFlightRequest {
    pub handle: RequestHandle,
    pub arrived: Time,
    pub client: ClientSlot,
    /// `None` until the cluster is initialized.
    pub set: Option<KeySet>,
    /// The index in `Command::NAMES`.
    pub operation: u8,
    /// The size of the keys and values.
    pub bytes: u32,
}

pub struct InFlightRequests {
    table: HashTable<InFlightRequest>,
    /// Random, because clients choose the request IDs.
    seed: u64,
    next_sweep: Time,
}

impl Default for InFlightRequests {
    fn default() -> InFlightRequests {
        let seed = RandomState::new().hash_one(());
        InFlightRequests { table: HashTable::new(), seed, next_sweep: Time(0) }
    }
}

/// A folded multiplication, which takes a few cycles.
fn spread(seed: u64, handle: RequestHandle) -> u64 {
    let key = handle.request ^ handle.link.0.rotate_left(40) ^ seed;
    let product = u128::from(key) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}

impl InFlightRequests {
    /// A request that reuses the handle of an unanswered one replaces it.
    pub fn insert(&mut self, request: InFlightRequest) {
        let (seed, now) = (self.seed, request.arrived);
        let hash = |it: &InFlightRequest| spread(seed, it.handle);
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.table.retain(|it| it.arrived + AGE_MAX > now);
            self.table.shrink_to(self.table.capacity() / 2, hash);
        }
        if self.table.len() < REQUESTS_MAX {
            let is_same = |it: &InFlightRequest| it.handle == request.handle;
            self.table.entry(hash(&request), is_same, hash).insert(request);
        }
    }

    pub fn remove(&mut self, handle: RequestHandle) -> Option<InFlightRequest> {
        let entry = self.table.find_entry(spread(self.seed, handle), |it| it.handle == handle);
        Some(entry.ok()?.remove().0)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a reply finds its own request, and unanswered requests neither grow the table without
    //! bound nor displace the slow requests that are still running.
    //! Method: fill the table with requests that have no replies, then advance the time.

    use tandem_protocol::types::LinkId;

    use super::*;

    fn handle(link: u64, request: u64) -> RequestHandle {
        RequestHandle { link: LinkId(link), request }
    }

    fn request(handle: RequestHandle, arrived: Time) -> InFlightRequest {
        let client = ClientSlot::SERVERS;
        InFlightRequest { handle, arrived, client, set: None, operation: 0, bytes: 0 }
    }

    #[test]
    fn unanswered_requests_are_bounded_and_expire() {
        let mut requests = InFlightRequests::default();
        requests.insert(request(handle(1, 7), Time(1)));
        for id in 0..REQUESTS_MAX as u64 + 10 {
            requests.insert(request(handle(2, id), Time(2)));
        }
        assert_eq!(requests.table.len(), REQUESTS_MAX);
        let mut arrival = |handle| requests.remove(handle).map(|it| it.arrived);
        assert_eq!(arrival(handle(2, 7)), Some(Time(2)));
        assert_eq!(arrival(handle(1, 7)), Some(Time(1)));
        assert_eq!(arrival(handle(1, 7)), None);

        requests.insert(request(handle(3, 1), Time(1) + SWEEP_INTERVAL));
        assert_eq!(requests.table.len(), REQUESTS_MAX - 1, "no request is old yet");
        requests.insert(request(handle(3, 2), Time(2) + AGE_MAX));
        assert_eq!(requests.table.len(), 2);
    }
}
