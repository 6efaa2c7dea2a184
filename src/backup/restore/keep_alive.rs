//! Renews the restored leases until the restore ends, which can take longer than their TTLs.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use tandem_client::{Session, block_on};
use tandem_os::clock;
use tandem_protocol::message::{Command, LeaseAction, LeaseCommand};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;

/// How often the leases are checked for a due renewal.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A lease is renewed this many times per TTL.
const RENEWALS_PER_TTL: u64 = 3;

struct KeptLease {
    name_key: Key,
    nonce: u64,
    interval: Span,
    due: Time,
}

/// Takes the leases to renew.
pub(super) struct LeaseKeepAlive(Sender<KeptLease>);

impl LeaseKeepAlive {
    pub(super) fn add(&self, name_key: Key, nonce: u64, ttl_ms: u64, renewed_at: Time) {
        let interval = Span::from_millis(ttl_ms / RENEWALS_PER_TTL);
        let lease = KeptLease { name_key, nonce, interval, due: renewed_at + interval };
        self.0.send(lease).expect("the renewals end only when the sender is dropped");
    }
}

/// Calls `restore`, and meanwhile renews the leases that it adds.
pub(super) fn with_keep_alive<T>(
    session: &Session,
    restore: impl FnOnce(&LeaseKeepAlive) -> T,
) -> T {
    let (sender, receiver) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || renew(session, &receiver));
        restore(&LeaseKeepAlive(sender))
    })
}

fn renew(session: &Session, added: &Receiver<KeptLease>) {
    let mut leases = Vec::new();
    loop {
        match added.recv_timeout(CHECK_INTERVAL) {
            Ok(lease) => leases.extend([lease].into_iter().chain(added.try_iter())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        let now = clock::now();
        let renewals = leases.iter_mut().filter(|it| it.due <= now).map(|lease| {
            lease.due = now + lease.interval;
            let key = lease.name_key.clone();
            let nonce = lease.nonce;
            Command::Lease(Box::new(LeaseCommand { key, nonce, action: LeaseAction::Renew }))
        });
        // A failed renewal is repeated when the next one is due. If a lease ends, the writers
        // report its remaining keys as skipped.
        block_on(session.engine().execute_all(renewals.collect()));
    }
}
