//! How a client dials: a few dials at a time to each address, retried while the server has no room.
//!
//! A program with many sessions must not dial a server for all of them at once. The server would
//! turn most dials away, and each costs this side its cryptography.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tandem_net::{Connection, HandshakeError, Patience};
use tandem_os::clock;
use tandem_protocol::time::{Span, backoff};
use tokio::sync::Semaphore;

use crate::overload::detector::Restraint;

/// Dials that may be under way to one address.
const AT_ONCE: usize = 16;

/// The first and the longest pause after a dial was turned away.
const WAITS: (Span, Span) = (Span::from_millis(100), Span::from_millis(2_000));

/// How long a dial that is turned away is retried.
const PATIENCE: Span = Span::from_millis(30_000);

/// A patient dial that takes this long has waited in line.
const IN_LINE: Span = Span::from_millis(700);

/// All dials of a client. Clones share them.
#[derive(Clone)]
pub(crate) struct Dials {
    /// Limits the dials to each address.
    places: Rc<RefCell<BTreeMap<SocketAddr, Rc<Semaphore>>>>,
    /// The state of random pauses, so that clients do not retry at the same time.
    jitter: Rc<Cell<u64>>,
    restraint: Restraint,
    under_way: Rc<Cell<usize>>,
}

impl Dials {
    pub(crate) fn new(random: u64, restraint: Restraint) -> Dials {
        Dials {
            places: Rc::default(),
            jitter: Rc::new(Cell::new(random)),
            restraint,
            under_way: Rc::default(),
        }
    }

    fn places(&self, address: SocketAddr) -> Rc<Semaphore> {
        let mut places = self.places.borrow_mut();
        places.entry(address).or_insert_with(|| Rc::new(Semaphore::new(AT_ONCE))).clone()
    }

    /// Calls `dial` until the server known by `address` has room for this client. `on_delay`
    /// receives the reason of each delay. If `any_will_do`, only the last dial under way joins a
    /// crowd.
    ///
    /// # Errors
    /// As for `dial`.
    pub(crate) async fn dial(
        &self,
        address: SocketAddr,
        any_will_do: bool,
        dial: impl AsyncFn(Patience) -> Result<Connection, HandshakeError>,
        on_delay: impl Fn(&HandshakeError),
    ) -> Result<Connection, HandshakeError> {
        let (places, begun) = (self.places(address), clock::now());
        let mut turned_away = 0;
        self.under_way.update(|it| it + 1);
        let dialled = loop {
            // The semaphore is never closed.
            let place = places.acquire().await;
            let attempt = clock::now();
            let patience = self.restraint.patience(attempt, begun);
            let is_crowded = patience != Patience::Brief;
            let dialled = self.restraint.wait(attempt, dial(patience)).await;
            drop(place);
            match dialled {
                Err(error @ HandshakeError::TurnedAway) if clock::now() < begun + PATIENCE => {
                    on_delay(&error);
                    self.restraint.on_crowd(clock::now());
                    if any_will_do && !is_crowded && self.under_way.get() > 1 {
                        break Err(error);
                    }
                    tokio::time::sleep(self.wait(turned_away)).await;
                    turned_away += 1;
                }
                Ok(connection) if is_crowded && clock::now() >= attempt + IN_LINE => {
                    self.restraint.on_crowd(clock::now());
                    break Ok(connection);
                }
                dialled => break dialled,
            }
        };
        self.under_way.update(|it| it - 1);
        dialled
    }

    /// How long to wait after a dial was turned away. `before` is how often that happened earlier.
    fn wait(&self, before: u32) -> Duration {
        let mut jitter = self.jitter.get();
        let wait = backoff(&mut jitter, WAITS, before);
        self.jitter.set(jitter);
        wait.into()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client that is turned away waits longer each time, and no two clients retry at the
    //! same time.
    //! Method: the waits of two clients.

    use super::*;

    #[test]
    fn waits_grow_and_differ() {
        let [one, other] = [1, 2].map(|it| Dials::new(it, Restraint::default()));
        for (before, due) in [(0, 100), (1, 200), (4, 1_600), (5, 2_000), (90, 2_000)] {
            let due = Duration::from_millis(due);
            let waits = [one.wait(before), other.wait(before)];
            assert!(waits.iter().all(|it| (due / 2..=due).contains(it)), "{before}: {waits:?}");
            assert_ne!(waits[0], waits[1]);
        }
    }
}
