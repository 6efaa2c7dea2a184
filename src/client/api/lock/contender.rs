//! Acquiring a lock, as a series of attempts and waits (rule 46).
//!
//! ```text
//!   Outside --Acquire--> Queued --Await, Renew, Await, Renew ...--> held
//!      ^                   |
//!      +---lease expired---+
//! ```
//!
//! Only the reply to an `Acquire` that created the lease, or to a `Renew`, yields a lock, because
//! only those requests set the TTL. A waiter therefore renews once after it has been granted.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tandem_os::clock;
use tandem_protocol::message::{LeaseInfo, LeaseKind, LeaseState};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Value};
use tokio::sync::Mutex;

use super::{Lock, LockBackend};
use crate::api::error::{Error, Result};
use crate::api::handle::Session;
use crate::api::lease::requests::{LeaseRequests, UnownedLease};
use crate::api::lease::validity::renewal_interval;
use crate::compat::client_side::{ClientSideLock, ClientSideWaiter};

/// The time between attempts that failed, or that did not keep a place in the queue.
const RETRY_INTERVAL: Span = Span::from_millis(50);

/// A client that wants a lock. Dropping it leaves the queue in the background.
pub struct LockContender {
    lease: UnownedLease,
    holder: Value,
    /// Whether to join the queue if the lock is held.
    waits: bool,
    place: QueuePlace,
    /// When the last attempt was sent.
    attempted_at: Time,
}

enum QueuePlace {
    Outside,
    Queued {
        renew_at: Time,
    },
    /// A client-side lock has no queue.
    ClientSide(Box<ClientSideWaiter>),
}

impl LockContender {
    #[must_use]
    pub fn new(
        session: &Session,
        key: Key,
        holder: Value,
        ttl: Duration,
        waits: bool,
    ) -> LockContender {
        let lease = UnownedLease::new(session, key, ttl);
        LockContender { lease, holder, waits, place: QueuePlace::Outside, attempted_at: Time(0) }
    }

    pub(super) fn requests(&self) -> &LeaseRequests {
        &self.lease.requests
    }

    /// Joins the queue, or renews the place in it. Returns the lock if it is this contender's turn.
    /// This method is cancel safe, and can be called again after an error.
    ///
    /// # Errors
    /// A request timed out or was refused.
    pub fn attempt(&mut self) -> BoxFuture<'_, Result<Option<Lock>>> {
        Box::pin(async move {
            self.attempted_at = clock::now();
            // A watch is kept only if this attempt finds the key, whose deletion ends the wait.
            let mut waiter = None;
            match std::mem::replace(&mut self.place, QueuePlace::Outside) {
                QueuePlace::Outside => {}
                QueuePlace::Queued { .. } => match self.renew().await? {
                    Some(info) => return self.on_ttl_set(&info).await,
                    None => self.attempted_at = clock::now(),
                },
                QueuePlace::ClientSide(watching) => waiter = Some(watching),
            }
            let is_retry = self.lease.may_exist();
            match self.lease.acquire(LeaseKind::Lock, self.holder.clone(), self.waits).await {
                Ok(Some(info)) if !is_retry => self.on_ttl_set(&info).await,
                // An earlier attempt may have created the lease, long ago.
                Ok(Some(_)) => match self.renew().await? {
                    Some(info) => self.on_ttl_set(&info).await,
                    None => Ok(None),
                },
                Ok(None) => Ok(None),
                Err(error) if error.lacks_server_leases() => {
                    self.attempt_on_client_side(waiter).await
                }
                Err(error) => Err(error),
            }
        })
    }

    /// Waits until the next attempt is due. This method is cancel safe.
    ///
    /// # Errors
    /// A request was refused, or the client was closed.
    pub async fn wait(&mut self) -> Result<()> {
        let requests = &self.lease.requests;
        match &mut self.place {
            QueuePlace::Queued { renew_at } if clock::now() < *renew_at => {
                requests.wait(*renew_at).await.map(drop)
            }
            QueuePlace::ClientSide(waiter) => waiter.wait(&requests.session, &requests.key).await,
            QueuePlace::Queued { .. } | QueuePlace::Outside => {
                requests.session.sleep_until(self.attempted_at + RETRY_INTERVAL).await;
                Ok(())
            }
        }
    }

    /// Leaves the queue, and releases the lock if it was granted in the meantime.
    ///
    /// # Errors
    /// The request failed. It is retried in the background.
    pub async fn leave(self) -> Result<()> {
        self.lease.revoke().await
    }

    /// Returns `None` if the lease has ended. The next attempt then uses a new lease.
    async fn renew(&mut self) -> Result<Option<LeaseInfo>> {
        // After a failure, the next attempt must not wait for a long poll.
        self.place = QueuePlace::Queued { renew_at: Time(0) };
        let info = self.lease.requests.renew().await?.filter(|it| it.state != LeaseState::Revoked);
        if info.is_none() {
            self.lease.replace();
            self.place = QueuePlace::Outside;
        }
        Ok(info)
    }

    /// Handles the reply to a request of this attempt that has set the lease's TTL.
    async fn on_ttl_set(&mut self, info: &LeaseInfo) -> Result<Option<Lock>> {
        let Some(held) = self.lease.take_if_held(info) else {
            let renew_at = self.attempted_at + renewal_interval(self.lease.requests.ttl);
            self.place = QueuePlace::Queued { renew_at };
            return Ok(None);
        };
        self.lease.replace();
        self.place = QueuePlace::Outside;
        let since = held.since;
        Lock::new(self, LockBackend::Server(held), since, self.attempted_at).await.map(Some)
    }

    async fn attempt_on_client_side(
        &mut self,
        waiter: Option<Box<ClientSideWaiter>>,
    ) -> Result<Option<Lock>> {
        let LeaseRequests { session, key, ttl, .. } = &self.lease.requests;
        let holder = self.holder.clone();
        let sent_at = clock::now();
        let exists = match ClientSideLock::acquire(session, key.clone(), holder, *ttl).await {
            Ok(Some((lock, since))) => {
                let backend = LockBackend::ClientSide(Arc::new(Mutex::new(lock)));
                return Lock::new(self, backend, since, sent_at).await.map(Some);
            }
            Ok(None) => true,
            // If the attempt created the key, the key expires like that of any dead holder.
            Err(Error::Unknown { .. }) if self.waits => {
                session.get(key.clone()).await?.item.is_some()
            }
            Err(error) => return Err(error),
        };
        if exists {
            self.place = QueuePlace::ClientSide(waiter.unwrap_or_default());
        }
        Ok(None)
    }
}
