//! Creates, finds and lists named leases.
//!
//! A lease has the key `lease/NAME`, which is attached to it and has an empty value. A client-side
//! lease has that key too, so the two kinds exclude each other.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Command, LeaseInfo, LeaseKind, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, Value};

use super::requests::{HeldLease, LeaseRequests, UnownedLease, lease_of, strongly_consistent};
use super::{Lease, LeaseBackend, keys};
use crate::api::answers::ErrorContext;
use crate::api::error::Result;
use crate::api::handle::Session;
use crate::api::scan::ScanOptions;
use crate::compat::client_side::ClientSideLease;

/// The prefix of the name keys of all named leases.
const NAME_PREFIX: &str = "lease/";

pub(crate) fn name_key(name: &Key) -> Key {
    [NAME_PREFIX.as_bytes(), name].concat().into()
}

fn name_of(name_key: &Key) -> Key {
    Key::copy_from_slice(&name_key[NAME_PREFIX.len()..])
}

impl Session {
    /// Creates the lease `name`, or returns `None` if it already exists. The lease and its keys
    /// expire after `ttl` unless it is renewed, with [`Lease::auto_renew`] or
    /// [`Lease::keep_alive`].
    ///
    /// # Errors
    /// See [`Error`](crate::Error). If the outcome is unknown, or the future is dropped, the lease
    /// is revoked in the background.
    pub async fn grant_lease(&self, name: impl Into<Key>, ttl: Duration) -> Result<Option<Lease>> {
        let name = name.into();
        let sent_at = clock::now();
        let mut lease = UnownedLease::new(self, name_key(&name), ttl);
        match lease.acquire(LeaseKind::Named, Value::new(), false).await {
            Ok(info) => {
                let held = info.and_then(|info| lease.take_if_held(&info));
                Ok(held.map(|held| Lease::new(name, held, sent_at, ttl)))
            }
            Err(error) if error.lacks_server_leases() => {
                let lease = ClientSideLease::grant(self, name, ttl).await?;
                Ok(lease.map(|lease| Lease::of_client_side(lease, sent_at, ttl)))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the lease `name` with its keys, or `None` if it does not exist.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn lease(&self, name: impl Into<Key>) -> Result<Option<Lease>> {
        let Some(mut lease) = self.lease_without_keys(name).await? else { return Ok(None) };
        // A client-side lease contains its keys.
        let is_complete = matches!(lease.backend, LeaseBackend::ClientSide(_));
        Ok((is_complete || lease.refresh_keys().await?).then_some(lease))
    }

    /// Like [`Session::lease`], but takes the same time for any number of keys, because it does not
    /// list them for [`Lease::keys`].
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn lease_without_keys(&self, name: impl Into<Key>) -> Result<Option<Lease>> {
        let session = strongly_consistent(self);
        let name = name.into();
        let key = name_key(&name);
        let sent_at = clock::now();
        Ok(match session.engine().execute(Command::GetWithTtl { key: key.clone() }).await? {
            Reply::FoundWithTtl { lease: Some(id), .. } => {
                let info = session.find_lease(id).await?;
                info.and_then(|info| named_lease(&session, &key, &info, sent_at))
            }
            Reply::FoundWithTtl { value, ttl_ms, .. } => {
                let remaining = ttl_ms.map_or(Duration::MAX, Duration::from_millis);
                let lease = ClientSideLease::parse(&session, name, &value);
                lease.map(|lease| Lease::of_client_side(lease, sent_at, remaining))
            }
            _ => None,
        })
    }

    /// Lists all leases, sorted by name. [`Lease::keys`] omits keys that this client may not read.
    /// The list is not a snapshot.
    ///
    /// # Errors
    /// See [`Error`](crate::Error). A failed read has no effect and is safe to retry.
    pub async fn leases(&self) -> Result<Vec<Lease>> {
        let session = strongly_consistent(self);
        let mut scan = session.scan(NAME_PREFIX, ScanOptions::default());
        let mut client_side = Vec::new();
        let mut name_keys = Vec::new();
        while let Some(found) = scan.next().await? {
            match ClientSideLease::parse(&session, name_of(&found.key), &found.value) {
                Some(lease) => client_side.push(lease),
                None => name_keys.push(found.key),
            }
        }
        let mut leases = find_all(&session, name_keys).await?;
        ClientSideLease::retain_visible_keys(&session, &mut client_side).await?;
        // A scan does not return the remaining TTL.
        leases.extend(
            client_side.into_iter().map(|it| Lease::of_client_side(it, Time(0), Duration::ZERO)),
        );
        leases.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(leases)
    }
}

/// Reads the leases with these name keys, and their keys.
async fn find_all(session: &Session, name_keys: Vec<Key>) -> Result<Vec<Lease>> {
    let sent_at = clock::now();
    let ids = keys::owners(session, name_keys.iter()).await;
    let mut attached = Vec::new();
    for (key, id) in name_keys.into_iter().zip(ids) {
        attached.extend(id?.map(|lease| (key, Command::FindLease { lease })));
    }
    let replies =
        session.engine().execute_all(attached.iter().map(|it| it.1.clone()).collect()).await;
    let mut leases = Vec::new();
    let mut infos = Vec::new();
    for ((key, command), reply) in attached.into_iter().zip(replies) {
        if let Some(info) = lease_of(&ErrorContext::of(&command), reply?)?
            && let Some(lease) = named_lease(session, &key, &info, sent_at)
        {
            leases.push(lease);
            infos.push(info);
        }
    }
    for (lease, keys) in leases.iter_mut().zip(keys::list(session, &infos).await?) {
        lease.keys = keys;
    }
    Ok(leases)
}

/// The handle for a lease that `key` is attached to, unless `key` is a lock or an ordinary key.
fn named_lease(session: &Session, key: &Key, info: &LeaseInfo, read_at: Time) -> Option<Lease> {
    if info.kind != LeaseKind::Named || info.key != key {
        return None;
    }
    let held = HeldLease::new(LeaseRequests::existing(session, info), info)?;
    Some(Lease::new(name_of(key), held, read_at, Duration::from_millis(info.remaining_ms)))
}
