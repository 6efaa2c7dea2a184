//! Client-side locks: a key with a TTL that one client creates, renews and deletes.
//!
//! A holder is identified by the key's revision, never by its value: only the client that received
//! the reply to the key's last write can renew or release the lock. Waiters race for a free lock.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::Expect;
use tandem_protocol::types::{Key, Revision, Value};

use super::renewals::{InFlightRenewals, renewal, unanswered};
use crate::api::answers::CasAnswer;
use crate::api::error::{Error, Result};
use crate::api::handle::Session;
use crate::api::lease::validity::Renewal;
use crate::api::watch::{Watch, WatchEvent, WatchFrom};

pub(crate) struct ClientSideLock {
    session: Session,
    key: Key,
    ttl: Duration,
    /// The key's revision after this holder's last acknowledged write; none once the lock is lost.
    revision: Option<Revision>,
    renewals: InFlightRenewals,
    /// There is at most one renewal in flight.
    is_renewing: bool,
}

impl ClientSideLock {
    /// Returns the lock and the revision that created its key, or `None` if the lock is held. After
    /// an unknown outcome, the key may block other clients for one TTL.
    pub(crate) async fn acquire(
        session: &Session,
        key: Key,
        holder: Value,
        ttl: Duration,
    ) -> Result<Option<(ClientSideLock, Revision)>> {
        let taken = session.cas_with_ttl(key.clone(), Expect::Absent, holder.clone(), ttl).await;
        let revision = match taken {
            Ok(CasAnswer::Swapped { position }) => position.revision(),
            Ok(CasAnswer::Mismatch { .. }) => return Ok(None),
            // The retry found another holder. If the first attempt still arrives, its key expires.
            Err(error) if error.is_retry_unmet() => return Ok(None),
            // A different value proves another holder. An equal value proves nothing.
            Err(error @ Error::Unknown { .. }) => {
                return match session.get(key).await.map(|read| read.item) {
                    Ok(Some(item)) if item.value != holder => Ok(None),
                    Ok(_) | Err(_) => Err(error),
                };
            }
            Err(error) => return Err(error),
        };
        let lock = ClientSideLock {
            renewals: InFlightRenewals::new(session, ttl),
            session: session.clone(),
            key,
            ttl,
            revision: Some(revision),
            is_renewing: false,
        };
        Ok(Some((lock, revision)))
    }

    /// This method is cancel safe.
    pub(crate) async fn renew(&mut self) -> Renewal {
        self.settle().await?;
        let sent_at = clock::now();
        if let Some(revision) = self.revision {
            self.is_renewing = true;
            self.renewals.submit(self.key.clone(), &renewal(revision, self.ttl), 0);
            self.settle().await?;
        }
        Ok(self.revision.map(|_| sent_at))
    }

    /// The current revision of the key, if the lock is still held.
    pub(crate) async fn held_revision(&mut self) -> Result<Option<Revision>> {
        self.settle().await?;
        let item = self.session.get(self.key.clone()).await?.item;
        Ok(item.map(|it| it.revision).filter(|&it| Some(it) == self.revision))
    }

    /// Waits for the result of the renewal in flight, if there is one.
    async fn settle(&mut self) -> Result<()> {
        if !self.is_renewing {
            return Ok(());
        }
        let results = self.renewals.collect(&self.session).await;
        let (_, renewed) =
            results.and_then(|mut all| all.pop()).ok_or_else(|| unanswered(&self.key))?;
        self.is_renewing = false;
        self.revision = renewed?;
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> Result<()> {
        let settled = self.settle().await;
        if self.is_renewing {
            return settled;
        }
        let Some(revision) = self.revision.take() else { return Ok(()) };
        match self.session.cas(self.key.clone(), Expect::Revision(revision), None).await {
            Ok(CasAnswer::Swapped { .. }) => Ok(()),
            Err(error) if !error.is_retry_unmet() => Err(error),
            // A renewal whose outcome is unknown may have changed the revision.
            Ok(CasAnswer::Mismatch { .. }) | Err(_) => settled,
        }
    }
}

/// Watches the key of a lock between attempts.
#[derive(Default)]
pub(crate) struct ClientSideWaiter {
    /// Started after the first attempt, so that a free lock needs no watch.
    watch: Option<Watch>,
}

impl ClientSideWaiter {
    /// Waits until the key may have been deleted.
    pub(crate) async fn wait(&mut self, session: &Session, key: &Key) -> Result<()> {
        let watch =
            self.watch.get_or_insert_with(|| session.watch_key(key.clone(), WatchFrom::Now));
        if !watch.has_begun() {
            // The key may be deleted before the watch starts, so another attempt follows.
            return watch.ready().await;
        }
        loop {
            match watch.next().await? {
                WatchEvent::Changed { value: None, .. } | WatchEvent::Restarted => return Ok(()),
                WatchEvent::Changed { .. }
                | WatchEvent::Present { .. }
                | WatchEvent::CollectionChanged { .. }
                | WatchEvent::CollectionPresent { .. } => {}
            }
        }
    }
}
