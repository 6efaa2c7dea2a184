//! The key sets in which a transaction holds something that times out: a reservation (rule 62), or
//! the parts of an intent (rule 61).

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use tandem_os::clock;
use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, RESERVATION_TIMEOUT};
use tandem_protocol::message::{Command, Decision, Resolution, ResolveCommand, TransactionNonce};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::api::handle::Session;

/// Three heartbeats in a row may be late.
const HEARTBEAT_INTERVAL: Span = Span::from_millis(RESERVATION_TIMEOUT.as_millis() / 4);

/// Dropping this releases the claims that were not forgotten.
pub(crate) struct Claims {
    session: Session,
    pub(crate) nonce: TransactionNonce,
    sets: Mutex<BTreeSet<KeySet>>,
    /// `None` for reservations, whose heartbeats never pause.
    last_progress: Mutex<Option<Time>>,
}

impl Claims {
    pub(crate) fn new(session: &Session) -> Arc<Claims> {
        // The nonce authorizes a resolution, so it must not reveal the next one.
        let draw = || {
            let mut hasher = DefaultHasher::new();
            session.unique_id().hash(&mut hasher);
            u128::from(hasher.finish())
        };
        let nonce = TransactionNonce(draw() << 64 | draw());
        let (sets, last_progress) = (Mutex::default(), Mutex::default());
        Arc::new(Claims { session: session.clone(), nonce, sets, last_progress })
    }

    fn sets(&self) -> MutexGuard<'_, BTreeSet<KeySet>> {
        self.sets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this before the request that makes the claim is sent.
    pub(crate) fn add(&self, set: KeySet) {
        self.sets().insert(set);
    }

    /// The claim in `set` has ended, or must not be aborted.
    pub(crate) fn forget(&self, set: KeySet) {
        self.sets().remove(&set);
    }

    /// Ends the claims in the key sets that match `predicate`.
    pub(crate) fn release(&self, predicate: impl FnMut(&KeySet) -> bool) {
        let released = Vec::from_iter(self.sets().extract_if(.., predicate));
        self.send(released.into_iter().map(|set| self.resolution(set, Decision::Abort)).collect());
    }

    /// Keeps the claims from timing out until they are dropped.
    pub(crate) fn keep_alive(self: &Arc<Claims>) {
        self.session.spawn(send_heartbeats(self.session.clone(), Arc::downgrade(self)));
    }

    /// From the first call on, heartbeats pause while this is not called. Otherwise a transaction
    /// that waits for an unavailable key set would hold up those that wait for its keys, whatever
    /// their own timeouts are (rule 61).
    pub(crate) fn on_progress(&self) {
        *self.last_progress.lock().unwrap_or_else(PoisonError::into_inner) = Some(clock::now());
    }

    /// The time since `on_progress` was called.
    pub(crate) fn stalled_for(&self) -> Span {
        let last_progress = *self.last_progress.lock().unwrap_or_else(PoisonError::into_inner);
        last_progress.map_or(Span::ZERO, |at| clock::now().since(at))
    }

    pub(crate) fn resolution(&self, set: KeySet, decision: Decision) -> Command {
        let resolutions = vec![Resolution { nonce: self.nonce, decision }];
        Command::Resolve(Box::new(ResolveCommand { set, resolutions }))
    }

    /// Sends commands, and waits for none: a timeout makes up for a loss.
    fn send(&self, commands: Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        let session = self.session.clone().with_timeout(RESERVATION_TIMEOUT.into());
        let calls =
            futures_util::future::join_all(commands.into_iter().map(|it| session.submit(it)));
        self.session.spawn(async move { drop(calls.await) });
    }
}

impl Drop for Claims {
    fn drop(&mut self) {
        self.release(|_| true);
    }
}

async fn send_heartbeats(session: Session, claims: Weak<Claims>) {
    while session.sleep_until(clock::now() + HEARTBEAT_INTERVAL).await
        && let Some(claims) = claims.upgrade()
    {
        if claims.stalled_for() >= INTENT_TIMEOUT_MAX {
            continue;
        }
        let heartbeat = |&set: &KeySet| Command::KeepAlive { set, nonce: claims.nonce };
        let heartbeats = claims.sets().iter().map(heartbeat).collect();
        claims.send(heartbeats);
    }
}
