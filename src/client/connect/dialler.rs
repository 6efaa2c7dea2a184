//! Dials with bounded concurrency per address, and retries rejected dials with exponential backoff
//! and jitter.
//!
//! A client with many connections must not dial them all at once: the server would reject most of
//! them, and each attempt costs the client a key generation.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tandem_net::{DialMode, HandshakeError, QuicConnection};
use tandem_os::clock;
use tandem_protocol::overload::{DialPolicy, OVERLOAD};
use tandem_protocol::time::backoff;
use tokio::sync::Semaphore;

use crate::overload::detector::{DialOutcome, OverloadDetector};

const POLICY: DialPolicy = OVERLOAD.dial;

/// The state that all dials of a client share.
pub(crate) struct SharedDialState {
    permits: RefCell<BTreeMap<SocketAddr, Rc<Semaphore>>>,
    /// The state of the random number generator for the backoff.
    jitter: Cell<u64>,
    overload: Rc<RefCell<OverloadDetector>>,
    in_progress: Cell<usize>,
}

impl SharedDialState {
    pub(crate) fn new(seed: u64, overload: Rc<RefCell<OverloadDetector>>) -> SharedDialState {
        let (permits, in_progress) = Default::default();
        SharedDialState { permits, jitter: Cell::new(seed), overload, in_progress }
    }

    fn permits(&self, address: SocketAddr) -> Rc<Semaphore> {
        let new = || Rc::new(Semaphore::new(POLICY.concurrent_max));
        self.permits.borrow_mut().entry(address).or_insert_with(new).clone()
    }

    /// Calls `attempt` until the server at `address` admits this client, and reports each
    /// rejection to `on_rejected`.
    ///
    /// `any_server` means that any other server would serve the caller equally well. Such a dial
    /// gives up at its first rejection if another dial is in progress, so that a client joins only
    /// one admission queue for its view. Without this rule, a storm takes 12% to 27% longer.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub(crate) async fn dial(
        &self,
        address: SocketAddr,
        any_server: bool,
        attempt: impl AsyncFn(DialMode) -> Result<QuicConnection, HandshakeError>,
        on_rejected: impl Fn(&HandshakeError),
    ) -> Result<QuicConnection, HandshakeError> {
        let (permits, started) = (self.permits(address), clock::now());
        let mut rejections = 0;
        self.in_progress.update(|it| it + 1);
        let result = loop {
            // The semaphore is never closed.
            let permit = permits.acquire().await;
            let attempted = clock::now();
            let mode = self.overload.borrow_mut().on_dial_attempt(attempted, started);
            let result = attempt(mode).await;
            drop(permit);
            let now = clock::now();
            let outcome = match &result {
                Ok(_) => DialOutcome::Connected { took: now.since(attempted) },
                Err(HandshakeError::Rejected) => DialOutcome::Rejected,
                Err(_) => DialOutcome::Failed,
            };
            self.overload.borrow_mut().on_dial_finished(now, mode, outcome);
            match result {
                Err(error @ HandshakeError::Rejected) if now < started + POLICY.retry_time => {
                    on_rejected(&error);

                    if any_server && mode == DialMode::Quick && self.in_progress.get() > 1 {
                        break Err(error);
                    }
                    tokio::time::sleep(self.backoff(rejections)).await;
                    rejections += 1;
                }
                result => break result,
            }
        };
        self.in_progress.update(|it| it - 1);
        result
    }

    /// The delay before the next attempt, after a number of earlier `rejections`.
    fn backoff(&self, rejections: u32) -> Duration {
        let mut jitter = self.jitter.get();
        let delay = backoff(&mut jitter, POLICY.backoff_min, POLICY.backoff_max, rejections);
        self.jitter.set(jitter);
        delay.into()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the backoff grows up to its limit, and differs between clients.
    //! Method: the delays of two clients with different seeds.

    use super::*;

    #[test]
    fn the_backoff_grows_and_has_jitter() {
        let diallers = [1, 2].map(|seed| SharedDialState::new(seed, Rc::default()));
        for (rejections, max) in [(0, 100), (1, 200), (4, 1_600), (5, 2_000), (90, 2_000)] {
            let max = Duration::from_millis(max);
            let delays = diallers.each_ref().map(|it| it.backoff(rejections));
            assert!(
                delays.iter().all(|it| (max / 2..=max).contains(it)),
                "{rejections}: {delays:?}"
            );
            assert_ne!(delays[0], delays[1]);
        }
    }
}
