//! The restore of one collection. It treats an existing key as `key` does for a string.

use std::thread;

use tandem_client::Session;
use tandem_os::clock;
use tandem_protocol::message::{Command, LeaseKind, Only, Outcome, Reply};
use tandem_protocol::row::{LeaseId, ValueKind};
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;

use super::key::{ATTEMPTS_MAX, RestoreOutcome, SkipReason};
use super::writer::{POLL, SharedRestoreState};
use crate::positions::unexpected_reply;
use crate::transfer::download::{Downloaded, DownloadedVersion, download};
use crate::transfer::field_ttls::{age_ms, is_expiring};
use crate::transfer::local::{CollectionMatch, CollectionView};
use crate::transfer::upload::{CollectionUpload, UploadError};
use crate::{BackupError, KeyFailure};

/// What to do about the key's current value.
enum Inspection {
    /// Replace the value if this condition still holds.
    Write(Only),
    Keep(RestoreOutcome),
}

pub(super) struct CollectionRestore<'a> {
    pub(super) session: &'a Session,
    pub(super) shared: &'a SharedRestoreState,
    pub(super) key: &'a Key,
    pub(super) collection: &'a CollectionView<'a>,
    pub(super) ttl_ms: Option<u64>,
}

impl CollectionRestore<'_> {
    pub(super) async fn run(&self) -> Result<RestoreOutcome, UploadError> {
        let CollectionRestore { session, shared, key, collection, ttl_ms } = *self;
        let before_write = &|bytes| self.wait_for_rate_limit(bytes);
        let ttl_ms = &move || ttl_ms;
        if collection.earliest_field_deadline().is_some() {
            shared.clock.refresh(session, key).await?;
        }
        let field_delay_ms = &|| age_ms(shared.saved_at).saturating_add(shared.clock.ahead_ms());
        let upload =
            CollectionUpload { session, key, collection, ttl_ms, field_delay_ms, before_write };
        for attempt in 0..if shared.policy.over { ATTEMPTS_MAX } else { 1 } {
            let inspects = shared.policy.expects_keys || attempt > 0;
            let inspection = if inspects {
                self.inspect(attempt > 0).await?
            } else {
                Inspection::Write(Only::Absent)
            };
            let (only, outcome) = match inspection {
                Inspection::Write(Only::Absent) => (Only::Absent, RestoreOutcome::Created),
                Inspection::Write(only) => (only, RestoreOutcome::Overwritten),
                Inspection::Keep(outcome) => return Ok(outcome),
            };
            if shared.policy.dry_run || upload.run(only).await? {
                return Ok(outcome);
            }
        }
        Ok(RestoreOutcome::Skipped(SkipReason::Modified))
    }

    async fn inspect(&self, is_retry: bool) -> Result<Inspection, BackupError> {
        let stat = self.session.engine().execute(Command::Stat { key: self.key.clone() }).await?;
        let (revision, ttl_ms, lease, kind) = match stat {
            Reply::Stat { revision, ttl_ms, lease, kind, .. } => (revision, ttl_ms, lease, kind),
            Reply::Absent { .. } => return Ok(Inspection::Write(Only::Absent)),
            _ => return Err(unexpected_reply().into()),
        };
        let over_ttl = self.shared.policy.over_ttl;
        let may_overwrite = over_ttl || ttl_ms.is_none() && lease.is_none();
        let may_be_expiring = is_retry && kind == ValueKind::Hash;
        Ok(match lease {
            _ if self.shared.policy.keeps_existing => {
                Inspection::Keep(RestoreOutcome::Skipped(SkipReason::Exists))
            }
            Some(lease) if over_ttl && self.is_lock(lease).await? => {
                Inspection::Keep(RestoreOutcome::Skipped(SkipReason::Locked))
            }
            // No revision of such a hash may last for a round trip.
            _ if may_overwrite
                && may_be_expiring
                && is_expiring(self.session, self.key).await? =>
            {
                Inspection::Write(Only::Present)
            }
            _ if may_overwrite => Inspection::Write(Only::Revision(revision)),
            _ if self.ttl_ms.is_some() => self.compare().await?,
            _ => Inspection::Keep(RestoreOutcome::Skipped(SkipReason::HasTtl)),
        })
    }

    async fn is_lock(&self, lease: LeaseId) -> Result<bool, BackupError> {
        match self.session.engine().execute(Command::FindLease { lease }).await? {
            Reply::Executed { outcome: Outcome::Lease(lease), .. } => {
                Ok(lease.is_some_and(|it| it.kind == LeaseKind::Lock && it.key == self.key))
            }
            _ => Err(unexpected_reply().into()),
        }
    }

    /// Like `inspect`, for a key that has a TTL in the cluster and in the backup. The remains of a
    /// killed restore are replaced: they are too large to be a lock.
    async fn compare(&self) -> Result<Inspection, BackupError> {
        let skipped = Inspection::Keep(RestoreOutcome::Skipped(SkipReason::HasTtl));
        let Downloaded::Collection(found, DownloadedVersion { revision, .. }) =
            download(self.session, self.key).await?
        else {
            return Ok(skipped);
        };
        let compared = found.view().map(|it| it.compare(self.collection)).transpose();
        Ok(match compared.map_err(|error| error.of_key(self.key))? {
            Some(CollectionMatch::Equal) => Inspection::Keep(RestoreOutcome::Unchanged),
            Some(CollectionMatch::Incomplete) => Inspection::Write(Only::Revision(revision)),
            Some(CollectionMatch::Different) | None => skipped,
        })
    }

    /// Blocks the thread, whose other keys would have to wait for the same limit.
    fn wait_for_rate_limit(&self, bytes: usize) -> Result<(), BackupError> {
        let now = clock::now();
        let deadline = if bytes == 0 { now } else { now + self.shared.rate_limit.take(now, bytes) };
        while self.shared.proceed().is_ok() {
            let left = deadline.since(clock::now());
            if left == Span::ZERO {
                return Ok(());
            }
            thread::sleep(left.min(POLL).into());
        }
        Err(BackupError::unavailable("the restore has stopped"))
    }
}
