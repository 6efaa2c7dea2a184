//! Counters that show how much a run exercised each feature.

use crate::named_enum::named_enum;

named_enum! {
    /// The counters. Client operations count only if they completed with a result.
    #[derive(Clone, Copy, Debug, Eq, PartialEq)]
    pub enum Count {
        /// Changes delivered to watchers.
        WatchEvents = "watch_events",
        /// Keys delivered in the state listing of a watch.
        WatchListedKeys = "watch_listed_keys",
        WatchRestarts = "watch_restarts",
        /// Restarts in worlds with ample watch history, other than after the loss of a key set.
        WatchRestartsWithAmpleHistory = "watch_restarts_with_ample_history",
        /// Watches that were dropped and resumed from a saved position.
        WatchResumes = "watch_resumes",
        /// Instants that a round of holds has read, as a backup does.
        BackupCuts = "backup_cuts",
        /// Ordered cuts that an archiver has found.
        ArchiveCuts = "archive_cuts",
        Transactions = "transactions",
        Updates = "updates",
        /// Successful `cas` operations on a remembered revision.
        RevisionSwaps = "revision_swaps",
        /// Writes that a primary acknowledged before they were committed.
        PrimaryOnlyWrites = "primary_only_writes",
        /// Primary-only writes that only a `[[keys]]` rule requested.
        PrimaryOnlyWritesByRule = "primary_only_writes_by_rule",
        /// Primary-only writes that were never committed.
        PrimaryOnlyWritesLost = "primary_only_writes_lost",
        /// Reads that returned a primary-only write before its commit.
        UncommittedReads = "uncommitted_reads",
        ConfirmedReads = "confirmed_reads",
        /// Workers that were idle at the end of an idle period.
        IdleWorkers = "idle_workers",
        /// Requests to drain, scale, or change the number of replicas.
        Moves = "moves",
        UnreachablePeerReports = "unreachable_peer_reports",
        /// Takeovers by a standby that shares the store.
        Takeovers = "takeovers",
        /// Terms that a majority has elected after the first one.
        MajorityTakeovers = "majority_takeovers",
        /// Those that began while the previous term's `MetaServer` still ran.
        OverlappingTerms = "overlapping_terms",
        /// Takeovers that were checked in an idle cluster.
        IdleTakeovers = "idle_takeovers",
        MetaserverDisksLost = "metaserver_disks_lost",
        MetaserverDisksPutBack = "metaserver_disks_put_back",
        /// Completed changes of the voters, including replacements of lost disks.
        VoterChanges = "voter_changes",
        /// Metaservers that trusted their disks without hearing from all others.
        StartupCheckTimeouts = "startup_check_timeouts",
        /// Writes that a full server refused.
        WritesRefusedForSpace = "writes_refused_for_space",
        DisksPutBack = "disks_put_back",
        LogsDamaged = "logs_damaged",
        DamagedRanges = "damaged_ranges",
        RepairedRanges = "repaired_ranges",
        RangesLostOnAllMembers = "ranges_lost_on_all_members",
        /// Requests that failed because no member had their keys.
        DamagedRefusals = "damaged_refusals",
        /// Chunks with which a resync passed damage on.
        DamagedChunks = "damaged_chunks",
        /// Pages of complete comparisons.
        ComparedPages = "compared_pages",
        DivergedPages = "diverged_pages",
        Rebuilds = "rebuilds",
        /// Rebuilds that gave up key sets (`--without`).
        RebuildsWithLoss = "rebuilds_with_loss",
        Recovers = "recovers",
        Revives = "revives",
        /// Key sets that continued with all their data in a higher loss epoch.
        Raises = "raises",
        /// Versions of the cluster settings that became durable.
        SettingsVersions = "settings_versions",
        /// Store reads that completed after later ones.
        SlowReads = "slow_reads",
        ResyncPauses = "resync_pauses",
        /// Requests that arrived after their retries, or again after their replies.
        LateRequests = "late_requests",
        /// Transaction records that committed.
        CrossShardCommits = "cross_shard_commits",
        /// Read-only transactions on several key sets.
        CrossShardReads = "cross_shard_reads",
        CrossShardFailedConditions = "cross_shard_failed_conditions",
        CrossShardUnknownOutcomes = "cross_shard_unknown_outcomes",
        /// Validations of read-only transactions that found a change.
        FailedValidations = "failed_validations",
        /// Prepares that could not wait for a lock.
        LockConflicts = "lock_conflicts",
        /// Requests that arrived while an intent had an exclusive lock on one of their keys.
        RequestsForLockedKeys = "requests_for_locked_keys",
        DiscardedIntents = "discarded_intents",
        CoordinatorCrashes = "coordinator_crashes",
        CoordinatorPauses = "coordinator_pauses",
        /// Raises of an abort watermark.
        RecoveryAborts = "recovery_aborts",
        /// Queries that found a transaction record.
        RecoveryCommits = "recovery_commits",
        /// Commits that failed because recovery had aborted their attempt.
        CommitsAfterAbort = "commits_after_abort",
        /// Primaries that opened while their key set had intents.
        OpeningsWithIntents = "openings_with_intents",
        OpeningsWithLeases = "openings_with_leases",
        /// Keys that were deleted at their deadline.
        ExpiredKeys = "expired_keys",
        /// Keys of caches that were deleted before their deadline, or without one.
        EvictedKeys = "evicted_keys",
        Renewals = "renewals",
        ExpiredLeases = "expired_leases",
        /// Keys that were deleted with a lease of another key set.
        KeysDeletedByRemoteLeases = "keys_deleted_by_remote_leases",
        /// Locks that went to a contender that had waited.
        GrantsToWaiters = "grants_to_waiters",
        /// Random cuts that had to be moved to become consistent.
        CutsMoved = "cuts_moved",
        /// Headers of collections that committed.
        CollectionWrites = "collection_writes",
        /// Intents that contained pages.
        IntentsWithPages = "intents_with_pages",
        /// Collections with pages that a string replaced, or that expired or ended with their
        /// lease.
        OverwrittenCollections = "overwritten_collections",
        ExpiredCollections = "expired_collections",
        /// Fields of hashes that were deleted at their deadline.
        ExpiredFields = "expired_fields",
        /// Entries that deleted the pages of a garbage row.
        GarbageDeletions = "garbage_deletions",
        OpeningsWithGarbage = "openings_with_garbage",
        /// Blocking pops that got an element.
        BlockingPops = "blocking_pops",
        DeliveredMessages = "delivered_messages",
        /// Records of staged transactions that committed.
        StagedTransactions = "staged_transactions",
        StagedParts = "staged_parts",
        UploadedPieces = "uploaded_pieces",
        /// Intents with parts that were discarded.
        AbortedStagings = "aborted_stagings",
        /// Uploads and stages that found the primary's state different, as after a failover.
        InterruptedStagings = "interrupted_stagings",
        OpeningsWithParts = "openings_with_parts",
        /// Primaries that opened between two parts of a resolution.
        OpeningsWithPartlyAppliedIntents = "openings_with_partly_applied_intents",
        /// Reads that reserved their keys.
        Reservations = "reservations",
        /// Batches that failed because an older transaction had reserved one of their keys.
        YieldsToReservations = "yields_to_reservations",
        /// Entries that gave a key the pages of another key.
        MovedCollections = "moved_collections",
        /// Key sets that had to recover in spite of lasting faults.
        RecoveriesUnderFaults = "recoveries_under_faults",
        /// Key sets that lasting faults left without a placement, and whose obstacle was reported.
        ObstaclesNamed = "obstacles_named",
        /// Resyncs that were made to take longer than the period of their learner's disk stalls.
        StalledResyncs = "stalled_resyncs",
        /// Replies to Redis clients, including errors.
        RedisReplies = "redis_replies",
        /// Replies of `TRYAGAIN` or `UNCERTAIN`.
        RedisFailures = "redis_failures",
        /// Redis clients that disconnected while they were blocked.
        RedisDisconnects = "redis_disconnects",
        /// Transactions of a sidecar with commands of several connections.
        RedisSharedCommits = "redis_shared_commits",
        /// Staged transactions of a sidecar that reached their commit.
        RedisStagedCommits = "redis_staged_commits",
        /// Reads of a sidecar that reserve their keys.
        RedisReservations = "redis_reservations",
        /// Moves of collections in the batches of a sidecar.
        RedisMoves = "redis_moves",
        /// Keys that an importer read from its source again.
        RedisImportRepairs = "redis_import_repairs",
        /// Writes after which a caching client got an invalidation.
        RedisInvalidations = "redis_invalidations",
        /// Commands that a user was refused on another user's key.
        RedisDenials = "redis_denials",
        /// Calls that returned the version of a function that was just loaded.
        RedisFunctionCalls = "redis_function_calls",
        /// Subscribers that another sidecar counted.
        RedisSubscribersCounted = "redis_subscribers_counted",
        /// Events of a namespace that a client received after an earlier one.
        RedisOrderedEvents = "redis_ordered_events",
        /// Namespaces that were empty after they had been deleted and created again.
        RedisNamespacesReplaced = "redis_namespaces_replaced",
        /// Restores that gave a namespace its own saved keys, or those of a deleted namespace.
        RedisRestoresInPlace = "redis_restores_in_place",
        RedisRestoresOfDeleted = "redis_restores_of_deleted",
        /// Attempts of such a restore that failed, and were repeated.
        RedisRestoresInterrupted = "redis_restores_interrupted",
        /// Keys of deleted namespaces that a primary deleted.
        PurgedKeys = "purged_keys",
        /// Replies to `KEYS`, `RANDOMKEY` and `DBSIZE`, and complete iterations of `SCAN`.
        RedisListings = "redis_listings",
        /// Scripts that were long enough for unread deletes, and succeeded.
        RedisLongScripts = "redis_long_scripts",
        /// Keys that a full primary let the consumer of a queue write.
        DrainingWrites = "draining_writes",
        /// Writes of paged strings.
        PagedStrings = "paged_strings",
        /// Acknowledged pushes of elements that need extents.
        LongElements = "long_elements",
        /// Scripts that ran next to a primary, and those that it declined.
        FinishedScripts = "finished_scripts",
        DeclinedScripts = "declined_scripts",
        ExecutorCrashes = "executor_crashes",
        SidecarCrashes = "sidecar_crashes",
        /// Sets of Redis keys whose final state was checked, because no data was lost.
        RedisRoundsChecked = "redis_rounds_checked",
    }
}

/// A value for each counter.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Counts([u64; Count::ALL.len()]);

impl Default for Counts {
    fn default() -> Counts {
        Counts([0; Count::ALL.len()])
    }
}

impl Counts {
    #[must_use]
    pub fn of(&self, count: Count) -> u64 {
        self.0[count as usize]
    }

    pub fn add(&mut self, count: Count, amount: u64) {
        self.0[count as usize] += amount;
    }

    pub fn merge(&mut self, other: &Counts) {
        for count in Count::ALL {
            self.add(count, other.of(count));
        }
    }
}
