//! The reads that a primary has sent to its store, and the purpose of each.

use std::collections::VecDeque;

use tandem_protocol::system::PageKey;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Op, RequestHandle, Revision};

use super::queue::QueuedRequest;
use crate::effect::{ReadToken, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::primary::resync::ChunkRead;
use crate::replica::primary::task::Ticket;

/// The purpose of a read. The type is kept small, because every `get` moves it several times.
///
/// `started_at` is the commit point when the read started.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum PendingStoreRead {
    /// A client's read of one key.
    Point { handle: RequestHandle, kind: PointRead, deadline: Time, started_at: Op },
    /// A client's range read.
    Scan { queued: Box<QueuedRequest>, started_at: Op },
    /// A client's count of the keys.
    Count { queued: Box<QueuedRequest>, started_at: Op },
    /// The row with this index of a task.
    TaskRow { ticket: Ticket, row: usize },
    /// A page of a collection, for a task.
    TaskPage { ticket: Ticket },
    /// The last page that this garbage row lists.
    GarbagePage(Box<PageKey>),
    /// A page of a revoked lease's index rows.
    RevokedKeys { queued: Box<QueuedRequest> },
    /// The key of a new long poll, which waits only if the key still has this revision.
    PolledKey { seen: Option<Revision> },
    /// The next rows of the TTL index.
    DueRows,
    /// Index rows that may be stale.
    GarbageCandidates,
    /// Index rows or keys of a cache.
    EvictionCandidates,
    /// Keys that may belong to deleted namespaces.
    NamespaceKeys,
    /// The next row of the lease index.
    OrphanSearch,
    /// The next keys with the reserved prefix, in a key set of format 1.
    ReservedKeys,
    /// A chunk of a full resync, after this key.
    RangeChunk { chunk: ChunkRead, after: Option<Key> },
    /// A chunk of an incremental resync.
    DeltaChunk { chunk: ChunkRead },
}

/// The commands that read one key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum PointRead {
    Get,
    GetWithTtl,
    Stat,
}

/// The reads in progress, ordered by token.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PendingStoreReads {
    reads: VecDeque<(ReadToken, PendingStoreRead)>,
}

impl PendingStoreReads {
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Registers a read, and returns the token for its `StoreRead`.
    pub fn start(&mut self, ctx: &mut ReplicaContext<'_>, read: PendingStoreRead) -> ReadToken {
        let token = ctx.counters.next_read();
        self.reads.push_back((token, read));
        token
    }

    /// Reads one key.
    #[inline]
    pub fn get(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        key: Key,
        read: PendingStoreRead,
    ) {
        let token = self.start(ctx, read);
        ctx.effect(StoreRead::Get { set, token, key });
    }

    /// The purpose of a read in progress.
    pub fn purpose(&self, token: ReadToken) -> Option<&PendingStoreRead> {
        let index = self.reads.binary_search_by_key(&token, |&(it, _)| it).ok()?;
        Some(&self.reads[index].1)
    }

    /// Removes a read that the store has completed.
    pub fn finish(&mut self, token: ReadToken) -> Option<PendingStoreRead> {
        if let Some((_, read)) = self.reads.pop_back_if(|(last, _)| *last == token) {
            return Some(read);
        }
        if let Some((_, read)) = self.reads.pop_front_if(|(first, _)| *first == token) {
            return Some(read);
        }
        let index = self.reads.binary_search_by_key(&token, |&(it, _)| it).ok()?;
        self.reads.remove(index).map(|(_, read)| read)
    }

    /// The number of counts in progress.
    pub fn counts(&self) -> usize {
        self.reads.iter().filter(|(_, read)| matches!(read, PendingStoreRead::Count { .. })).count()
    }

    pub fn has_garbage_read(&self) -> bool {
        self.reads.iter().any(|(_, read)| matches!(read, PendingStoreRead::GarbagePage(_)))
    }

    /// The oldest read of a row or page that a request waits for. Counts and ranges may take long.
    pub fn oldest_lookup(&self) -> Option<ReadToken> {
        use PendingStoreRead::{Point, TaskPage, TaskRow};
        let mut reads = self.reads.iter();
        let oldest =
            reads.find(|it| matches!(it.1, Point { .. } | TaskRow { .. } | TaskPage { .. }));
        oldest.map(|&(token, _)| token)
    }

    pub(super) fn has_client_reads(&self) -> bool {
        self.reads.iter().any(|(_, read)| read.handle().is_some())
    }

    pub(super) fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        self.reads.into_iter().filter_map(|(_, read)| read.handle())
    }
}

impl PendingStoreRead {
    /// The request that waits for this read. That of a `TaskRow` is in its task.
    fn handle(&self) -> Option<RequestHandle> {
        match self {
            PendingStoreRead::Point { handle, .. } => Some(*handle),
            PendingStoreRead::Scan { queued, .. }
            | PendingStoreRead::Count { queued, .. }
            | PendingStoreRead::RevokedKeys { queued } => Some(queued.handle),
            PendingStoreRead::TaskRow { .. }
            | PendingStoreRead::TaskPage { .. }
            | PendingStoreRead::GarbagePage(_)
            | PendingStoreRead::PolledKey { .. }
            | PendingStoreRead::DueRows
            | PendingStoreRead::GarbageCandidates
            | PendingStoreRead::EvictionCandidates
            | PendingStoreRead::NamespaceKeys
            | PendingStoreRead::OrphanSearch
            | PendingStoreRead::ReservedKeys
            | PendingStoreRead::RangeChunk { .. }
            | PendingStoreRead::DeltaChunk { .. } => None,
        }
    }
}
