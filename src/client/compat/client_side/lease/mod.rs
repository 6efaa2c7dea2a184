//! Client-side leases.
//!
//! Servers know nothing of them. A lease is the key `lease/NAME` with a TTL, whose value lists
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
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Revision, Value};
use tandem_session::session::{NotDoneReason, Waiting};

use super::renewals::{expiry, new_revision, renewal};
use crate::api::answers::{CasAnswer, Item};
use crate::api::error::{Error, Result, describe};
use crate::api::handle::Session;
use crate::api::lease::lookup::name_key;
use crate::api::lease::requests::strongly_consistent;
use crate::api::lease::{AttachAnswer, partly_done};
use crate::api::update::ReadWithTtl;
use crate::compat::Unknown;
use keys::LeaseKeyRenewals;
use record::{ClientSideLeaseId, ClientSideLeaseRecord, KeyOwnershipProof};

pub(crate) struct ClientSideLease {
    session: Session,
    name: Key,
    record: ClientSideLeaseRecord,
    /// The revision at which the stored record equalled `record`, if known.
    revision: Option<Revision>,
    key_renewals: LeaseKeyRenewals,
    /// Whether this client is known to have write access to the record.
    is_writable: bool,
    /// When this handle was created, or last renewed the lease.
    renewed_at: Time,
}

/// The revision and remaining TTL of the lease's record, as last read.
#[derive(Clone, Copy)]
struct LeaseRecordState {
    revision: Revision,
    /// The remaining TTL, at most that of the lease.
    left: Duration,
}

impl ClientSideLease {
    fn new(session: &Session, name: Key, record: ClientSideLeaseRecord) -> ClientSideLease {
        let session = strongly_consistent(session);
        ClientSideLease {
            key_renewals: LeaseKeyRenewals::new(&session, record.ttl),
            session,
            name,
            record,
            revision: None,
            is_writable: false,
            renewed_at: clock::now(),
        }
    }

    /// Creates the lease `name`, or returns `None` if it already exists.
    pub(crate) async fn grant(
        session: &Session,
        name: Key,
        ttl: Duration,
    ) -> Result<Option<ClientSideLease>> {
        let record = ClientSideLeaseRecord::new(Some(ClientSideLeaseId(session.unique_id())), ttl);
        let mut lease = ClientSideLease::new(session, name.clone(), record);
        let value = lease.record.encode();
        match lease.session.cas_with_ttl(name_key(&name), Expect::Absent, value, ttl).await {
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

    /// The lease whose name key has this value, or `None` if the value is not a record.
    pub(crate) fn parse(session: &Session, name: Key, value: &[u8]) -> Option<ClientSideLease> {
        ClientSideLeaseRecord::parse(value)
            .map(|record| ClientSideLease::new(session, name, record))
    }

    /// Omits the keys that were deleted or that this client may not read from `keys`.
    pub(crate) async fn retain_visible_keys(
        session: &Session,
        leases: &mut [ClientSideLease],
    ) -> Result<()> {
        let mut records: Vec<_> = leases.iter_mut().map(|it| &mut it.record).collect();
        keys::retain_visible(session, &mut records).await
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }

    pub(crate) fn name(&self) -> &Key {
        &self.name
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.record.ttl
    }

    pub(crate) fn renewed_at(&self) -> Time {
        self.renewed_at
    }

    /// The attached keys as of the last operation. A deleted or overwritten key is listed until the
    /// next renewal.
    pub(crate) fn keys(&self) -> BTreeSet<Key> {
        self.record.keys().keys().cloned().collect()
    }

    /// Reads the keys. Returns `None` if this lease no longer exists.
    pub(crate) async fn read_keys(&mut self) -> Result<Option<BTreeSet<Key>>> {
        Ok(self.refresh().await?.map(|_| self.keys()))
    }

    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.session = self.session.with_timeout(timeout);
    }

    /// Writes and attaches one key after another. `only` applies to the first key.
    pub(crate) async fn put_all(
        &mut self,
        items: Vec<(Key, Value)>,
        mut only: Option<Only>,
    ) -> Result<AttachAnswer> {
        for (index, (key, value)) in items.into_iter().enumerate() {
            match self.put(&key, value, only.take()).await {
                Ok(AttachAnswer::Attached) => {}
                Err(error) if index > 0 => return Err(partly_done("attach", &key, error)),
                other => return other,
            }
        }
        Ok(AttachAnswer::Attached)
    }

    /// If the lease disappears during the call, the key is written and deleted again. After an
    /// unknown outcome the key may exist without being attached, and will then expire.
    async fn put(&mut self, key: &Key, value: Value, only: Option<Only>) -> Result<AttachAnswer> {
        let Some(state) = self.refresh().await? else { return Ok(AttachAnswer::LeaseEnded) };
        let bytes_max = self.session.engine().inline_bytes_max();
        if !self.record.has_room_for(key, bytes_max) {
            let what = format!("{} to a lease whose key list is full", describe("attach", key));
            let refusal = Refusal::ValueTooLarge { bytes_max: bytes_max as u32 };
            return Err(Error::NotDone { what, why: NotDoneReason::Refused(refusal).into() });
        }
        if !self.is_writable {
            keys::check_writable(&self.session, &[&name_key(&self.name)]).await?;
            self.is_writable = true;
        }
        let Some(revision) = self.store(key, value, state.left, only).await? else {
            return Ok(AttachAnswer::Unmet);
        };
        match self.attach(key, revision, state).await {
            Ok(true) => Ok(AttachAnswer::Attached),
            Ok(false) => Ok(AttachAnswer::LeaseEnded),
            Err(error) => Err(partly_done("attach", key, error)),
        }
    }

    /// Stores a key with a TTL, unless `only` is not met. The write always has a condition, so that
    /// no `[[keys]]` rule acknowledges it before all replicas have it.
    async fn store(
        &self,
        key: &Key,
        value: Value,
        ttl: Duration,
        only: Option<Only>,
    ) -> Result<Option<Revision>> {
        let put = async |only| {
            let put = Update { only, action: Action::Put(expiry(ttl)) };
            new_revision(self.session.update(key.clone(), &put, value.clone()).await)
        };
        if let Some(only) = only.filter(|only| *only != Only::Always) {
            return put(only).await;
        }
        loop {
            for only in [Only::Absent, Only::Present] {
                if let Some(revision) = put(only).await? {
                    return Ok(Some(revision));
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
    /// revoked.
    ///
    /// A key that fails does not keep the others from being renewed. After an error or a dropped
    /// future, only this handle may know the keys' new revisions, and the next call records them. A
    /// key whose revision is lost is detached from the lease.
    pub(crate) async fn keep_alive(&mut self) -> Result<bool> {
        let mut renewed = Ok(());
        if self.renew_record().await? {
            renewed = self.key_renewals.renew(&self.session, &self.record).await;
            if self.save_renewals().await? {
                return renewed.map(|()| true);
            }
        }
        // A concurrent `revoke` has missed the keys whose new revisions were not listed yet.
        let mut unlisted = ClientSideLeaseRecord::new(self.record.id, self.record.ttl);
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
            new_revision(self.session.update(name_key(&self.name), &extend, Value::new()).await)?;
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
    pub(crate) async fn revoke(&mut self) -> Result<()> {
        let record_key = name_key(&self.name);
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
        if deleted.is_empty() { error } else { partly_done("revoke", &name_key(&self.name), error) }
    }

    /// Reads the record. Returns `None` if this lease no longer exists.
    async fn refresh(&mut self) -> Result<Option<LeaseRecordState>> {
        let ReadWithTtl { item, expires_in, .. } =
            self.session.get_with_ttl(name_key(&self.name)).await?;
        let Some(Item { value, revision }) = item else { return Ok(None) };
        if self.revision != Some(revision) {
            let record =
                ClientSideLeaseRecord::parse(&value).filter(|it| it.is_same_lease(&self.record));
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
        self.revision = match self.session.update(name_key(&self.name), &update, operand).await {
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
        Err(Error::NotDone { what: describe("update", &name_key(&self.name)), why: why.into() })
    }
}
