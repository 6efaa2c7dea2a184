//! Locks: a key that one program holds, and that goes away when the program does.
//!
//! The lock's key has the name of its holder, and expires unless the holder renews it. The key's
//! primary measures that time, and no change of a calendar affects it.

use std::time::Duration;

use super::answers::CasAnswer;
use super::error::{Error, Result};
use super::handle::{Session, WriteTo};
use super::update::is_done;
use super::watch::{WatchEvent, WatchFrom};
use crate::clock;
use crate::protocol::message::{Action, Expect, Lifetime, Only, Rejection, Update, When};
use crate::protocol::time::{Span, Time};
use crate::protocol::token::fencing_token;
use crate::protocol::types::{Epoch, Key, Position, Revision, Value};

/// A lock that this program holds. Dropped without `release`, it is free once its time is up.
pub struct Lock {
    session: Session,
    key: Key,
    holder: Value,
    token: u64,
    lifetime: Duration,
    /// Until then it is surely held.
    until: Time,
}

impl Session {
    /// Takes the lock `key` if it is free. `holder` is its value, and tells this holder from all
    /// others: use a value that no other program has. The lock is free again after `lifetime`
    /// unless it is renewed.
    ///
    /// # Errors
    /// See `Error`. A lock that is taken is not an error, but none.
    pub async fn try_lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        lifetime: Duration,
    ) -> Result<Option<Lock>> {
        let (key, holder) = (key.into(), holder.into());
        let session = self.with_writes(WriteTo::Every);
        let begun = clock::now();
        let taken = session.cas_for(key.clone(), Expect::Absent, holder.clone(), lifetime).await;
        let revision = match taken {
            Ok(CasAnswer::Swapped { position }) => position.revision(),
            Ok(CasAnswer::Mismatch { .. }) => return Ok(None),
            // The key says what became of it.
            Err(error @ Error::Unknown { .. }) => match self.get(key.clone()).await?.item {
                Some(item) if item.value == holder => item.revision,
                Some(_) => return Ok(None),
                // Another program held it then. An attempt that comes later still expires.
                None if error.is_unmet_at_last() => return Ok(None),
                None => return Err(error),
            },
            Err(error) => return Err(error),
        };
        let until = surely_until(begun, lifetime);
        let token = fencing_token(revision);
        let lock = Lock { session, key, holder, token: token.unwrap_or(0), lifetime, until };
        if token.is_none() {
            lock.release().await?;
            return Err(token_overflow(revision));
        }
        Ok(Some(lock))
    }

    /// Waits until the lock is free, and takes it. See `try_lock`.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn lock(
        &self,
        key: impl Into<Key>,
        holder: impl Into<Value>,
        lifetime: Duration,
    ) -> Result<Lock> {
        let (key, holder) = (key.into(), holder.into());
        let mut watch = self.watch_key(key.clone(), WatchFrom::Now);
        watch.ready().await?;
        loop {
            if let Some(lock) = self.try_lock(key.clone(), holder.clone(), lifetime).await? {
                return Ok(lock);
            }
            loop {
                match watch.next().await? {
                    WatchEvent::Changed { value: None, .. } | WatchEvent::Restarted => break,
                    WatchEvent::Changed { .. } | WatchEvent::Present { .. } => {}
                }
            }
        }
    }
}

impl Lock {
    /// A number that is higher for each later holder of this lock. A resource that refuses lower
    /// numbers than it has seen is safe from a holder that was paused for too long.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// How long it is held from each renewal on.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Whether no other program can hold it now. Ask right before each step that needs it.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// How long it is surely held unless it is renewed.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.until.since(clock::now()).into()
    }

    /// Holds it for its lifetime from now on; false if it is lost. Do so several times within each
    /// lifetime.
    ///
    /// # Errors
    /// The cluster did not answer: the lock is held until its time is up.
    pub async fn renew(&mut self) -> Result<bool> {
        let begun = clock::now();
        let lifetime = u64::try_from(self.lifetime.as_millis()).unwrap_or(u64::MAX).max(1);
        let renew = Update {
            only: Only::Value(self.holder.clone()),
            action: Action::Expire(Lifetime::Milliseconds(lifetime), When::Always),
        };
        let is_held = is_done(self.session.update(self.key.clone(), &renew, Value::new()).await)?;
        self.until = if is_held { surely_until(begun, self.lifetime) } else { Time(0) };
        Ok(is_held)
    }

    /// Frees it.
    ///
    /// # Errors
    /// The cluster did not answer: the lock is free once its time is up.
    pub async fn release(self) -> Result<()> {
        let held = Expect::Value(self.holder);
        match self.session.cas(self.key, held, None).await {
            Err(error) if !error.is_unmet_at_last() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Until when a lock that was asked for at `begun` is surely held: the primary's clock may tick a
/// little faster.
fn surely_until(begun: Time, lifetime: Duration) -> Time {
    begun + Span::from(lifetime).scaled(98, 100)
}

/// The error for a lock whose revision has no fencing token. A smaller token would be unsafe.
fn token_overflow(Revision { loss_epoch, op }: Revision) -> Error {
    let what = format!(
        "acquiring the lock, whose fencing token would combine loss epoch {} and op {},",
        loss_epoch.0, op.0
    );
    let position = Position { loss_epoch, epoch: Epoch(0), op };
    Error::Rejected { what, position, why: Rejection::Overflow }
}
