//! Leases: keys that exist as long as a client keeps their lease alive (rule 45).
//!
//! | File | Content |
//! |---|---|
//! | `lookup.rs` | granting, finding and listing named leases |
//! | `keys.rs` | attaching and listing keys |
//! | `requests.rs` | the requests for one lease |
//! | `validity.rs` | how long a holder may rely on its lease |
//! | `auto_renewal.rs` | renewals in the background |
//!
//! Locks share the last three. `compat::client_side` has the leases of earlier versions.

pub(crate) mod auto_renewal;
pub(crate) mod keys;
pub(crate) mod lookup;
pub(crate) mod requests;
pub(crate) mod validity;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Condition, Only, Refusal};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Value};
use tandem_session::session::{UnknownOutcomeReason, Waiting};
use tokio::sync::Mutex;

use self::auto_renewal::{AutoRenewal, Renewable};
use self::requests::HeldLease;
use self::validity::{Renewal, Validity};
use super::error::{Error, Result, describe};
use super::handle::Session;
use crate::compat::client_side::ClientSideLease;
use crate::compat::{NotDone, Unknown};

/// A handle to a lease: a group of keys that expire unless the lease is renewed. See
/// [`Session::grant_lease`].
///
/// Several handles and processes can use one lease concurrently. A handle never acts on a later
/// lease with the same name. Dropping a handle does not revoke the lease.
pub struct Lease {
    session: Session,
    name: Key,
    backend: LeaseBackend,
    keys: BTreeSet<Key>,
    validity: Validity,
    /// When this handle was created, or last received the reply to a renewal.
    renewed_at: Time,
    auto_renewal: Option<AutoRenewal>,
}

/// The result of [`Lease::put_if`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[must_use]
pub enum AttachAnswer {
    /// The key was written and attached.
    Attached,
    /// The condition was not met, and nothing was written.
    Unmet,
    /// The lease has expired or was revoked, and nothing was written.
    LeaseEnded,
}

#[derive(Clone)]
enum LeaseBackend {
    Server(HeldLease),
    ClientSide(Arc<Mutex<ClientSideLease>>),
}

impl Renewable for LeaseBackend {
    async fn renew(&self) -> Renewal {
        match self {
            LeaseBackend::Server(lease) => lease.renew().await,
            LeaseBackend::ClientSide(lease) => {
                let sent_at = clock::now();
                Ok(Box::pin(lease.lock().await.keep_alive()).await?.then_some(sent_at))
            }
        }
    }
}

impl Lease {
    /// A handle to a lease that had `remaining` left at `since` or later.
    fn new(name: Key, lease: HeldLease, since: Time, remaining: Duration) -> Lease {
        Lease {
            session: lease.requests.session.clone(),
            name,
            keys: BTreeSet::new(),
            validity: Validity::new(lease.requests.ttl, since, remaining),
            backend: LeaseBackend::Server(lease),
            renewed_at: clock::now(),
            auto_renewal: None,
        }
    }

    fn of_client_side(lease: ClientSideLease, since: Time, remaining: Duration) -> Lease {
        Lease {
            session: lease.session().clone(),
            name: lease.name().clone(),
            keys: lease.keys(),
            validity: Validity::new(lease.ttl(), since, remaining),
            backend: LeaseBackend::ClientSide(Arc::new(Mutex::new(lease))),
            renewed_at: clock::now(),
            auto_renewal: None,
        }
    }

    /// Returns the name of the lease.
    #[must_use]
    pub fn name(&self) -> &Key {
        &self.name
    }

    /// Returns the TTL that each renewal sets.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.validity.ttl()
    }

    /// Returns the keys that were attached when they were last listed, and those that this handle
    /// has attached since, in order. See [`Lease::refresh_keys`].
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter()
    }

    /// Lists the attached keys for [`Lease::keys`]. Returns false if the lease has expired or was
    /// revoked.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn refresh_keys(&mut self) -> Result<bool> {
        let keys = match &self.backend {
            LeaseBackend::Server(lease) => match self.session.find_lease(lease.id).await? {
                Some(info) if lease.is_held(Some(&info)) => {
                    keys::list(&self.session, &[info]).await?.pop()
                }
                _ => None,
            },
            LeaseBackend::ClientSide(lease) => lease.lock().await.read_keys().await?,
        };
        let exists = keys.is_some();
        self.keys = keys.unwrap_or_default();
        if !exists {
            self.validity.end();
        }
        Ok(exists)
    }

    /// When the lease expires at the latest, unless another handle renews it.
    #[doc(hidden)]
    pub fn expires_by(&self) -> Time {
        self.renewed_at + Span::from(self.ttl())
    }

    /// Sets the timeout of this handle's requests.
    #[doc(hidden)]
    pub async fn set_timeout(&mut self, timeout: Duration) {
        self.session = self.session.with_timeout(timeout);
        match &mut self.backend {
            LeaseBackend::Server(lease) => lease.requests.session = self.session.clone(),
            LeaseBackend::ClientSide(lease) => lease.lock().await.set_timeout(timeout),
        }
    }

    /// Writes a key and attaches it to the lease, which detaches it from any other lease. The key
    /// is detached when it is deleted, overwritten or given a TTL.
    ///
    /// Returns false, and writes nothing, if the lease has expired or was revoked.
    ///
    /// # Errors
    /// See [`Error`]. The put is safe to repeat after [`Error::Unknown`].
    pub async fn put(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<bool> {
        self.put_all([(key.into(), value.into())]).await
    }

    /// Like [`Lease::put`] for several keys, in one transaction. A client-side lease writes them
    /// one at a time.
    ///
    /// # Errors
    /// See [`Error`]. The size limits of a transaction apply.
    pub async fn put_all<K: Into<Key>, V: Into<Value>>(
        &mut self,
        items: impl IntoIterator<Item = (K, V)>,
    ) -> Result<bool> {
        let items = items.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        Ok(self.attach(items, None).await? == AttachAnswer::Attached)
    }

    /// Like [`Lease::put`], but only if the key meets a condition. With [`Only::Absent`], at most
    /// one lease at a time can claim the key.
    ///
    /// # Errors
    /// See [`Error`]. After [`Error::Unknown`], [`Lease::refresh_keys`] shows whether the key is
    /// attached.
    pub async fn put_if(
        &mut self,
        key: impl Into<Key>,
        only: Only,
        value: impl Into<Value>,
    ) -> Result<AttachAnswer> {
        self.attach(vec![(key.into(), value.into())], Some(only)).await
    }

    /// `only` applies to the first item.
    async fn attach(
        &mut self,
        items: Vec<(Key, Value)>,
        only: Option<Only>,
    ) -> Result<AttachAnswer> {
        let answer = match &self.backend {
            LeaseBackend::Server(lease) => {
                let written: Vec<Key> = items.iter().map(|(key, _)| key.clone()).collect();
                let only = only.filter(|only| *only != Only::Always);
                let condition = only.map(|only| Condition::new(written[0].clone(), only));
                let answer = keys::attach(lease, items, condition).await?;
                if answer == AttachAnswer::Attached {
                    self.keys.extend(written);
                }
                answer
            }
            LeaseBackend::ClientSide(lease) => {
                let mut lease = lease.lock().await;
                let answer = lease.put_all(items, only).await;
                self.keys = lease.keys();
                answer?
            }
        };
        if answer == AttachAnswer::LeaseEnded {
            self.validity.end();
        }
        Ok(answer)
    }

    /// Resets the TTL of the lease. Returns false if the lease has expired or was revoked. Call
    /// this several times per TTL, or use [`Lease::auto_renew`].
    ///
    /// A renewal is one write, which changes no key and wakes no watcher.
    ///
    /// # Errors
    /// The request timed out or was refused. Call `keep_alive` again on the same handle.
    pub async fn keep_alive(&mut self) -> Result<bool> {
        let renewal = self.backend.renew().await;
        if let LeaseBackend::ClientSide(lease) = &self.backend {
            let lease = lease.lock().await;
            (self.keys, self.renewed_at) = (lease.keys(), lease.renewed_at());
        } else if renewal.is_ok() {
            self.renewed_at = clock::now();
        }
        Ok(self.validity.record(renewal?))
    }

    /// Renews the lease in the background, until this handle is dropped or [`Lease::lost`]
    /// resolves. Returns false if the lease has already ended.
    ///
    /// The renewals run with the client's event loop, so the caller need not poll anything.
    ///
    /// # Errors
    /// A renewal was due immediately, and failed. No background renewals were started.
    pub async fn auto_renew(&mut self) -> Result<bool> {
        if clock::now() >= self.validity.renewal_due() && !self.keep_alive().await? {
            return Ok(false);
        }
        let backend = match &self.backend {
            LeaseBackend::Server(lease) => LeaseBackend::Server(lease.in_background()),
            LeaseBackend::ClientSide(_) => self.backend.clone(),
        };
        self.auto_renewal = Some(AutoRenewal::start(&self.session, backend, &self.validity));
        Ok(true)
    }

    /// Returns a future that resolves when the application can no longer rely on the lease:
    ///
    /// - before the lease can have expired, unless this handle has renewed it in time;
    /// - when a request of this handle finds that the lease has ended;
    /// - when this handle is dropped, or the client is closed.
    ///
    /// The future does not borrow the handle, and runs on any runtime.
    pub fn lost(&self) -> impl Future<Output = ()> + Send + use<> {
        self.validity.lost(&self.session)
    }

    /// Ends the lease, and returns when all of its keys are deleted.
    ///
    /// # Errors
    /// Nothing is deleted if the client lacks write permission for the lease or any of its keys.
    /// After [`Error::Unknown`] some keys may remain until the lease expires, or until their key
    /// set is available again.
    pub async fn revoke(mut self) -> Result<()> {
        self.auto_renewal = None;
        self.validity.end();
        match &self.backend {
            LeaseBackend::Server(lease) => revoke(lease).await,
            LeaseBackend::ClientSide(lease) => lease.lock().await.revoke().await,
        }
    }
}

async fn revoke(lease: &HeldLease) -> Result<()> {
    let session = &lease.requests.session;
    let key = &lease.requests.key;
    let Some(info) = session.find_lease(lease.id).await? else { return Ok(()) };
    keys::check_revocable(session, info).await?;
    if lease.requests.revoke().await?.is_none() {
        return Ok(());
    }
    match lease.requests.wait(clock::now() + Span::from(session.timeout())).await {
        Ok(true) => Ok(()),
        Ok(false) => {
            let why = Unknown::Deadline { waiting: Waiting::Answer };
            Err(Error::Unknown { what: describe("delete the keys of", key), why })
        }
        Err(error) => Err(partly_done("revoke", key, error)),
    }
}

/// The error of an operation that has changed something before one of its requests failed.
pub(crate) fn partly_done(verb: &str, key: &Key, error: Error) -> Error {
    let what = describe(verb, key);
    let why = match error {
        Error::Unknown { why, .. } => why,
        Error::NotDone { why: NotDone::Refused(refusal), .. } => Unknown::Refused(refusal),
        Error::NotDone { why: NotDone::Deadline { waiting, .. }, .. } => {
            Unknown::Deadline { waiting }
        }
        Error::NotDone { why: NotDone::TooMany { .. }, .. } => {
            UnknownOutcomeReason::Refused(Refusal::Busy).into()
        }
        Error::NotDone { why: NotDone::Misfit, .. } | Error::Rejected { .. } => Unknown::Misfit,
        Error::Closed { .. } => return Error::Closed { what, sent: true },
    };
    Error::Unknown { what, why }
}
