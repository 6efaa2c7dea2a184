//! Counters that show how much a run exercised each feature.

/// The counters. Client operations count only if they completed with a result.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Count {
    /// Changes delivered to watchers.
    WatchEvents,
    /// Keys delivered in the state listing of a watch.
    WatchListedKeys,
    WatchRestarts,
    /// Restarts in worlds with ample watch history, other than after the loss of a key set.
    WatchRestartsWithAmpleHistory,
    /// Watches that were dropped and resumed from a saved position.
    WatchResumes,
    Transactions,
    Updates,
    /// Successful `cas` operations on a remembered revision.
    RevisionSwaps,
    /// Writes that a primary acknowledged before they were committed.
    PrimaryOnlyWrites,
    /// Primary-only writes that only a `[[keys]]` rule requested.
    PrimaryOnlyWritesByRule,
    /// Primary-only writes that were never committed.
    PrimaryOnlyWritesLost,
    /// Reads that returned a primary-only write before its commit.
    UncommittedReads,
    ConfirmedReads,
    /// Workers that were idle at the end of an idle period.
    IdleWorkers,
    /// Requests to drain, scale, or change the number of replicas.
    Moves,
    Takeovers,
    /// Writes that a full server refused.
    WritesRefusedForSpace,
    DisksPutBack,
    Rebuilds,
    /// Rebuilds that gave up key sets (`--without`).
    RebuildsWithLoss,
    Recovers,
    Revives,
    /// Key sets that continued with all their data in a higher loss epoch.
    Raises,
    /// Versions of the cluster settings that became durable.
    SettingsVersions,
}

impl Count {
    pub const ALL: [Count; 24] = [
        Count::WatchEvents,
        Count::WatchListedKeys,
        Count::WatchRestarts,
        Count::WatchRestartsWithAmpleHistory,
        Count::WatchResumes,
        Count::Transactions,
        Count::Updates,
        Count::RevisionSwaps,
        Count::PrimaryOnlyWrites,
        Count::PrimaryOnlyWritesByRule,
        Count::PrimaryOnlyWritesLost,
        Count::UncommittedReads,
        Count::ConfirmedReads,
        Count::IdleWorkers,
        Count::Moves,
        Count::Takeovers,
        Count::WritesRefusedForSpace,
        Count::DisksPutBack,
        Count::Rebuilds,
        Count::RebuildsWithLoss,
        Count::Recovers,
        Count::Revives,
        Count::Raises,
        Count::SettingsVersions,
    ];

    /// The name in summaries.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Count::WatchEvents => "watch_events",
            Count::WatchListedKeys => "watch_listed_keys",
            Count::WatchRestarts => "watch_restarts",
            Count::WatchRestartsWithAmpleHistory => "watch_restarts_with_ample_history",
            Count::WatchResumes => "watch_resumes",
            Count::Transactions => "transactions",
            Count::Updates => "updates",
            Count::RevisionSwaps => "revision_swaps",
            Count::PrimaryOnlyWrites => "primary_only_writes",
            Count::PrimaryOnlyWritesByRule => "primary_only_writes_by_rule",
            Count::PrimaryOnlyWritesLost => "primary_only_writes_lost",
            Count::UncommittedReads => "uncommitted_reads",
            Count::ConfirmedReads => "confirmed_reads",
            Count::IdleWorkers => "idle_workers",
            Count::Moves => "moves",
            Count::Takeovers => "takeovers",
            Count::WritesRefusedForSpace => "writes_refused_for_space",
            Count::DisksPutBack => "disks_put_back",
            Count::Rebuilds => "rebuilds",
            Count::RebuildsWithLoss => "rebuilds_with_loss",
            Count::Recovers => "recovers",
            Count::Revives => "revives",
            Count::Raises => "raises",
            Count::SettingsVersions => "settings_versions",
        }
    }
}

/// A value for each counter.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counts([u64; Count::ALL.len()]);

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
