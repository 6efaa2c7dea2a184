//! The admission queue: incoming dials wait here, before any cryptography is done for them.
//!
//! After a restart, all clients dial a server at once. The server limits the handshakes in
//! progress to a window, and queues the other dials by class:
//!
//! | Class | Diallers | Order | Scheduling |
//! |---|---|---|---|
//! | `Member` | cluster members | arrival | strict priority, outside the window |
//! | `Quick` | `DialMode::Quick` | arrival | weighted round robin with `Queued` |
//! | `Queued` | `DialMode::Queued` | longest wait first | weighted round robin with `Quick` |
//!
//! A dial is rejected if its queue is full or it has waited too long. Address validation (QUIC
//! Retry) costs a round trip, so it is required only when handshakes fail to complete or the queues
//! are very long. Packets with spoofed source addresses cause both.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quinn::Incoming;
use tandem_os::clock;
use tandem_protocol::overload::{HandshakeAdmissionPolicy, OVERLOAD};
use tandem_protocol::time::{Span, Time};
use tokio::sync::Notify;

use super::dial_mode::DialMode;
use crate::endpoint::EndpointOptions;

const POLICY: HandshakeAdmissionPolicy = OVERLOAD.admission;

/// Address validation is required once the queues hold `connections_max` divided by this.
const VALIDATION_DIVISOR: usize = 8;

/// `connections_max` divided by this is reserved for cluster members.
const RESERVE_DIVISOR: usize = 64;

/// The interval at which queued dials are checked for expiry.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(20);

/// The incoming handshakes in progress.
#[derive(Default)]
struct ActiveHandshakes {
    /// The start times, in ascending order.
    started: RefCell<Vec<Time>>,
    finished: Notify,
}

/// Counts a handshake as in progress until it is dropped.
pub(crate) struct HandshakePermit {
    active: Rc<ActiveHandshakes>,
    started: Time,
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut started = self.active.started.borrow_mut();
        if let Ok(index) = started.binary_search(&self.started) {
            started.remove(index);
        }
        self.active.finished.notify_one();
    }
}

/// The priority class of an incoming dial.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DialPriority {
    Member,
    Quick,
    Queued,
}

impl DialPriority {
    const ALL: [DialPriority; 3] =
        [DialPriority::Member, DialPriority::Quick, DialPriority::Queued];

    fn wait_max(self) -> Span {
        match self {
            DialPriority::Member | DialPriority::Quick => POLICY.quick_wait_max,
            DialPriority::Queued => POLICY.queued_wait_max,
        }
    }
}

/// The sort key within a class.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
struct AdmissionSortKey {
    /// When the client started to wait, in nanoseconds. This may precede the clock's origin.
    waiting_since: i64,
    sequence: u64,
}

struct PendingDial {
    incoming: Box<Incoming>,
    arrived: Time,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum AdmissionDecision {
    Enqueue,
    ValidateAddress,
    Reject,
}

/// The incoming dials of one endpoint that wait for their handshake.
pub(crate) struct AdmissionQueue {
    options: Rc<EndpointOptions>,
    active: Rc<ActiveHandshakes>,
    /// Indexed by `DialPriority`.
    queues: [BTreeMap<AdmissionSortKey, PendingDial>; DialPriority::ALL.len()],
    sequence: u64,
    last_expiry: Time,
    admitted_since_quick: usize,
}

impl AdmissionQueue {
    pub(crate) fn new(options: Rc<EndpointOptions>) -> AdmissionQueue {
        AdmissionQueue {
            options,
            active: Rc::default(),
            queues: Default::default(),
            sequence: 0,
            last_expiry: Time(0),
            admitted_since_quick: 0,
        }
    }

    /// Handles an incoming dial while the endpoint has `open` connections. Returns false if the
    /// dial was rejected.
    pub(crate) fn offer(&mut self, incoming: Incoming, is_member: bool, open: usize) -> bool {
        let (class, waited) = match DialMode::of(&incoming) {
            _ if is_member => (DialPriority::Member, Span::ZERO),
            DialMode::Quick => (DialPriority::Quick, Span::ZERO),
            DialMode::Queued { waited } => (DialPriority::Queued, waited),
        };
        match self.decide(is_validated(&incoming), class, open) {
            AdmissionDecision::Reject => {
                incoming.refuse();
                return false;
            }
            // This fails only if a Retry is impossible, which `is_validated` has excluded.
            AdmissionDecision::ValidateAddress => drop(incoming.retry()),
            AdmissionDecision::Enqueue => {
                let arrived = clock::now();
                self.sequence += 1;
                let waiting_since = arrived.0.cast_signed() - waited.0.cast_signed();
                self.queues[class as usize].insert(
                    AdmissionSortKey { waiting_since, sequence: self.sequence },
                    PendingDial { incoming: Box::new(incoming), arrived },
                );
            }
        }
        true
    }

    fn decide(&self, is_validated: bool, class: DialPriority, open: usize) -> AdmissionDecision {
        let connections_max = self.options.connections_max;
        let reserved =
            if class == DialPriority::Member { 0 } else { connections_max / RESERVE_DIVISOR };
        let [members, quick, queued] = self.queues.each_ref().map(BTreeMap::len);
        let pending = members + quick + queued;
        // Every pending dial will become a connection.
        if open + pending >= connections_max - reserved {
            return AdmissionDecision::Reject;
        }
        let is_storm = queued > POLICY.window;
        let quick_max = if is_storm { POLICY.quick_max_in_storm } else { POLICY.quick_max };
        if class == DialPriority::Quick && quick >= quick_max {
            return AdmissionDecision::Reject;
        }
        let is_suspicious = self.is_stalled() || pending >= connections_max / VALIDATION_DIVISOR;
        if is_suspicious && !is_validated {
            AdmissionDecision::ValidateAddress
        } else {
            AdmissionDecision::Enqueue
        }
    }

    /// Whether many handshakes have started but not completed.
    fn is_stalled(&self) -> bool {
        self.active.started.borrow().len() >= self.options.handshakes_max / 2
    }

    /// Takes the next dial, if its handshake may start now.
    pub(crate) fn next(&mut self) -> Option<(Incoming, HandshakePermit)> {
        loop {
            let class = self.next_class()?;
            let (_, dial) = self.queues[class as usize].pop_first()?;
            if self.is_stalled() && !is_validated(&dial.incoming) {
                // A genuine dialler returns with the same reported wait.
                drop(dial.incoming.retry());
                continue;
            }
            self.admitted_since_quick =
                if class == DialPriority::Quick { 0 } else { self.admitted_since_quick + 1 };
            let (active, started) = (self.active.clone(), clock::now());
            active.started.borrow_mut().push(started);
            return Some((*dial.incoming, HandshakePermit { active, started }));
        }
    }

    fn next_class(&self) -> Option<DialPriority> {
        let has_dials = |class: &DialPriority| !self.queues[*class as usize].is_empty();
        if has_dials(&DialPriority::Member) {
            return Some(DialPriority::Member);
        }
        let order = match self.admitted_since_quick >= POLICY.queued_weight {
            true => [DialPriority::Quick, DialPriority::Queued],
            false => [DialPriority::Queued, DialPriority::Quick],
        };
        order.into_iter().find(has_dials).filter(|_| self.is_window_open())
    }

    fn is_window_open(&self) -> bool {
        let (now, started) = (clock::now(), self.active.started.borrow());
        let recent = started.iter().rev().take_while(|it| now.since(**it) < POLICY.window_time);
        started.len() < self.options.handshakes_max && recent.count() < POLICY.window
    }

    /// Rejects the dials that have waited too long, and returns their number.
    pub(crate) fn expire(&mut self) -> u64 {
        let now = clock::now();
        if now.since(self.last_expiry) < EXPIRY_INTERVAL.into() {
            return 0;
        }
        self.last_expiry = now;
        let mut count = 0;
        for (queue, class) in self.queues.iter_mut().zip(DialPriority::ALL) {
            for (_, dial) in queue.extract_if(.., |_, it| now.since(it.arrived) > class.wait_max())
            {
                dial.incoming.refuse();
                count += 1;
            }
        }
        count
    }

    /// Waits until `next` or `expire` may have work. `next` counts only if the endpoint `is_ready`.
    pub(crate) async fn wait(&self, is_ready: bool) {
        if self.queues.iter().all(BTreeMap::is_empty) {
            return std::future::pending().await;
        }
        if !(is_ready && self.next_class().is_some()) {
            let _ = tokio::time::timeout(EXPIRY_INTERVAL, self.active.finished.notified()).await;
        }
    }
}

fn is_validated(incoming: &Incoming) -> bool {
    incoming.remote_address_validated() || !incoming.may_retry()
}

#[cfg(test)]
mod tests {
    //! Goal: cluster members can connect when clients have exhausted the limit, and addresses are
    //! validated while handshakes stall.
    //! Method: decisions on both sides of each limit.

    use super::*;

    #[test]
    fn some_connections_are_reserved_for_cluster_members() {
        let options = EndpointOptions {
            connections_max: 128,
            handshakes_max: 4,
            ..EndpointOptions::default()
        };
        let queue = AdmissionQueue::new(Rc::new(options));
        for (class, limit) in DialPriority::ALL.into_iter().zip([128, 126, 126]) {
            let decisions = [limit - 1, limit].map(|open| queue.decide(true, class, open));
            let expected = [AdmissionDecision::Enqueue, AdmissionDecision::Reject];
            assert_eq!(decisions, expected, "{class:?}");
        }
    }

    #[test]
    fn addresses_are_validated_while_handshakes_stall() {
        let options = EndpointOptions { handshakes_max: 4, ..EndpointOptions::default() };
        let queue = AdmissionQueue::new(Rc::new(options));
        let cases = [(0, AdmissionDecision::Enqueue), (2, AdmissionDecision::ValidateAddress)];
        for (active, expected) in cases {
            queue.active.started.replace(vec![Time(0); active]);
            assert_eq!(
                queue.decide(false, DialPriority::Quick, 0),
                expected,
                "{active} in progress"
            );
            assert_eq!(queue.decide(true, DialPriority::Quick, 0), AdmissionDecision::Enqueue);
        }
    }
}
