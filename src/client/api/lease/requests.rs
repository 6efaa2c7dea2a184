//! The requests for one lease in the state machine (rules 45 and 46).
//!
//! Every request names the lease by its nonce and is idempotent, so an unknown outcome is resolved
//! by sending the request again.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{
    Command, LeaseAction, LeaseCommand, LeaseInfo, LeaseKind, LeaseState, Outcome, Reply,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, Revision, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::validity::Renewal;
use crate::api::answers::ErrorContext;
use crate::api::error::{Error, ErrorKind, Result};
use crate::api::handle::{ReadFrom, Session, WriteTo, milliseconds};

/// The longest time for which a server holds a long poll.
const POLL_MAX: Span = Span::from_millis(10_000);

/// The time that the reply to a long poll may take after the poll's end.
const POLL_SLACK: Span = Span::from_millis(100);

/// A long poll that returns early without a change is repeated after this time.
const POLL_INTERVAL_MIN: Span = Span::from_millis(20);

/// A revocation in the background keeps the client running, so it is retried for at most this long.
const BACKGROUND_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Addresses a lease, which may be waiting or held, or may not exist.
#[derive(Clone)]
pub(crate) struct LeaseRequests {
    pub(crate) session: Session,
    /// The name key.
    pub(crate) key: Key,
    pub(crate) ttl: Duration,
    nonce: u64,
}

impl LeaseRequests {
    /// Chooses the ID of a new lease.
    pub(crate) fn new(session: &Session, key: Key, ttl: Duration) -> LeaseRequests {
        let nonce = xxh3_64(&session.unique_id().to_le_bytes());
        LeaseRequests { session: strongly_consistent(session), key, ttl, nonce }
    }

    pub(crate) fn existing(session: &Session, info: &LeaseInfo) -> LeaseRequests {
        let key = info.key.clone();
        let ttl = Duration::from_millis(info.ttl_ms);
        LeaseRequests { session: strongly_consistent(session), key, ttl, nonce: info.id.nonce }
    }

    pub(crate) async fn renew(&self) -> Result<Option<LeaseInfo>> {
        self.send(LeaseAction::Renew).await
    }

    pub(crate) async fn revoke(&self) -> Result<Option<LeaseInfo>> {
        self.send(LeaseAction::Revoke).await
    }

    /// Waits until the lease is held or gone. Returns false if it is neither by `deadline`.
    pub(crate) async fn wait(&self, deadline: Time) -> Result<bool> {
        let session = self.session.engine().for_background();
        loop {
            let started = clock::now();
            if started >= deadline {
                return Ok(false);
            }
            let poll = deadline.since(started).min(POLL_MAX);
            let command =
                self.command(LeaseAction::Await { timeout_ms: poll.as_millis() as u32 + 1 });
            let subject = ErrorContext::of(&command);
            let session = session.with_timeout((poll + POLL_SLACK).into());
            match session
                .engine()
                .execute(command)
                .await
                .and_then(|reply| lease_of(&subject, reply))
            {
                Ok(None | Some(LeaseInfo { state: LeaseState::Held { .. }, .. })) => {
                    return Ok(true);
                }
                Ok(Some(_)) => {}
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            session.sleep_until(deadline.min(started + POLL_INTERVAL_MIN)).await;
        }
    }

    /// Revokes the lease without waiting. If that fails, the lease expires.
    pub(crate) fn revoke_in_background(&self) {
        let timeout = self.ttl.min(BACKGROUND_TIMEOUT_MAX).max(self.session.timeout());
        let retry = self.in_background().with_timeout(timeout);
        // The first attempt leaves now, in order after this session's `Acquire`.
        let session = self.session.with_timeout(timeout);
        let first = session.engine().execute(self.command(LeaseAction::Revoke));
        self.session.spawn(async move {
            let kind = first.await.err().map(|error| error.kind());
            drop(session);
            if let Some(ErrorKind::TooManyInFlight | ErrorKind::ResponseLost) = kind {
                let _ = retry.revoke().await;
            }
        });
    }

    fn in_background(&self) -> LeaseRequests {
        LeaseRequests { session: self.session.engine().for_background(), ..self.clone() }
    }

    fn with_timeout(self, timeout: Duration) -> LeaseRequests {
        LeaseRequests { session: self.session.with_timeout(timeout), ..self }
    }

    fn command(&self, action: LeaseAction) -> Command {
        Command::Lease(Box::new(LeaseCommand { key: self.key.clone(), nonce: self.nonce, action }))
    }

    /// Sends a request until its outcome is known, or until the session's timeout.
    async fn send(&self, action: LeaseAction) -> Result<Option<LeaseInfo>> {
        let command = self.command(action);
        let subject = ErrorContext::of(&command);
        let deadline = clock::now() + Span::from(self.session.timeout());
        let mut unknown = None;
        loop {
            let session = self.session.with_timeout(deadline.since(clock::now()).into());
            match session.engine().execute(command.clone()).await {
                Ok(reply) => return lease_of(&subject, reply),
                Err(error) if error.kind() == ErrorKind::ResponseLost => unknown = Some(error),
                Err(error) => return Err(unknown.unwrap_or(error)),
            }
        }
    }
}

/// A lease that no handle owns. Dropping this revokes the lease in the background, so that a
/// cancelled or failed call does not block others for a TTL.
pub(crate) struct UnownedLease {
    pub(crate) requests: LeaseRequests,
    may_exist: bool,
}

impl UnownedLease {
    /// A lease that `acquire` will create.
    pub(crate) fn new(session: &Session, key: Key, ttl: Duration) -> UnownedLease {
        UnownedLease { requests: LeaseRequests::new(session, key, ttl), may_exist: false }
    }

    pub(crate) fn existing(requests: LeaseRequests) -> UnownedLease {
        UnownedLease { requests, may_exist: true }
    }

    /// Creates the lease, unless an earlier call has. Returns its state.
    pub(crate) async fn acquire(
        &mut self,
        kind: LeaseKind,
        value: Value,
        waits: bool,
    ) -> Result<Option<LeaseInfo>> {
        let ttl_ms = milliseconds(self.requests.ttl);
        let existed = std::mem::replace(&mut self.may_exist, true);
        let result = self.requests.send(LeaseAction::Acquire { kind, value, ttl_ms, waits }).await;
        self.may_exist = match &result {
            Ok(info) => info.is_some(),
            Err(error) if error.lacks_server_leases() => existed,
            Err(error) => existed || !error.had_no_effect(),
        };
        result
    }

    /// Whether a request may have created the lease.
    pub(crate) fn may_exist(&self) -> bool {
        self.may_exist
    }

    /// Hands the lease over to a handle, if `info` shows that it is held.
    pub(crate) fn take_if_held(&mut self, info: &LeaseInfo) -> Option<HeldLease> {
        let held = HeldLease::new(self.requests.clone(), info)?;
        self.may_exist = false;
        Some(held)
    }

    /// Starts over with a new ID, after the lease has ended.
    pub(crate) fn replace(&mut self) {
        let LeaseRequests { session, key, ttl, .. } = &self.requests;
        (self.requests, self.may_exist) = (LeaseRequests::new(session, key.clone(), *ttl), false);
    }

    pub(crate) async fn revoke(mut self) -> Result<()> {
        if self.may_exist {
            self.requests.revoke().await?;
            self.may_exist = false;
        }
        Ok(())
    }
}

impl Drop for UnownedLease {
    fn drop(&mut self) {
        if self.may_exist {
            self.requests.revoke_in_background();
        }
    }
}

/// A lease that has created its name key.
#[derive(Clone)]
pub(crate) struct HeldLease {
    pub(crate) requests: LeaseRequests,
    pub(crate) id: LeaseId,
    /// The revision that created the name key. A delayed `Acquire` can create an ended lease again
    /// with the same ID, but not with the same revision.
    pub(crate) since: Revision,
}

impl HeldLease {
    pub(crate) fn new(requests: LeaseRequests, info: &LeaseInfo) -> Option<HeldLease> {
        let LeaseState::Held { since } = info.state else { return None };
        Some(HeldLease { requests, id: info.id, since })
    }

    pub(crate) fn is_held(&self, info: Option<&LeaseInfo>) -> bool {
        info.is_some_and(|info| info.state == LeaseState::Held { since: self.since })
    }

    pub(crate) async fn renew(&self) -> Renewal {
        let sent_at = clock::now();
        Ok(self.is_held(self.requests.renew().await?.as_ref()).then_some(sent_at))
    }

    /// The same lease, with requests that do not count towards the application's session.
    pub(crate) fn in_background(&self) -> HeldLease {
        HeldLease { requests: self.requests.in_background(), ..*self }
    }
}

impl Session {
    /// Reads the state of a lease.
    pub(crate) async fn find_lease(&self, lease: LeaseId) -> Result<Option<LeaseInfo>> {
        let command = Command::FindLease { lease };
        let subject = ErrorContext::of(&command);
        lease_of(&subject, strongly_consistent(self).engine().execute(command).await?)
    }
}

pub(crate) fn strongly_consistent(session: &Session) -> Session {
    session.with_writes(WriteTo::Every).with_reads(ReadFrom::Primary)
}

/// The state of a lease in the reply to a lease request.
pub(super) fn lease_of(subject: &ErrorContext, reply: Reply) -> Result<Option<LeaseInfo>> {
    match reply {
        Reply::Executed { outcome: Outcome::Lease(info), .. } => Ok(info.map(|info| *info)),
        _ => subject.unexpected_reply(),
    }
}

/// Whether the error is that of an outage or of overload.
pub(crate) fn is_transient(error: &Error) -> bool {
    use ErrorKind::{ResponseLost, TimedOut, TooManyInFlight, Unavailable};
    matches!(error.kind(), TimedOut | Unavailable | ResponseLost | TooManyInFlight)
}
