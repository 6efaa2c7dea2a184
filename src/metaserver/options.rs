//! The options that a metaserver is started with.

use std::collections::BTreeMap;

use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{ClusterId, ServerId};

/// The startup options of a metaserver. They do not change while it runs.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct MetaOptions {
    pub timing: Timing,
    /// The servers in `cluster.toml`, each with whether the metaserver spawns it. Stored cluster
    /// settings override this list, `zones` and `elastic`.
    pub servers: Vec<(ServerId, bool)>,
    /// The zone of each server that has one.
    pub zones: BTreeMap<ServerId, u16>,
    /// Every server holds a replica of every key set, regardless of the number of servers.
    pub everywhere: bool,
    pub elastic: ElasticSettings,
    /// The number of key sets of a new cluster. An existing cluster uses its durable state.
    pub key_sets: u16,
    /// The replication factor of a new cluster. An existing cluster uses its durable state.
    pub copies: u16,
    /// A key set with fewer members than this rejects writes.
    pub min_write_copies: u16,
    /// The maximum number of key sets that are copied to one learner concurrently.
    pub copies_max: usize,
    /// Servers persist their data, so a dead server may return with its replicas.
    pub durable: bool,
    /// The servers' space thresholds, used to predict the effect of a move.
    pub thresholds: SpaceThresholds,
    /// How long a server may be down before its replicas are reassigned.
    pub replace_after: Span,
    /// How long a server waits for its primary roles after its second recent crash. Each further
    /// crash doubles the time, and zero disables the backoff.
    pub crash_backoff: Span,
    /// The cluster ID to use if the durable state is empty. The caller generates it.
    pub new_cluster: ClusterId,
    /// Unix time minus the monotonic clock, in milliseconds.
    pub wall_ahead_ms: u64,
}

/// A disk can stall for seconds and recover, so a short `replace_after` must not end a copy.
const STALL_TIMEOUT_MIN: Span = Span::from_millis(10_000);

impl MetaOptions {
    /// How long a copy or a handover may make no progress before it gets a second choice (rule 80).
    #[must_use]
    pub fn stall_timeout(&self) -> Span {
        let shortest = STALL_TIMEOUT_MIN.max(self.timing.stuck());
        self.replace_after.clamp(shortest, self.timing.stall_timeout_max())
    }

    /// The Unix time at `now`, in milliseconds.
    pub(crate) fn unix_ms(&self, now: Time) -> u64 {
        self.wall_ahead_ms + now.0 / 1_000_000
    }
}
