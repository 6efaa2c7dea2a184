//! Locks: a key with a TTL that one client creates, renews and deletes.
//!
//! A holder is identified by the key's revision, never by its value: only the client that received
//! the reply to the key's last write can renew or release the lock. Servers know nothing of locks.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Expect, Rejection};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::DRIFT_PPM;
use tandem_protocol::token::fencing_token;
use tandem_protocol::types::{Epoch, Key, Position, Revision, Value};

use super::answers::CasAnswer;
use super::error::{Error, Result};
use super::handle::{Session, WriteTo};
use super::renewals::{InFlightRenewals, renewal, unanswered};
use super::watch::{Watch, WatchEvent, WatchFrom};

/// A failover can shorten a TTL by this much (`docs/guarantees.md`).
const FAILOVER_ERROR: Span = Span::from_millis(250);

/// A distributed lock held by this process. See [`Session::lock`].
///
/// The lock is not renewed automatically: call [`Lock::renew`] several times per TTL. A lock that
/// is dropped without [`Lock::release`] expires after its TTL.
pub struct Lock {
    session: Session,
    key: Key,
    token: u64,
    ttl: Duration,
    /// The key's revision after this holder's last acknowledged write; none once the lock is lost.
    revision: Option<Revision>,
    /// No other client can acquire the lock before this time.
    until: Time,
    renewals: InFlightRenewals,
    /// When the renewal in flight was submitted. There is at most one.
    renewing_since: Option<Time>,
}

impl Session {
    /// Acquires the lock `key`, or returns `None` if it is already held.
    ///
    /// `holder` is stored as the key's value for other clients to read, and need not be unique. The
    /// lock expires after `ttl` unless it is renewed.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Unknown`] the caller does not hold the lock, but the key may
    /// block other clients for one TTL.
    pub async fn try_lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Option<Lock>> {
        let (key, holder) = (key.into(), holder.into());
        let session = self.with_writes(WriteTo::Every);
        let begun = clock::now();
        let taken = session.cas_with_ttl(key.clone(), Expect::Absent, holder.clone(), ttl).await;
        let revision = match taken {
            Ok(CasAnswer::Swapped { position }) => position.revision(),
            Ok(CasAnswer::Mismatch { .. }) => return Ok(None),
            // The retry found another holder. If the first attempt still arrives, its key expires.
            Err(error) if error.is_retry_unmet() => return Ok(None),
            // A different value proves another holder. An equal value proves nothing.
            Err(error @ Error::Unknown { .. }) => {
                return match self.get(key).await.map(|read| read.item) {
                    Ok(Some(item)) if item.value != holder => Ok(None),
                    Ok(_) | Err(_) => Err(error),
                };
            }
            Err(error) => return Err(error),
        };
        let token = fencing_token(revision);
        let lock = Lock {
            renewals: InFlightRenewals::new(&session, ttl),
            session,
            key,
            token: token.unwrap_or(0),
            ttl,
            revision: Some(revision),
            until: begun + validity(ttl),
            renewing_since: None,
        };
        if token.is_none() {
            lock.release().await?;
            return Err(token_overflow(revision));
        }
        Ok(Some(lock))
    }

    /// Waits until the lock `key` is free, and acquires it. The session's timeout applies to each
    /// request, not to the wait. Waiters are not queued. See [`Session::try_lock`] for the
    /// arguments.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Lock> {
        let (key, holder) = (key.into(), holder.into());
        let mut watch = self.watch_key(key.clone(), WatchFrom::Now);
        watch.ready().await?;
        loop {
            match self.try_lock(key.clone(), holder.clone(), ttl).await {
                Ok(Some(lock)) => return Ok(lock),
                Ok(None) => {}
                // If the attempt created the key, the key expires like that of any dead holder.
                Err(Error::Unknown { .. }) => {
                    if self.get(key.clone()).await?.item.is_none() {
                        continue;
                    }
                }
                Err(error) => return Err(error),
            }
            vacancy(&mut watch).await?;
        }
    }
}

/// Waits until the watched key may have been deleted.
#[doc(hidden)]
pub async fn vacancy(watch: &mut Watch) -> Result<()> {
    loop {
        match watch.next().await? {
            WatchEvent::Changed { value: None, .. } | WatchEvent::Restarted => return Ok(()),
            WatchEvent::Changed { .. } | WatchEvent::Present { .. } => {}
        }
    }
}

impl Lock {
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
        self.ttl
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
        self.until.since(clock::now()).into()
    }

    /// The time at which `left` reaches zero.
    #[doc(hidden)]
    pub fn valid_until(&self) -> Time {
        self.until
    }

    /// The value of `left` at the time that a renewal is sent.
    #[doc(hidden)]
    pub fn validity(&self) -> Span {
        validity(self.ttl)
    }

    /// Resets the TTL. Returns false if the lock has been lost. This method is cancel safe.
    ///
    /// # Errors
    /// The request timed out or was refused. The lock remains valid for [`Lock::left`], and `renew`
    /// can be called again.
    pub async fn renew(&mut self) -> Result<bool> {
        self.settle().await?;
        if let Some(revision) = self.revision {
            self.renewing_since = Some(clock::now());
            self.renewals.submit(self.key.clone(), &renewal(revision, self.ttl), 0);
            self.settle().await?;
        }
        Ok(self.revision.is_some())
    }

    /// Waits for the result of the renewal in flight, if there is one.
    async fn settle(&mut self) -> Result<()> {
        let Some(begun) = self.renewing_since else { return Ok(()) };
        let results = self.renewals.collect(&self.session).await;
        let (_, renewed) =
            results.and_then(|mut all| all.pop()).ok_or_else(|| unanswered(&self.key))?;
        self.renewing_since = None;
        self.revision = renewed?;
        self.until = self.revision.map_or(Time(0), |_| begun + self.validity());
        Ok(())
    }

    /// Releases the lock. If the lock was already lost, the new holder is not affected.
    ///
    /// # Errors
    /// The request failed. The lock then expires after its TTL.
    pub async fn release(mut self) -> Result<()> {
        let settled = self.settle().await;
        if self.renewing_since.is_some() {
            return settled;
        }
        let Some(revision) = self.revision else { return Ok(()) };
        match self.session.cas(self.key, Expect::Revision(revision), None).await {
            Ok(CasAnswer::Swapped { .. }) => Ok(()),
            Err(error) if !error.is_retry_unmet() => Err(error),
            // A renewal whose outcome is unknown may have changed the revision.
            Ok(CasAnswer::Mismatch { .. }) | Err(_) => settled,
        }
    }
}

/// How long a lock cannot expire after the request that set its TTL was sent, if the holder's clock
/// is as slow and the primary's as fast as the guarantees allow.
fn validity(ttl: Duration) -> Span {
    // Servers count whole milliseconds.
    let ttl = Span::from_millis(Span::from(ttl).as_millis());
    // The full allowance would leave nothing of a very short TTL.
    let failover = FAILOVER_ERROR.min(ttl.scaled(1, 4));
    Span(ttl.0 - failover.0).scaled(1_000_000 - DRIFT_PPM, 1_000_000 + DRIFT_PPM)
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
    //! Goal: a holder stops trusting its lock before the lock can expire.
    //! Method: both times are converted to true time at the worst clock rates that are allowed.

    use super::*;

    #[test]
    fn a_slow_holder_gives_up_before_a_fast_primary_expires_the_lock() {
        for seconds in [1, 2, 10, 3_600] {
            let ttl = Duration::from_secs(seconds);
            let trusted = Duration::from(validity(ttl)).as_secs_f64() / 0.89;
            let expires = (ttl.as_secs_f64() - 0.25) / 1.11;
            assert!(trusted <= expires && trusted > 0.99 * expires, "{trusted} and {expires}");
        }
        assert!(validity(Duration::from_millis(100)) > Span::from_millis(50));
        assert_eq!(validity(Duration::ZERO), Span::ZERO);
    }
}
