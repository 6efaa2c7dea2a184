//! What a primary does with a read of keys that no member has intact (rule 76).
//!
//! Requests fail, and background work skips the damaged keys, so that all other keys keep working.

use tandem_protocol::keyspace::skip_hidden;
use tandem_protocol::message::{Command, FEATURE_REPAIR, Refusal};
use tandem_protocol::types::{Key, Member};

use super::Primary;
use super::requests::PendingStoreRead;
use super::resync::ChunkSender;
use super::task::{IndexPurpose, Job, Task};
use crate::effect::{DamagedPage, DamagedRead, ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The refusal of a request that cannot be continued after the damaged keys.
const DAMAGED: Refusal = Refusal::Damaged { resume_after: None };

impl Primary {
    /// The learners whose resync has ended. A primary that has lost resident rows cannot open, and
    /// therefore cannot make them members.
    pub fn complete_learners(&self) -> Vec<Member> {
        self.followers.select(|_, follower| {
            follower.link.is_some()
                && follower.resync.as_ref().is_some_and(|resync| resync.completed_at().is_some())
        })
    }

    /// Asks a client to retry, if `token` is its read of one key. All other kinds of reads have
    /// their own limits.
    pub fn refuse_point_read(&mut self, ctx: &mut ReplicaContext<'_>, token: ReadToken) -> bool {
        let Some(&PendingStoreRead::Point { handle, .. }) = self.requests.reads.purpose(token)
        else {
            return false;
        };
        self.requests.reads.finish(token);
        ctx.refuse(handle, Refusal::Busy);
        true
    }

    /// A count is the state at its start, so it cannot wait for a repair. Its client retries,
    /// unless no member has the keys.
    pub fn refuse_count(&mut self, ctx: &mut ReplicaContext<'_>, token: ReadToken, is_lost: bool) {
        if let Some(PendingStoreRead::Count { queued, .. }) = self.requests.reads.finish(token) {
            ctx.refuse(queued.handle, if is_lost { DAMAGED } else { Refusal::Busy });
        }
    }

    /// Ends a read that has met damage. Returns it if its reader can only wait for a repair.
    pub fn on_read_failed(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        failed: DamagedRead,
    ) -> Option<DamagedRead> {
        let token = failed.read.token();
        match (self.requests.reads.purpose(token)?, &failed.page) {
            (PendingStoreRead::GarbagePage(_), _) => return Some(failed),
            // An older learner could not tell the damaged range from an empty one.
            (
                PendingStoreRead::RangeChunk { chunk, .. } | PendingStoreRead::DeltaChunk { chunk },
                _,
            ) if !ctx.peers.supports(chunk.learner(), FEATURE_REPAIR) => {
                return Some(failed);
            }
            (
                PendingStoreRead::DueRows
                | PendingStoreRead::GarbageCandidates
                | PendingStoreRead::EvictionCandidates
                | PendingStoreRead::NamespaceKeys
                | PendingStoreRead::OrphanSearch
                | PendingStoreRead::ReservedKeys,
                Some(DamagedPage { rows, through, .. }),
            ) => {
                let applied = state.log.committed();
                self.on_range_done(state, ctx, token, applied, rows.clone(), through.clone());
            }
            (PendingStoreRead::Scan { .. }, _) if failed.changes.is_some() => {
                self.on_changes_done(state, ctx, token, None);
            }
            _ => self.fail_reader(state, ctx, failed),
        }
        self.run_tasks(state, ctx);
        None
    }

    fn fail_reader(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        DamagedRead { read, page, changes }: DamagedRead,
    ) {
        let Some(purpose) = self.requests.reads.finish(read.token()) else { return };
        match (purpose, read, page) {
            (PendingStoreRead::Point { handle, .. }, ..) => ctx.refuse(handle, DAMAGED),
            (PendingStoreRead::Scan { queued, .. }, _, page) => {
                // Index rows name keys that the client may not be allowed to read (rule 25).
                let through = page.and_then(|page| page.through);
                let resume_after = through.and_then(|key| match &queued.request.command {
                    Command::Scan { prefix, .. } => Some(skip_hidden(key, prefix)),
                    Command::ScanRows { .. } => Some(key),
                    _ => None,
                });
                ctx.refuse(queued.handle, Refusal::Damaged { resume_after });
            }
            (PendingStoreRead::RevokedKeys { queued }, ..) => ctx.refuse(queued.handle, DAMAGED),
            (
                PendingStoreRead::TaskRow { ticket, .. } | PendingStoreRead::TaskPage { ticket },
                StoreRead::Get { key, .. },
                _,
            ) => {
                self.requests.tasks.on_read_failed(ticket, key);
                self.continue_task(state, ctx, ticket);
            }
            // The poll's own read of the key then fails.
            (PendingStoreRead::PolledKey { .. }, StoreRead::Get { key, .. }, _) => {
                self.requests.key_polls.wake(ctx, &key, &mut self.requests.queue);
                self.admit_queued(state, ctx);
            }
            (PendingStoreRead::RangeChunk { chunk, after }, _, Some(page)) => {
                let followers = &mut self.followers;
                let reads = &mut self.requests.reads;
                if let Some(chunks) = ChunkSender::after_read(state, chunk, followers, reads) {
                    chunks.send_damaged_chunk(ctx, chunk, after, page);
                }
            }
            (PendingStoreRead::DeltaChunk { chunk }, ..) => {
                let followers = &mut self.followers;
                let reads = &mut self.requests.reads;
                let chunks = ChunkSender::after_read(state, chunk, followers, reads);
                if let Some((chunks, changes)) = chunks.zip(changes) {
                    chunks.send_damaged_changes(ctx, chunk, changes);
                }
            }
            (purpose, read, _) => unreachable!("{purpose:?} does not start {read:?}"),
        }
    }

    /// Repeats the background work that may have skipped the keys of a repaired range.
    pub fn on_repaired(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if !self.is_open() || !self.tables.has_format_row {
            return;
        }
        self.expiry.rewind();
        self.orphans.repeat();
        self.purge.repeat(ctx);
        self.tables.leases.resume(&mut self.requests.tasks);
        self.run_tasks(state, ctx);
        self.schedule_expiry(state, ctx);
    }

    /// Ends a task that needs the damaged row `key`. Background work continues without that key.
    pub(super) fn fail_task(&mut self, ctx: &mut ReplicaContext<'_>, task: Task, key: &Key) {
        let tasks = &mut self.requests.tasks;
        match task.job {
            Job::Request(queued) => ctx.refuse(queued.handle, DAMAGED),
            Job::Index(_, IndexPurpose::Revoke { queued, .. }) => {
                ctx.refuse(queued.handle, DAMAGED);
            }
            Job::Upkeep(upkeep, key) => tasks.unschedule(upkeep, key),
            Job::Index(mut entries, purpose) => {
                entries.retain(|entry| entry.key != *key);
                tasks.enqueue(Job::Index(entries, purpose));
            }
            Job::Purge(mut keys) => {
                keys.retain(|other| other != key);
                tasks.enqueue(Job::Purge(keys));
            }
            Job::Evict(mut victims) => {
                victims.retain(|victim| victim.key != *key);
                tasks.enqueue(Job::Evict(victims));
            }
        }
    }
}
