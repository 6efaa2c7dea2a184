//! Leases: keys that exist as long as a client keeps their lease alive.
//!
//! Servers know nothing of leases. A lease is the key `lease/NAME` with a TTL, whose value lists
//! the attached keys (`record`). Each attached key has a TTL of its own, and a renewal of the lease
//! renews every key.
//!
//! Invariant: the record lists only revisions that a put or a renewal of this lease has produced,
//! and a key is renewed or deleted only at its listed revision. A key is written first and listed
//! afterwards, so a client that dies in between leaves a key that expires, never a wrong claim.

mod keys;
mod record;

use std::collections::BTreeSet;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::Refusal;
use tandem_protocol::message::{Action, Expect, Only, Ttl, Update, When};
use tandem_protocol::session::{NotDoneReason, UnknownOutcomeReason, Waiting};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Revision, Value};

use super::answers::{CasAnswer, Item};
use super::error::{Error, Result, describe};
use super::handle::{ReadFrom, Session, WriteTo};
use super::renewals::{expiry, new_revision, renewal};
use super::scan::ScanOptions;
use super::update::ReadWithTtl;
use crate::compat::{NotDone, Unknown};
use keys::LeaseKeyRenewals;
use record::{KeyOwnershipProof, LeaseId, LeaseRecord};

/// The prefix of all lease records.
const LEASES: &str = "lease/";

/// A handle to a lease: a group of keys that expire unless the lease is renewed. See
/// [`Session::grant_lease`].
///
/// Several handles and processes can use one lease concurrently. A handle never acts on a later
/// lease with the same name.
pub struct Lease {
    session: Session,
    name: Key,
    record: LeaseRecord,
    /// The revision at which the stored record equalled `record`, if known.
    revision: Option<Revision>,
    key_renewals: LeaseKeyRenewals,
    /// Whether this client is known to have write access to the record.
    is_writable: bool,
    /// When this handle was created, or last renewed the lease.
    renewed_at: Time,
}

impl Session {
    /// Creates the lease `name`, or returns `None` if it already exists. The lease and its keys
    /// expire after `ttl` unless [`Lease::keep_alive`] is called.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn grant_lease(&self, name: impl Into<Key>, ttl: Duration) -> Result<Option<Lease>> {
        let name = name.into();
        let record = LeaseRecord::new(Some(LeaseId(self.unique_id())), ttl);
        let mut lease = Lease::new(self, name.clone(), record);
        let value = lease.record.encode();
        match lease.session.cas_with_ttl(key_of(&name), Expect::Absent, value, ttl).await {
            Ok(CasAnswer::Swapped { .. }) => lease.is_writable = true,
            Ok(CasAnswer::Mismatch { .. }) => return Ok(None),
            // The id shows whether the lease was created.
            Err(error @ Error::Unknown { .. }) if !matches!(lease.refresh().await, Ok(Some(_))) => {
                return if error.is_retry_unmet() { Ok(None) } else { Err(error) };
            }
            Err(Error::Unknown { .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(Some(lease))
    }

    /// Returns the lease `name`, or `None` if it does not exist.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn lease(&self, name: impl Into<Key>) -> Result<Option<Lease>> {
        let name = name.into();
        let item = self.get(key_of(&name)).await?.item;
        let record = item.and_then(|item| LeaseRecord::parse(&item.value));
        Ok(record.map(|record| Lease::new(self, name, record)))
    }

    /// Lists all leases, sorted by name. [`Lease::keys`] omits keys that were deleted or that this
    /// client may not read.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn leases(&self) -> Result<Vec<Lease>> {
        let mut scan = self.scan(LEASES, ScanOptions::default());
        let mut leases = Vec::new();
        while let Some(found) = scan.next().await? {
            let Some(record) = LeaseRecord::parse(&found.value) else { continue };
            leases.push(Lease::new(self, found.key.slice(LEASES.len()..), record));
        }
        let mut records: Vec<_> = leases.iter_mut().map(|it| &mut it.record).collect();
        keys::retain_visible(&self.with_reads(ReadFrom::Primary), &mut records).await?;
        Ok(leases)
    }
}

/// The revision and remaining TTL of the lease's record, as last read.
#[derive(Clone, Copy)]
struct LeaseRecordState {
    revision: Revision,
    /// The remaining TTL, at most that of the lease.
    left: Duration,
}

impl Lease {
    fn new(session: &Session, name: Key, record: LeaseRecord) -> Lease {
        let session = session.with_writes(WriteTo::Every).with_reads(ReadFrom::Primary);
        Lease {
            key_renewals: LeaseKeyRenewals::new(&session, record.ttl),
            session,
            name,
            record,
            revision: None,
            is_writable: false,
            renewed_at: clock::now(),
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
        self.record.ttl
    }

    /// Returns the attached keys as of this handle's last operation. A deleted or overwritten key
    /// is listed until the next [`Lease::keep_alive`].
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.record.keys().keys()
    }

    /// When the lease expires at the latest, unless another handle renews it.
    #[doc(hidden)]
    pub fn expires_by(&self) -> Time {
        self.renewed_at + Span::from(self.record.ttl)
    }

    /// Sets the timeout of this handle's requests.
    #[doc(hidden)]
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.session = self.session.with_timeout(timeout);
    }

    /// Writes a key and attaches it to the lease. Any other write or delete detaches the key.
    ///
    /// Returns false if the lease has expired or was revoked. Nothing is written in that case,
    /// unless the lease disappears during the call: the key is then written and deleted again.
    ///
    /// # Errors
    /// See [`Error`]. A refused put has no effect. After [`Error::Unknown`] the key may exist
    /// without being attached, and will then expire; repeat the put.
    pub async fn put(&mut self, key: impl Into<Key>, value: impl Into<Value>) -> Result<bool> {
        let key = key.into();
        let Some(state) = self.refresh().await? else { return Ok(false) };
        let bytes_max = self.session.value_bytes_max();
        if !self.record.has_room_for(&key, bytes_max) {
            let what = format!("{} to a lease whose key list is full", describe("attach", &key));
            let refusal = Refusal::ValueTooLarge { bytes_max: bytes_max as u32 };
            return Err(Error::NotDone { what, why: NotDoneReason::Refused(refusal).into() });
        }
        if !self.is_writable {
            keys::check_writable(&self.session, &[&key_of(&self.name)]).await?;
            self.is_writable = true;
        }
        let revision = self.store(&key, value.into(), state.left).await?;
        self.attach(&key, revision, state).await.map_err(|error| partly_done("attach", &key, error))
    }

    /// Stores a key with a TTL. The write has a condition, so that no `[[keys]]` rule acknowledges
    /// it before all replicas have it.
    async fn store(&self, key: &Key, value: Value, ttl: Duration) -> Result<Revision> {
        loop {
            for only in [Only::Absent, Only::Present] {
                let put = Update { only, action: Action::Put(expiry(ttl)) };
                let stored = self.session.update(key.clone(), &put, value.clone()).await;
                if let Some(revision) = new_revision(stored)? {
                    return Ok(revision);
                }
            }
        }
    }

    /// Lists a key that was stored at `revision` with the TTL that `state` had left.
    async fn attach(
        &mut self,
        key: &Key,
        mut revision: Revision,
        mut state: LeaseRecordState,
    ) -> Result<bool> {
        let give_up = self.deadline();
        loop {
            let claim = self.record.claim_at(revision);
            let known = self.record.keys().get(key).copied();
            if known >= Some(claim) {
                return Ok(true);
            }
            self.revision = None;
            self.record.insert(key.clone(), claim);
            let (action, operand) = match known {
                None => (Action::Append, record::line(key, claim)),
                Some(_) => (Action::Put(Ttl::Unchanged), self.record.encode()),
            };
            if self.write_record(state, action, operand).await? {
                return Ok(true);
            }
            self.check_deadline(give_up)?;
            let Some(current) = self.refresh().await? else {
                let claims = [(key.clone(), KeyOwnershipProof::Revision(revision))];
                return keys::delete(&self.session, &claims).await.map(|()| false);
            };
            // A renewal in between has missed the key.
            if current.left > state.left {
                let extend = renewal(revision, current.left);
                let extended = self.session.update(key.clone(), &extend, Value::new()).await;
                // Otherwise a later write has replaced this one, and the claim is void.
                revision = new_revision(extended)?.unwrap_or(revision);
            }
            state = current;
        }
    }

    /// Resets the TTL of the lease and its keys. Returns false if the lease has expired or was
    /// revoked. Call this several times per TTL.
    ///
    /// # Errors
    /// A request timed out or was refused; the remaining keys are still renewed. After an error or
    /// a dropped future, call `keep_alive` again on the same handle. Only this handle may know the
    /// keys' new revisions, and a key whose revision is lost is detached from the lease.
    pub async fn keep_alive(&mut self) -> Result<bool> {
        let mut renewed = Ok(());
        if self.renew_record().await? {
            renewed = self.key_renewals.renew(&self.session, &self.record).await;
            if self.save_renewals().await? {
                return renewed.map(|()| true);
            }
        }
        // A concurrent `revoke` has missed the keys whose new revisions were not listed yet.
        let mut unlisted = LeaseRecord::new(self.record.id, self.record.ttl);
        self.key_renewals.apply(&mut unlisted);
        let claims: Vec<_> = unlisted.keys().clone().into_iter().collect();
        keys::delete(&self.session, &claims).await?;
        self.key_renewals.clear_results();
        renewed.map(|()| false)
    }

    /// Resets the TTL of the record, and reads the keys that were attached until then.
    async fn renew_record(&mut self) -> Result<bool> {
        let Some(state) = self.refresh().await? else { return Ok(false) };
        let ttl = expiry(self.record.ttl);
        if !self.write_record(state, Action::Expire(ttl, When::Always), String::new()).await? {
            // Frequent puts could starve a renewal by revision. At worst this one extends a lease
            // of the same name that was granted since the read, once.
            if self.refresh().await?.is_none() {
                return Ok(false);
            }
            let extend = Update { only: Only::Present, action: Action::Expire(ttl, When::Later) };
            new_revision(self.session.update(key_of(&self.name), &extend, Value::new()).await)?;
            if self.refresh().await?.is_none() {
                return Ok(false);
            }
        }
        self.renewed_at = clock::now();
        Ok(true)
    }

    /// Saves the results of the keys' renewals in the record. Returns false if the lease no longer
    /// exists.
    async fn save_renewals(&mut self) -> Result<bool> {
        let give_up = self.deadline();
        while self.key_renewals.has_results() {
            let Some(state) = self.refresh().await? else { return Ok(false) };
            self.revision = None;
            self.key_renewals.apply(&mut self.record);
            let value = self.record.encode();
            if self.write_record(state, Action::Put(Ttl::Unchanged), value).await? {
                self.key_renewals.clear_results();
            } else {
                self.check_deadline(give_up)?;
            }
        }
        Ok(true)
    }

    /// Deletes the lease's keys, and then the lease.
    ///
    /// # Errors
    /// Nothing is deleted if the client lacks write permission for the lease or any of its keys.
    /// After [`Error::Unknown`] some keys may remain: revoke the lease again, or let it expire.
    pub async fn revoke(mut self) -> Result<()> {
        let record_key = key_of(&self.name);
        let mut deleted = BTreeSet::new();
        let mut give_up = None;
        while let Some(state) = self.refresh().await.map_err(|it| self.unfinished(&deleted, it))? {
            let mut record = self.record.clone();
            self.key_renewals.apply(&mut record);
            let claims = record.keys().clone().into_iter();
            let claims: Vec<_> = claims.filter(|it| !deleted.contains(it)).collect();
            let written: Vec<_> = claims.iter().map(|(key, _)| key).chain([&record_key]).collect();
            let checked = keys::check_writable(&self.session, &written).await;
            checked.map_err(|error| self.unfinished(&deleted, error))?;
            deleted.extend(claims.iter().cloned());
            let finish = async {
                keys::delete(&self.session, &claims).await?;
                if self.write_record(state, Action::Delete, String::new()).await? {
                    return Ok(true);
                }
                self.check_deadline(*give_up.get_or_insert(self.deadline())).map(|()| false)
            };
            if finish.await.map_err(|error| self.unfinished(&deleted, error))? {
                break;
            }
        }
        Ok(())
    }

    /// The error of a `revoke` that may have deleted the keys of these claims.
    fn unfinished(&self, deleted: &BTreeSet<(Key, KeyOwnershipProof)>, error: Error) -> Error {
        if deleted.is_empty() { error } else { partly_done("revoke", &key_of(&self.name), error) }
    }

    /// Reads the record. Returns `None` if this lease no longer exists.
    async fn refresh(&mut self) -> Result<Option<LeaseRecordState>> {
        let ReadWithTtl { item, expires_in, .. } =
            self.session.get_with_ttl(key_of(&self.name)).await?;
        let Some(Item { value, revision }) = item else { return Ok(None) };
        if self.revision != Some(revision) {
            let record = LeaseRecord::parse(&value).filter(|it| it.is_same_lease(&self.record));
            let Some(record) = record else { return Ok(None) };
            (self.record, self.revision) = (record, Some(revision));
        }
        let left = expires_in.map_or(self.record.ttl, |left| left.min(self.record.ttl));
        Ok(Some(LeaseRecordState { revision, left }))
    }

    /// Updates the record's key if it has not changed since `state` was read. The update must leave
    /// the key with the content of `self.record`. After false the caller reads the record again,
    /// which also resolves an unknown outcome.
    async fn write_record(
        &mut self,
        state: LeaseRecordState,
        action: Action,
        operand: String,
    ) -> Result<bool> {
        let update = Update { only: Only::Revision(state.revision), action };
        self.revision = match self.session.update(key_of(&self.name), &update, operand).await {
            Err(Error::Unknown { why: Unknown::Forgotten, .. }) => None,
            outcome => new_revision(outcome)?,
        };
        Ok(self.revision.is_some())
    }

    /// The deadline for retrying a write of the record after conflicts.
    fn deadline(&self) -> Time {
        clock::now() + Span::from(self.session.timeout())
    }

    fn check_deadline(&self, deadline: Time) -> Result<()> {
        if clock::now() < deadline {
            return Ok(());
        }
        let why = NotDoneReason::Deadline { waiting: Waiting::Turn, refusal: Some(Refusal::Busy) };
        Err(Error::NotDone { what: describe("update", &key_of(&self.name)), why: why.into() })
    }
}

/// The error of an operation that has changed something before one of its requests failed.
fn partly_done(verb: &str, key: &Key, error: Error) -> Error {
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

/// The key of a lease's record.
fn key_of(name: &Key) -> Key {
    [LEASES.as_bytes(), name].concat().into()
}
