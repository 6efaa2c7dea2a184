//! The wait-for graph has no cycle (rules 37, 56, 61 and 62).
//!
//! ```text
//!   attempt or reservation --has--> waiting request --waits for--> attempt: its locks
//!                                                              +-> reservation
//!                                                              +-> an earlier waiter
//! ```
//!
//! The waits are read from each primary after its worker's tick. They are what the primary does,
//! and not what the rules allow, so a request that waits without permission is an edge too.
//!
//! Rule 62 lets two-phase commit wait for any reservation, but only briefly. Such a wait becomes an
//! edge when it has outlasted that timeout. No attempt waits for the reply to a late request.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{BatchRole, Command, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_replication::replica::{Wait, WaitParty};

use crate::network::calls::CALL_LINK;
use crate::world::World;

pub const NAME: &str = "no-deadlock";

/// How long a request of two-phase commit may wait for a reservation (rule 62).
const RESERVATION_WAIT_MAX: Span = Span::from_millis(100);

/// Requests and tasks belong to one key set. Attempts and reservations span all of them.
type Vertex = (Option<KeySet>, WaitParty);

#[derive(Clone, Debug, Default)]
pub struct NoDeadlock {
    /// The last probe of each key set in which something waited.
    primaries: BTreeMap<KeySet, PrimaryWaits>,
}

#[derive(Clone, Debug)]
struct PrimaryWaits {
    server: ServerId,
    edges: BTreeSet<Wait>,
    /// When each wait with a timeout was first seen, on the server's clock.
    timed: BTreeMap<Wait, Time>,
}

/// The waits of one primary at one reading of its clock.
struct Probe<'a> {
    set: KeySet,
    server: ServerId,
    now: Time,
    /// A timeout is noticed at most this late.
    timer_interval: Span,
    /// Each wait, with the command of its request.
    waits: Vec<(Wait, Option<&'a Command>)>,
}

impl World {
    /// Probes the primaries of a worker that has just run its timers at the reading `now`.
    pub(crate) fn probe_waits(&mut self, server: ServerId, now: Time) {
        let running = self.servers.get(&server).and_then(|node| node.running.as_ref());
        let Some(running) = running.filter(|_| self.is_checked) else { return };
        let with_command = |wait: Wait| match wait.waiter {
            WaitParty::Request(handle) => {
                (wait, running.unanswered.get(&handle).map(|request| &request.command))
            }
            _ => (wait, None),
        };
        let timer_interval = self.settings.timing.lease.scaled(1, 6);
        // Clients leave a primary that was replaced, even if it does not know yet.
        let is_current = |set: KeySet, server: ServerId| {
            self.truth.configurations.get(&set).is_some_and(|it| it.primary.server == server)
        };
        self.row_invariants.no_deadlock.primaries.retain(|&set, it| is_current(set, it.server));
        let replicas = running.worker.replicas().iter();
        let mut primaries = replicas.filter(|it| it.is_primary() && is_current(it.set(), server));
        let checked = primaries.try_for_each(|replica| {
            let waits = replica.waits().into_iter().map(with_command).collect();
            let probe = Probe { set: replica.set(), server, now, timer_interval, waits };
            self.row_invariants.no_deadlock.check(probe)
        });
        if let Err(message) = checked {
            self.violate(NAME, message);
        }
    }
}

impl NoDeadlock {
    fn check(&mut self, probe: Probe<'_>) -> Result<(), String> {
        let Probe { set, server, now, timer_interval, waits } = probe;
        let before = self.primaries.remove(&set).filter(|it| it.server == server);
        if waits.is_empty() {
            return Ok(());
        }
        let (mut edges, mut timed) = (BTreeSet::new(), BTreeMap::new());
        for (wait, command) in waits {
            let attempt = command.and_then(attempt_of).map(WaitParty::Attempt);
            if attempt.is_some() && matches!(wait.blocker, WaitParty::Reservation(_)) {
                let since =
                    before.as_ref().and_then(|it| it.timed.get(&wait)).map_or(now, |it| *it);
                timed.insert(wait, since);
                if now.since(since) <= RESERVATION_WAIT_MAX + timer_interval {
                    continue;
                }
            }
            let reservation = command.and_then(reservation_of).map(WaitParty::Reservation);
            let is_late = matches!(wait.waiter, WaitParty::Request(it) if it.link == CALL_LINK);
            let owners = attempt.into_iter().chain(reservation).filter(|_| !is_late);
            edges.extend(owners.map(|owner| Wait { waiter: owner, blocker: wait.waiter }));
            edges.insert(wait);
        }
        // Only a new edge can close a cycle.
        let is_new = |edge: &&Wait| before.as_ref().is_none_or(|it| !it.edges.contains(edge));
        let starts: BTreeSet<_> = edges.iter().filter(is_new).map(|it| it.waiter).collect();
        self.primaries.insert(set, PrimaryWaits { server, edges, timed });
        match starts.into_iter().find_map(|start| self.find_cycle(vertex(set, start))) {
            Some(cycle) => Err(format!("each of these waits for the next: {cycle:?}")),
            None => Ok(()),
        }
    }

    /// A depth-first search for a path from `start` to itself.
    fn find_cycle(&self, start: Vertex) -> Option<Vec<Vertex>> {
        let (mut predecessors, mut frontier) = (BTreeMap::new(), vec![start]);
        while let Some(waiter) = frontier.pop() {
            for blocker in self.blockers(waiter) {
                if blocker == start {
                    let back =
                        std::iter::successors(Some(waiter), |it| predecessors.get(it).copied());
                    let mut cycle = Vec::from_iter(back);
                    cycle.reverse();
                    return Some(cycle);
                }
                predecessors.entry(blocker).or_insert_with(|| {
                    frontier.push(blocker);
                    waiter
                });
            }
        }
        None
    }

    fn blockers(&self, (home, waiter): Vertex) -> impl Iterator<Item = Vertex> {
        let primaries = self.primaries.iter().filter(move |it| home.is_none_or(|set| set == *it.0));
        primaries.flat_map(move |(&set, primary)| {
            let edges = primary.edges.iter().filter(move |edge| edge.waiter == waiter);
            edges.map(move |edge| vertex(set, edge.blocker))
        })
    }
}

fn vertex(set: KeySet, party: WaitParty) -> Vertex {
    match party {
        WaitParty::Request(_) | WaitParty::Task(_) => (Some(set), party),
        WaitParty::Attempt(_) | WaitParty::Reservation(_) => (None, party),
    }
}

/// The attempt of two-phase commit that cannot end before `command` is answered.
fn attempt_of(command: &Command) -> Option<TransactionNonce> {
    let Command::Batch(command) = command else { return None };
    match command.role {
        BatchRole::Prepare { id, .. }
        | BatchRole::Commit { id, .. }
        | BatchRole::Stage { id, .. } => Some(id.nonce),
        BatchRole::Upload { nonce, .. } => Some(nonce),
        BatchRole::Standalone | BatchRole::Script(_) => None,
    }
}

/// The transaction that keeps its reservations until `command` is answered.
fn reservation_of(command: &Command) -> Option<TransactionNonce> {
    let Command::Batch(command) = command else { return None };
    command.batch.reservation().map(|(reservation, _)| reservation.nonce)
}

#[cfg(test)]
mod tests {
    //! Goal: cycles through locks, earlier waiters and reservations are found, and the brief wait
    //! for a reservation is none.
    //! Method: probes of two key sets by hand.

    use tandem_protocol::message::{
        Batch, BatchCommand, Condition, Requirement, Reservation, ReservationUse,
    };
    use tandem_protocol::types::{LinkId, RequestHandle};

    use super::super::tests::transaction_id;
    use super::*;

    const REQUEST: WaitParty = WaitParty::Request(RequestHandle { link: LinkId(1), request: 1 });

    fn attempt(nonce: u128) -> WaitParty {
        WaitParty::Attempt(transaction_id(nonce).nonce)
    }

    fn prepare(nonce: u128) -> Command {
        let role = BatchRole::Prepare { id: transaction_id(nonce), may_wait: true, timeout_ms: 1 };
        Command::Batch(Box::new(BatchCommand { batch: Batch::default(), role }))
    }

    fn reserving_read(nonce: TransactionNonce) -> Command {
        let reservation = Reservation { since_us: 0, nonce, is_first_attempt: false };
        let requires = Requirement::Reserved(reservation, ReservationUse::Extend);
        let conditions = vec![Condition { key: "a".into(), requires }];
        let batch = Batch { conditions, steps: Vec::new() };
        Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
    }

    /// `command` waits for the first of `chain`, that for the second, and so on.
    fn probe<'a>(set: u16, at_ms: u64, command: &'a Command, chain: &[WaitParty]) -> Probe<'a> {
        let waiters = [REQUEST].into_iter().chain(chain.iter().copied());
        let waits = waiters.zip(chain).map(|(waiter, &blocker)| {
            (Wait { waiter, blocker }, (waiter == REQUEST).then_some(command))
        });
        Probe {
            set: KeySet(set),
            server: ServerId(1),
            now: Time(0) + Span::from_millis(at_ms),
            timer_interval: Span::from_millis(25),
            waits: waits.collect(),
        }
    }

    #[test]
    fn a_cycle_through_locks_and_an_earlier_waiter_is_found() {
        let mut graph = NoDeadlock::default();
        assert_eq!(graph.check(probe(1, 0, &prepare(1), &[attempt(2)])), Ok(()));
        assert_eq!(graph.check(probe(0, 0, &prepare(2), &[attempt(3)])), Ok(()));
        assert!(graph.check(probe(0, 0, &prepare(2), &[WaitParty::Task(1), attempt(1)])).is_err());
    }

    #[test]
    fn no_attempt_waits_for_its_late_request() {
        let (mut graph, command) = (NoDeadlock::default(), prepare(2));
        assert_eq!(graph.check(probe(1, 0, &prepare(1), &[attempt(2)])), Ok(()));
        let mut late = probe(0, 0, &command, &[attempt(1)]);
        late.waits[0].0.waiter = WaitParty::Request(RequestHandle { link: CALL_LINK, request: 1 });
        assert_eq!(graph.check(late), Ok(()));
    }

    #[test]
    fn a_wait_that_has_ended_is_no_edge() {
        let mut graph = NoDeadlock::default();
        assert_eq!(graph.check(probe(1, 0, &prepare(1), &[attempt(2)])), Ok(()));
        assert_eq!(graph.check(probe(1, 0, &prepare(1), &[])), Ok(()));
        assert_eq!(graph.check(probe(0, 0, &prepare(2), &[attempt(1)])), Ok(()));
    }

    #[test]
    fn the_wait_for_a_reservation_is_an_edge_after_its_timeout() {
        let (mut graph, holder) = (NoDeadlock::default(), TransactionNonce(9));
        let reservation = [WaitParty::Reservation(holder)];
        assert_eq!(graph.check(probe(0, 0, &reserving_read(holder), &[attempt(1)])), Ok(()));
        assert_eq!(graph.check(probe(1, 0, &prepare(1), &reservation)), Ok(()));
        assert_eq!(graph.check(probe(1, 125, &prepare(1), &reservation)), Ok(()));
        assert!(graph.check(probe(1, 126, &prepare(1), &reservation)).is_err());
    }
}
