//! Leases: keys that stay as long as a program keeps their lease alive.
//!
//! A lease is a key that expires. Its value has its length and the names of the keys that are tied
//! to it, a line each. Those expire by themselves, and each renewal of the lease renews them too.
//! So they go away with the program that keeps the lease, and no calendar matters.

use std::collections::BTreeSet;
use std::time::Duration;

use super::answers::CasAnswer;
use super::error::{Error, Result};
use super::handle::{Session, WriteTo};
use super::pipeline::Pipeline;
use super::scan::ScanOptions;
use super::update::is_done;
use crate::protocol::message::{Action, Expect, Lifetime, Only, Update, When};
use crate::protocol::types::{Key, Value};
use crate::text;

/// The keys of all leases begin with this.
const LEASES: &str = "lease/";

/// Keys that are renewed at a time.
const AT_A_TIME: usize = 1_024;

/// A lease; see `Session::grant_lease`.
pub struct Lease {
    session: Session,
    name: Key,
    lifetime: Duration,
    /// Keys that are known to be tied to it.
    keys: BTreeSet<Key>,
}

impl Session {
    /// Begins the lease `name`. It ends after `lifetime` unless it is kept alive, and the keys that
    /// are tied to it end with it.
    ///
    /// # Errors
    /// See `Error`. If there is such a lease already, the answer is none.
    pub async fn grant_lease(
        &self,
        name: impl Into<Key>,
        lifetime: Duration,
    ) -> Result<Option<Lease>> {
        let name = name.into();
        let value = lifetime.as_millis().to_string();
        let session = self.with_writes(WriteTo::Every);
        let granted = session.cas_for(key_of(&name), Expect::Absent, value, lifetime).await?;
        let lease = Lease { session, name, lifetime, keys: BTreeSet::new() };
        Ok(matches!(granted, CasAnswer::Swapped { .. }).then_some(lease))
    }

    /// The lease `name`; none if it has ended.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn lease(&self, name: impl Into<Key>) -> Result<Option<Lease>> {
        let name = name.into();
        let item = self.get(key_of(&name)).await?.item;
        Ok(item.and_then(|item| Lease::read(self, name, &item.value)))
    }

    /// All leases, in the order of their names.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn leases(&self) -> Result<Vec<Lease>> {
        let mut scan = self.scan(LEASES, ScanOptions::default());
        let mut leases = Vec::new();
        while let Some(record) = scan.next().await? {
            leases.extend(Lease::read(self, record.key.slice(LEASES.len()..), &record.value));
        }
        Ok(leases)
    }
}

impl Lease {
    /// What the value of a lease's key says; none if it is something else.
    fn read(session: &Session, name: Key, value: &[u8]) -> Option<Lease> {
        let mut lines = value.split(|&byte| byte == b'\n');
        let length = std::str::from_utf8(lines.next()?).ok()?.parse().ok()?;
        let keys = lines.map(|line| Some(Key::from(text::read(line).ok()?.into_owned())));
        let (session, lifetime) =
            (session.with_writes(WriteTo::Every), Duration::from_millis(length));
        Some(Lease { session, name, lifetime, keys: keys.collect::<Option<_>>()? })
    }

    #[must_use]
    pub fn name(&self) -> &Key {
        &self.name
    }

    /// How long it lasts from each renewal on.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// The keys that were tied to it when it was last read.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter()
    }

    /// Stores a key that ends with the lease; false if the lease has ended, and nothing was stored.
    /// A key that is stored again without the lease, and for good, stays.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn put(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<bool> {
        let key = key.into();
        let is_new = !self.keys.contains(&key);
        // The lease knows the key first, so that no renewal misses it.
        let line = if is_new { format!("\n{}", text::shown(&key)) } else { String::new() };
        let tie = Update { only: Only::Present, action: Action::Append };
        if !is_done(self.session.update(key_of(&self.name), &tie, line).await)? {
            return Ok(false);
        }
        self.keys.insert(key.clone());
        self.store(key, value.into()).await.map(|()| true)
    }

    /// Stores a key with the lease's TTL. The write has a condition, so that no `[[keys]]` rule
    /// acknowledges it before all replicas have it.
    async fn store(&self, key: Key, value: Value) -> Result<()> {
        let action = Action::Put(Lifetime::Milliseconds((self.lifetime.as_millis() as u64).max(1)));
        loop {
            for only in [Only::Absent, Only::Present] {
                let put = Update { only, action: action.clone() };
                if is_done(self.session.update(key.clone(), &put, value.clone()).await)? {
                    return Ok(());
                }
            }
        }
    }

    /// Lets the lease and its keys last for its lifetime from now on; false if it has ended. Do so
    /// several times within each lifetime.
    ///
    /// # Errors
    /// The cluster did not answer: the lease goes on until its time is up.
    pub async fn keep_alive(&mut self) -> Result<bool> {
        let Some(known) = self.session.lease(self.name.clone()).await? else { return Ok(false) };
        self.keys = known.keys;
        let left = Lifetime::Milliseconds(self.lifetime.as_millis() as u64);
        let renew = Update { only: Only::Present, action: Action::Expire(left, When::Always) };
        if !is_done(self.session.update(key_of(&self.name), &renew, Value::new()).await)? {
            return Ok(false);
        }
        self.expire(left).await.map(|()| true)
    }

    /// Ends the lease, and deletes its keys.
    ///
    /// # Errors
    /// The cluster did not answer: what is left ends when its time is up.
    pub async fn revoke(mut self) -> Result<()> {
        if let Some(known) = self.session.lease(self.name.clone()).await? {
            self.keys = known.keys;
        }
        let delete = Update { only: Only::Present, action: Action::Delete };
        is_done(self.session.update(key_of(&self.name), &delete, Value::new()).await)?;
        self.expire(Lifetime::Milliseconds(0)).await
    }

    /// Has the keys end after this time. One that was stored for good since then has left the
    /// lease.
    async fn expire(&self, left: Lifetime) -> Result<()> {
        let end = Update { only: Only::Present, action: Action::Expire(left, When::Expiring) };
        let mut pipeline: Pipeline = self.session.pipeline();
        let mut keys = self.keys.iter();
        let mut ended = Vec::new();
        loop {
            for key in keys.by_ref().take(AT_A_TIME - pipeline.in_flight()) {
                pipeline.submit_update(key.clone(), &end, Value::new(), 0);
            }
            if pipeline.in_flight() == 0 {
                return Ok(());
            }
            pipeline.next_batch(&mut ended).await;
            for (_, result) in ended.drain(..) {
                result.map(drop).or_else(|error: Error| match error {
                    // It may have been done, and the next renewal does it again.
                    Error::Unknown { .. } => Ok(()),
                    error => Err(error),
                })?;
            }
        }
    }
}

/// The key of a lease.
fn key_of(name: &Key) -> Key {
    [LEASES.as_bytes(), name].concat().into()
}
