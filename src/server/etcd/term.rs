//! Leader election among metaservers. A term is the period in which one metaserver is active.
//!
//! The active metaserver creates the key `active` under an etcd lease, which it keeps renewing.
//! When the lease expires, etcd deletes the key and another metaserver creates it. The key's create
//! revision is the term number. The key's value, which includes the lease ID, is a fencing token:
//! every write of rows compares it, so a paused metaserver cannot write after another one has taken
//! over. The term number alone would not be enough, because a restored etcd reuses revisions.
//!
//! A lease can outlive its key, which an operator or a snapshot restore may remove. The active
//! metaserver therefore also polls the key, and ends its term if the key is no longer its own.

use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Span;

use super::api::{EtcdApi, EtcdKeyValue, TxnCompare, TxnPut, TxnResult};
use super::backoff::RetryBackoff;
use super::error::EtcdCallError;
use crate::mutex::lock;

/// The lease TTL in seconds. etcd grants at least 1.5 times its election timeout.
const LEASE_SECONDS: u64 = 2;

/// The interval at which a standby polls the key `active`.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval at which the active metaserver checks its own key.
const KEY_CHECK: Duration = Duration::from_millis(500);

/// A metaserver that cannot renew its lease, or read or write its rows, for this long gives up its
/// term, so that servers fail over to another one. An etcd leader election takes less time.
pub const OUTAGE_TIMEOUT: Span = Span::from_millis(10_000);

/// The term of this process.
#[derive(Debug)]
pub struct LeadershipTerm {
    lease: Arc<EtcdLease>,
    /// The name of the key `active`.
    pub key: String,
    /// The key's value, which is unique to this term.
    pub value: String,
    /// The key's create revision.
    pub number: i64,
}

/// An etcd lease, which a thread renews until the lease ends or is dropped.
#[derive(Debug)]
struct EtcdLease {
    api: Arc<EtcdApi>,
    id: String,
    end: Mutex<EtcdLeaseState>,
}

/// Whether a lease has expired, and the callback to run when it does.
enum EtcdLeaseState {
    Active(Option<Box<dyn FnOnce(String) + Send>>),
    /// The lease was lost for this reason.
    Ended(String),
}

impl std::fmt::Debug for EtcdLeaseState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EtcdLeaseState::Active(_) => f.write_str("Open"),
            EtcdLeaseState::Ended(reason) => f.debug_tuple("Ended").field(reason).finish(),
        }
    }
}

/// The status of a metaserver that is waiting to become active.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ElectionStatus {
    /// The metaserver with this name is active.
    Active(String),
    Error(EtcdCallError),
    Waiting,
}

impl LeadershipTerm {
    /// Waits until no other metaserver is active, then starts a term and keeps it alive. `name`
    /// identifies this process. Calls `report` after each attempt, and stops waiting if it returns
    /// false.
    ///
    /// # Errors
    /// etcd rejects the first request, which indicates wrong settings, or `report` returned false.
    pub fn begin(
        api: &Arc<EtcdApi>,
        key: &str,
        name: &str,
        mut report: impl FnMut(ElectionStatus) -> bool,
    ) -> Result<Arc<LeadershipTerm>, EtcdCallError> {
        let mut backoff = RetryBackoff::new();
        let mut has_stood_by = false;
        loop {
            let status = match try_begin(api, key, name) {
                Ok(Ok(term)) => return Ok(Arc::new(term)),
                Ok(Err(active)) => ElectionStatus::Active(active),
                Err(error) if has_stood_by || error.is_transient() => ElectionStatus::Error(error),
                Err(error) => return Err(error),
            };
            let failed = matches!(status, ElectionStatus::Error(_));
            if !report(status) {
                return Err(EtcdCallError::Refused("another metaserver is active".to_owned()));
            }
            if failed {
                backoff.wait();
            } else {
                (backoff, has_stood_by) = (RetryBackoff::new(), true);
                thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Ends the term once its key is deleted or replaced. The check has its own thread, because a
    /// slow read must not delay a lease renewal.
    fn watch_key(&self) -> Result<(), EtcdCallError> {
        let lease = Arc::downgrade(&self.lease);
        let api = self.lease.api.clone();
        let key = self.key.clone();
        let value = self.value.clone();
        spawn("term", move || {
            let is_own =
                |it: &EtcdKeyValue| it.key == key.as_bytes() && it.value == value.as_bytes();
            while lease.upgrade().is_some_and(|it| !it.has_ended()) {
                match api.read(&key) {
                    Ok(found) if found.iter().any(is_own) => thread::sleep(KEY_CHECK),
                    Ok(_) => {
                        let Some(lease) = lease.upgrade() else { return };
                        lease.end("its key in etcd has expired, or was deleted or replaced".into());
                    }
                    // Lease renewals report an outage, and end the term if it lasts.
                    Err(error) => {
                        tracing::debug!("cannot check the key {key}: {error}");
                        thread::sleep(KEY_CHECK);
                    }
                }
            }
        })
    }

    /// Whether this process knows that its term is over.
    pub fn has_ended(&self) -> bool {
        self.lease.has_ended()
    }

    /// Calls `callback` with the reason once the term has ended.
    pub fn on_end(&self, callback: Box<dyn FnOnce(String) + Send>) {
        match &mut *lock(&self.lease.end) {
            EtcdLeaseState::Active(listener) => *listener = Some(callback),
            EtcdLeaseState::Ended(reason) => callback(reason.clone()),
        }
    }

    /// Stops renewing the lease, so that another metaserver takes over when it expires.
    pub fn abandon(&self, reason: &str) {
        self.lease.end(reason.to_owned());
    }

    /// Ends the term, so that another metaserver takes over at once.
    pub fn resign(&self) {
        self.abandon("it has resigned");
        if let Err(error) = self.lease.api.revoke(&self.lease.id) {
            tracing::info!(
                "cannot revoke the etcd lease; a standby will take over when the lease expires: \
                 {error}"
            );
        }
    }
}

impl EtcdLease {
    /// Renewal starts at once, because the transaction that uses the lease may outlast its TTL.
    fn grant(api: &Arc<EtcdApi>) -> Result<Arc<EtcdLease>, EtcdCallError> {
        let (id, ttl) = api.grant(LEASE_SECONDS)?;
        let lease = Arc::new(EtcdLease {
            api: api.clone(),
            id,
            end: Mutex::new(EtcdLeaseState::Active(None)),
        });
        let weak = Arc::downgrade(&lease);
        spawn("lease", move || EtcdLease::renew(&weak, ttl / 4))?;
        Ok(lease)
    }

    fn renew(lease: &Weak<EtcdLease>, interval: Duration) {
        let mut renewed = clock::now();
        while let Some(lease) = lease.upgrade().filter(|it| !it.has_ended()) {
            let sent = clock::now();
            match lease.api.keep_alive(&lease.id) {
                Ok(true) => renewed = sent,
                Ok(false) => lease.end("its etcd lease has expired".to_owned()),
                Err(error) if clock::now().since(renewed) > OUTAGE_TIMEOUT => {
                    lease.end(error.to_string())
                }
                Err(error) => tracing::warn!("cannot renew the etcd lease: {error}"),
            }
            drop(lease);
            thread::sleep(interval.saturating_sub(clock::now().since(sent).into()));
        }
    }

    fn has_ended(&self) -> bool {
        matches!(*lock(&self.end), EtcdLeaseState::Ended(_))
    }

    fn end(&self, reason: String) {
        let before =
            std::mem::replace(&mut *lock(&self.end), EtcdLeaseState::Ended(reason.clone()));
        if let EtcdLeaseState::Active(Some(callback)) = before {
            callback(reason);
        }
    }
}

/// Starts a term, or returns the name of the active metaserver. After an unknown outcome the lease
/// is dropped, so the key expires if it was created.
fn try_begin(
    api: &Arc<EtcdApi>,
    key: &str,
    name: &str,
) -> Result<Result<LeadershipTerm, String>, EtcdCallError> {
    let active = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
    if let Some(found) = api.read(key)?.first() {
        return Ok(Err(active(&found.value)));
    }
    let lease = EtcdLease::grant(api)?;
    // The lease ID makes the value unique to this attempt.
    let value = format!("{name}, lease {}", lease.id);
    let put = TxnPut { key, value: value.as_bytes(), lease: Some(&lease.id) };
    let number = match api.transact(&[TxnCompare::Created { key, at: 0 }], &[put])? {
        TxnResult::Committed { revision } => revision,
        TxnResult::CompareFailed { found } => match found.first() {
            // An earlier attempt created the key, and its response was lost.
            Some(found) if found.value == value.as_bytes() => found.created,
            found => return Ok(Err(found.map(|it| active(&it.value)).unwrap_or_default())),
        },
    };
    let term = LeadershipTerm { lease, key: key.to_owned(), value, number };
    term.watch_key()?;
    Ok(Ok(term))
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), EtcdCallError> {
    match thread::Builder::new().name(name.to_owned()).spawn(body) {
        Ok(_) => Ok(()),
        Err(error) => Err(EtcdCallError::Unavailable(format!("cannot start a thread: {error}"))),
    }
}
