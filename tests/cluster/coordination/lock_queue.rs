//! The queue of a lock.
//!
//! Goal: waiters are served in order, also across a failover, and nobody who has stopped waiting
//! blocks the queue.
//! Method: TTLs of an hour, so that no expiry can hide a waiter that was left behind. Joining the
//! queue shows as one log entry.

use std::sync::mpsc::channel;
use std::time::Duration;

use futures_util::FutureExt;
use tandem::client::engine::LockContender;
use tandem::client::{Lock, Session, block_on};
use tandem_local::{ClusterSpec, Role};

use super::{HOUR, TIMEOUT, entries, start, until_entries_exceed, until_unanswered};
use crate::cluster::harness::{TestCluster, client, served, wait};

/// Runs `action`, and waits until the lock's key set has logged an entry.
fn until_logged<T>(session: &Session, action: impl FnOnce() -> T) -> T {
    let before = entries(session, "job");
    let result = action();
    until_entries_exceed(session, "job", before);
    result
}

fn take(session: &Session) -> Lock {
    wait::until("the lock", TIMEOUT, || {
        let taken = served(session.try_lock("job", "me", HOUR));
        taken.ok_or_else(|| format!("{:?}", block_on(session.get("job"))))
    })
}

#[test]
fn waiters_are_served_in_order_across_a_failover() {
    let (mut cluster, client) = TestCluster::start_with_client(&ClusterSpec::default());
    let session = client.session().with_timeout(TIMEOUT);
    let first = take(&session);
    let (report, order) = channel();
    for number in 0..8 {
        let waiter = session.clone();
        let report = report.clone();
        until_logged(&session, || {
            std::thread::spawn(move || {
                let lock = block_on(waiter.lock("job", "same", HOUR)).expect("it outlasts faults");
                report.send((number, lock.token())).expect("the test waits");
                served(lock.release());
            })
        });
    }
    let view = block_on(client.view(TIMEOUT)).expect("a view");
    let configuration = view.configuration(view.spread().key_set(b"job")).expect("it is served");
    cluster.kill(Role::Server(configuration.primary.server)).expect("a running server");
    let mut token = first.token();
    served(first.release());
    for expected in 0..8 {
        let (number, next) = order.recv_timeout(TIMEOUT).expect("the next waiter is served");
        assert!(number == expected && next > token, "waiter {number} has token {next}");
        token = next;
    }
}

#[test]
fn a_dropped_waiter_leaves_the_queue() {
    let (cluster, session) = start();
    let holder = take(&session);
    let mut waiting = Box::pin(session.lock("job", "dropped", HOUR));
    assert!(until_logged(&session, || (&mut waiting).now_or_never()).is_none());
    drop(waiting);

    // The revocation completes although the client is closed at once.
    let other = client(&cluster);
    let other_session = other.session();
    let mut waiting = Box::pin(other_session.lock("job", "closed", HOUR));
    assert!(until_logged(&session, || (&mut waiting).now_or_never()).is_none());
    drop(waiting);
    block_on(other.close());

    // This waiter is dropped after the lock was granted to it.
    let mut waiting = Box::pin(session.lock("job", "granted", HOUR));
    assert!((&mut waiting).now_or_never().is_none());
    served(holder.release());
    wait::until("the grant", TIMEOUT, || match served(session.get("job")).item {
        Some(item) if item.value == "granted" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    drop(waiting);
    take(&session);
}

/// The paused server applies the acquisition after its caller has timed out.
#[test]
fn an_acquisition_with_an_unknown_outcome_does_not_block_the_lock() {
    let (cluster, session) = start();
    served(take(&session).release());
    let hasty = session.with_timeout(Duration::from_millis(100));
    until_logged(&session, || {
        until_unanswered(&cluster, || block_on(hasty.try_lock("job", "unanswered", HOUR)).err());
    });
    take(&session);
}

/// The first waiter does not renew its place, as during an outage.
#[test]
fn a_waiter_whose_lease_has_expired_queues_again() {
    let (_made, session) = start();
    let holder = take(&session);
    let contender = |ttl| LockContender::new(&session, "job".into(), "same".into(), ttl, true);
    let attempt = |it: &mut LockContender| served(it.attempt());
    let (mut absent, mut patient) = (contender(Duration::from_millis(500)), contender(HOUR));
    let before = entries(&session, "job");
    assert!(attempt(&mut absent).is_none() && attempt(&mut patient).is_none());
    until_entries_exceed(&session, "job", before + 2);
    assert!(attempt(&mut absent).is_none());
    served(holder.release());
    let next_turn = |it: &mut LockContender| {
        wait::until("its turn", TIMEOUT, || {
            served(it.wait());
            attempt(it).ok_or_else(|| "it is waiting".to_owned())
        })
    };
    let second = next_turn(&mut patient);
    let token = second.token();
    served(second.release());
    assert!(next_turn(&mut absent).token() > token);
}
