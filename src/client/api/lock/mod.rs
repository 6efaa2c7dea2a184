//! Locks: leases whose name key is the lock's key (rule 46).
//!
//! A holder is identified by its lease, never by its value. A custom transport uses
//! `compat::client_side` instead.

pub(crate) mod contender;

use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Command, Only, Rejection, Reply};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{Epoch, Key, Position, Revision, Value};
use tokio::sync::Mutex;

use self::contender::LockContender;
use super::error::{Error, Result};
use super::handle::Session;
use super::lease::auto_renewal::{AutoRenewal, Renewable};
use super::lease::requests::{HeldLease, UnownedLease, is_transient};
use super::lease::validity::{Renewal, Validity};
use super::transaction::Transaction;
use crate::compat::client_side::ClientSideLock;

/// A distributed lock held by this process. See [`Session::lock`].
///
/// Renew the lock with [`Lock::auto_renew`], or call [`Lock::renew`] several times per TTL. A lock
/// that is dropped without [`Lock::release`] expires after its TTL, unless it was renewed
/// automatically: it is then released in the background.
pub struct Lock {
    session: Session,
    key: Key,
    token: u64,
    backend: LockBackend,
    validity: Validity,
    auto_renewal: Option<AutoRenewal>,
}

#[derive(Clone)]
enum LockBackend {
    Server(HeldLease),
    ClientSide(Arc<Mutex<ClientSideLock>>),
}

impl Renewable for LockBackend {
    async fn renew(&self) -> Renewal {
        match self {
            LockBackend::Server(lease) => lease.renew().await,
            LockBackend::ClientSide(lock) => lock.lock().await.renew().await,
        }
    }
}

impl LockBackend {
    async fn release(&self) -> Result<()> {
        match self {
            LockBackend::Server(it) => UnownedLease::existing(it.requests.clone()).revoke().await,
            LockBackend::ClientSide(lock) => lock.lock().await.release().await,
        }
    }
}

impl Session {
    /// Acquires the lock `key`, or returns `None` if it is already held.
    ///
    /// `holder` is stored as the key's value for other clients to read, and need not be unique. The
    /// lock expires after `ttl` unless it is renewed.
    ///
    /// # Errors
    /// See [`Error`]. After an error the caller does not hold the lock. If the request was applied
    /// after all, the lock is released in the background.
    pub async fn try_lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Option<Lock>> {
        LockContender::new(self, key.into(), holder.into(), ttl, false).attempt().await
    }

    /// Waits for the lock `key`, and acquires it. See [`Session::try_lock`] for the arguments.
    ///
    /// Waiters are served in FIFO order, and keep their place across a failover. Dropping the
    /// future leaves the queue. The future must be polled while it waits, because it renews its
    /// place: a waiter that could not do so for `ttl` joins the end of the queue again.
    ///
    /// # Errors
    /// See [`Error`]. The session's timeout applies until the caller has joined the queue. From
    /// then on, the call waits through outages.
    pub async fn lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Lock> {
        let mut contender = LockContender::new(self, key.into(), holder.into(), ttl, true);
        if let Some(lock) = contender.attempt().await? {
            return Ok(lock);
        }
        loop {
            let attempt = async {
                contender.wait().await?;
                contender.attempt().await
            };
            match attempt.await {
                Ok(Some(lock)) => return Ok(lock),
                Err(error) if !is_transient(&error) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
    }
}

impl Lock {
    /// A lock whose key was created at revision `since`, and whose TTL was set by a request that
    /// was sent at `sent_at`.
    async fn new(
        contender: &LockContender,
        backend: LockBackend,
        since: Revision,
        sent_at: Time,
    ) -> Result<Lock> {
        let Some(token) = fencing_token(since) else {
            backend.release().await?;
            return Err(token_overflow(since));
        };
        let requests = contender.requests();
        Ok(Lock {
            session: requests.session.clone(),
            key: requests.key.clone(),
            token,
            backend,
            validity: Validity::new(requests.ttl, sent_at, requests.ttl),
            auto_renewal: None,
        })
    }

    /// Returns the fencing token, which increases with each acquisition of this lock. The protected
    /// resource should reject any token below the highest that it has seen; this stops a holder
    /// that was paused past its TTL.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns the TTL that each renewal sets.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.validity.ttl()
    }

    /// Returns true if the lock cannot have expired yet. Check this immediately before each step
    /// that requires the lock. This does not contact the cluster.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// Returns the time for which the lock is guaranteed not to expire. This is at most 80% of the
    /// TTL, to allow for clock drift between the holder and the primary.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.validity.left()
    }

    /// The time at which `left` reaches zero.
    #[doc(hidden)]
    pub fn valid_until(&self) -> Time {
        self.validity.until()
    }

    /// The value of `left` at the time that a renewal is sent.
    #[doc(hidden)]
    pub fn validity(&self) -> Span {
        self.validity.full()
    }

    /// Resets the TTL. Returns false if the lock has been lost. This method is cancel safe.
    ///
    /// # Errors
    /// The request timed out or was refused. The lock remains valid for [`Lock::left`], and `renew`
    /// can be called again.
    pub async fn renew(&mut self) -> Result<bool> {
        Ok(!self.validity.has_ended() && self.validity.record(self.backend.renew().await?))
    }

    /// Renews the lock in the background, until it is released or dropped, or until [`Lock::lost`]
    /// resolves. Returns false if the lock has already been lost.
    ///
    /// The renewals run with the client's event loop, so the caller need not poll anything.
    ///
    /// # Errors
    /// A renewal was due immediately, and failed. No background renewals were started.
    pub async fn auto_renew(&mut self) -> Result<bool> {
        if clock::now() >= self.validity.renewal_due() && !self.renew().await? {
            return Ok(false);
        }
        let backend = match &self.backend {
            LockBackend::Server(lease) => LockBackend::Server(lease.in_background()),
            LockBackend::ClientSide(_) => self.backend.clone(),
        };
        self.auto_renewal = Some(AutoRenewal::start(&self.session, backend, &self.validity));
        Ok(true)
    }

    /// Returns a future that resolves when the application can no longer rely on the lock:
    ///
    /// - before the lock can have expired, unless it was renewed in time;
    /// - when a renewal finds that the lock's key was deleted or overwritten;
    /// - when the lock is released or dropped, or the client is closed.
    ///
    /// The future does not borrow the lock, and runs on any runtime.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.validity.lost(&self.session)
    }

    /// Makes `transaction` commit only while this lock is held, whatever the clocks do. Returns
    /// false if the lock has already been lost; the transaction then cannot commit any write.
    ///
    /// If the lock is lost later, the commit reports a conflict, and this method returns false when
    /// the transaction is retried.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn fence(&self, transaction: &mut Transaction) -> Result<bool> {
        let revision = match &self.backend {
            LockBackend::Server(lease) => held_revision(lease).await?,
            LockBackend::ClientSide(lock) => lock.lock().await.held_revision().await?,
        };
        match revision {
            Some(revision) => transaction.0.guard(self.key.clone(), Only::Revision(revision)),
            None => {
                transaction.0.lost_lock = Some(self.key.clone());
                self.validity.end();
            }
        }
        Ok(revision.is_some())
    }

    /// Releases the lock. If the lock was already lost, the new holder is not affected.
    ///
    /// # Errors
    /// The request failed. It is retried in the background, and the lock expires after its TTL at
    /// the latest.
    pub async fn release(mut self) -> Result<()> {
        let has_ended = self.validity.has_ended();
        self.auto_renewal = None;
        self.validity.end();
        if has_ended { Ok(()) } else { self.backend.release().await }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.auto_renewal.is_some() && !self.validity.has_ended() {
            self.validity.end();
            match self.backend.clone() {
                LockBackend::Server(lease) => lease.requests.revoke_in_background(),
                backend => self.session.spawn(async move { drop(backend.release().await) }),
            }
        }
    }
}

/// The current revision of a lock's key, if `lease` still holds the lock.
async fn held_revision(lease: &HeldLease) -> Result<Option<Revision>> {
    let session = &lease.requests.session;
    let read =
        session.engine().execute(Command::GetWithTtl { key: lease.requests.key.clone() }).await?;
    let Reply::FoundWithTtl { revision, lease: owner, .. } = read else { return Ok(None) };
    // An update in place changes the revision, and keeps the lock.
    let is_held = owner == Some(lease.id)
        && (revision == lease.since || lease.is_held(session.find_lease(lease.id).await?.as_ref()));
    Ok(is_held.then_some(revision))
}

/// The error for a lock whose revision has no fencing token. A smaller token would be unsafe.
/// The released `Error` cannot grow, so this shares `Rejection::Overflow` with increments.
fn token_overflow(Revision { loss_epoch, op }: Revision) -> Error {
    let what =
        format!("computing the lock's fencing token from revision {}.{}", loss_epoch.0, op.0);
    let position = Position { loss_epoch, epoch: Epoch(0), op };
    Error::Rejected { what, position, why: Rejection::Overflow }
}

#[cfg(test)]
mod tests {
    //! Goal: applications can spawn the futures of locks and leases on a multi-threaded runtime.
    //! Method: this compiles only if all of them are `Send`.

    use super::*;

    async fn use_everything(session: Session, ttl: Duration) -> Result<()> {
        session.try_lock("a", "me", ttl).await?;
        let mut lock = session.lock("b", "me", ttl).await?;
        let _ = (lock.renew().await?, lock.auto_renew().await?);
        lock.lost().await;
        lock.fence(&mut session.transaction()).await?;
        lock.release().await?;
        let _ = (session.lease("c").await?, session.leases().await?);
        let Some(mut lease) = session.grant_lease("c", ttl).await? else { return Ok(()) };
        let _ = (lease.put("d", "1").await?, lease.put_if("d", Only::Absent, "1").await?);
        let _ = (lease.keep_alive().await?, lease.auto_renew().await?);
        lease.revoke().await
    }

    const _: fn(Session) -> Box<dyn Future<Output = Result<()>> + Send> =
        |session| Box::new(use_everything(session, Duration::ZERO));
}
