//! `memory_budget`: its validation, its default, and its division within a durable server.
//!
//! ```text
//!   a worker's budget = RESERVED + rest
//!   rest:  3/8 block cache | 1/2 memtables | 1/8 watch history
//! ```
//!
//! There are two memtables during a checkpoint. Each covers up to `checkpoint_log` plus the allowed
//! lag, and takes at most twice as much memory as that log. So each of the two gets 1/16.

use super::error::ConfigError;
use super::section::{TomlSection, size_text};
use super::{CHECKPOINT_LOG, ClusterConfig, Engine, ServerConfig};

const KEY: &str = "memory_budget";

/// The smallest budget of a worker.
const WORKER_BUDGET_MIN: u64 = 128 << 20;

/// For the memory of a worker that no setting controls: size samples, deduplication, buffers, and
/// freed memory. The allocator keeps that for a second, which was up to 48 MiB during resyncs.
/// The smallest budgets reserve only 5/8 of their size.
const RESERVED: u64 = 128 << 20;

/// By default, the servers of a host use 1/`HOST_SHARE` of its memory. The rest is left to the page
/// cache, which also serves their reads.
const HOST_SHARE: u64 = 4;

/// The assumed memory of a host that does not report it.
const HOST_BYTES_ASSUMED: u64 = 4 << 30;

/// The memory of one worker, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct WorkerMemory {
    /// The worker's share of the server's budget.
    pub budget: u64,
    /// The smallest share that leaves enough room for a busy worker, and for the largest values.
    pub recommended: u64,
    /// The block cache.
    pub cache: u64,
    /// The growth of the log at which a checkpoint is due.
    pub checkpoint_log: u64,
    /// How much further the log may grow while a checkpoint is in progress.
    pub checkpoint_lag: u64,
    pub watch_history: u64,
}

/// Parses `memory_budget`.
pub(super) fn memory_budget(
    cluster: &TomlSection<'_>,
    engine: Engine,
    servers: &[ServerConfig],
) -> Result<Option<u64>, ConfigError> {
    let workers = servers.iter().map(|it| it.workers.len()).max().unwrap_or(1);
    let least = WORKER_BUDGET_MIN * workers as u64;
    let wrong = |problem: &str, form: &str| {
        let least = size_text(least);
        let each = size_text(WORKER_BUDGET_MIN);
        let remedy = format!("use {form} of at least {least:?} ({each} for each worker)");
        cluster.error_at(KEY, problem, remedy)
    };
    let invalid =
        |_| wrong("invalid size", "a whole number with the unit MiB, GiB or TiB, and a size");
    match cluster.capacity(KEY).map_err(invalid)? {
        Some(_) if engine == Engine::Memory => Err(cluster.error_at(
            KEY,
            "the in-memory engine has no memory budget",
            "remove this line, and limit the data with `memory_capacity` in [[server]]",
        )),
        Some(bytes) if bytes < least => Err(wrong("too small", "a size")),
        budget => Ok(budget),
    }
}

impl ClusterConfig {
    /// The memory budget of each server in bytes, if the file sets one.
    #[must_use]
    pub fn memory_budget(&self) -> Option<u64> {
        self.memory_budget
    }

    /// Divides the budget of `server`, whose host or cgroup has `host_bytes` of memory. The default
    /// budget overrides no setting of the file, and leaves the watch history as it is.
    #[must_use]
    #[doc(hidden)]
    pub fn worker_memory(&self, server: &ServerConfig, host_bytes: Option<u64>) -> WorkerMemory {
        let shared = host_bytes.unwrap_or(HOST_BYTES_ASSUMED) / HOST_SHARE;
        let of_server = self.memory_budget.unwrap_or_else(|| shared / self.servers_on_host(server));
        let budget = (of_server / server.workers.len().max(1) as u64).max(WORKER_BUDGET_MIN);
        let eighth = (budget - RESERVED.min(budget / 8 * 5)) / 8;
        // Whole MiB, because the log's files have half of this size.
        let log_max = eighth / 2 / (1 << 20) * (1 << 20);
        let checkpoint_log = match (self.checkpoint_log, self.memory_budget) {
            (Some(bytes), None) => u64::from(bytes),
            _ => log_max.min(self.checkpoint_log().into()),
        };
        let history = self.server_limits().watch_history_bytes_max as u64;
        let history_min = 3 * u64::from(self.inline_bytes_max);
        let history_max = eighth.max(history_min);
        WorkerMemory {
            budget,
            recommended: RESERVED + RESERVED.max(8 * history_min),
            // The allocator rounds a block of a little over 4 KiB up to 5 KiB.
            cache: 3 * eighth / 5 * 4,
            checkpoint_log,
            // Small checkpoints get the lag of default ones, so that they do not slow writes down.
            checkpoint_lag: checkpoint_log.max(log_max.min(CHECKPOINT_LOG.into())),
            watch_history: self.memory_budget.map_or(history, |_| history.min(history_max)),
        }
    }

    /// The number of servers that share a host with `server`, including itself: those that the same
    /// metaserver spawns, or that advertise the same host.
    fn servers_on_host(&self, server: &ServerConfig) -> u64 {
        let address = |it: &ServerConfig| self.addresses.servers.get(&it.id)?.advertise.first();
        let is_local = |it: &ServerConfig| {
            it.spawn || address(it).and_then(|it| it.ip()).is_some_and(|it| it.ip().is_loopback())
        };
        let host = |it: &ServerConfig| address(it).map(|it| it.at(1));
        let shares =
            |it: &&ServerConfig| host(it) == host(server) || is_local(it) && is_local(server);
        self.servers.iter().filter(shares).count().max(1) as u64
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the parts of a budget fit into it, the default suits the host, and a budget that
    //! cannot work is refused with its remedy.
    //! Method: a file with two servers on one host and a third, with two workers, on another.

    use super::*;

    const MIB: u64 = 1 << 20;

    fn parse(settings: &str) -> Result<ClusterConfig, String> {
        let text = format!(
            "[cluster]\nname = 'a'\n{settings}\n[meta]\nlisten = '10.0.0.1:4'\n\
             client_listen = '10.0.0.1:5'\n[[server]]\nid = 1\nworkers = ['10.0.0.2:6']\n\
             [[server]]\nid = 2\nworkers = ['10.0.0.2:7']\n\
             [[server]]\nid = 3\nworkers = ['10.0.0.3:6', '10.0.0.3:7']\n"
        );
        ClusterConfig::parse(&text, "cluster.toml").map_err(|error| error.to_string())
    }

    /// The budget, cache, checkpoint log, lag and watch history of a server's workers, in MiB.
    fn divided(settings: &str, index: usize, host_mib: u64) -> [u64; 5] {
        let config = parse(settings).expect("the file is valid");
        let it = config.worker_memory(&config.servers()[index], Some(host_mib * MIB));
        [it.budget, it.cache, it.checkpoint_log, it.checkpoint_lag, it.watch_history]
            .map(|bytes| bytes / MIB)
    }

    #[test]
    fn the_default_budget_is_shared_by_the_servers_and_workers_of_a_host() {
        for index in 0..3 {
            assert_eq!(divided("", index, 16_384), [2_048, 576, 64, 64, 64]);
        }
        assert_eq!(divided("", 0, 256), [128, 14, 3, 3, 64]);
        assert_eq!(divided("checkpoint_log = '256MiB'", 0, 256), [128, 14, 256, 256, 64]);
        assert_eq!(divided("checkpoint_log = '1MiB'", 0, 16_384), [2_048, 576, 1, 64, 64]);
    }

    #[test]
    fn a_configured_budget_limits_the_other_settings() {
        let settings = "memory_budget = '256MiB'\ncheckpoint_log = '1GiB'";
        assert_eq!(divided(settings, 0, 16_384), [256, 38, 8, 8, 16]);
        assert_eq!(divided(settings, 2, 16_384), [128, 14, 3, 3, 6]);
    }

    #[test]
    fn the_recommended_budget_grows_with_the_largest_value() {
        for (settings, mib) in [("", 256), ("[limits]\nvalue_bytes_max = '16MiB'", 512)] {
            let config = parse(settings).expect("the file is valid");
            assert_eq!(config.worker_memory(&config.servers()[0], None).recommended, mib * MIB);
        }
    }

    #[test]
    fn an_unusable_budget_is_refused() {
        for (settings, expected) in [
            ("memory_budget = '255MiB'", "too small; use a size of at least \"256MiB\""),
            ("memory_budget = 1", "and a size of at least \"256MiB\""),
            ("memory_budget = '512MB'", "invalid size; use a whole number with the unit MiB, GiB"),
            ("memory_budget = '1.5GiB'", "invalid size; use a whole number with the unit MiB, GiB"),
            ("memory_budget = '1GiB'\nengine = 'memory'", "`memory_capacity`"),
        ] {
            let error = parse(settings).expect_err("the file is invalid");
            assert!(error.contains("cluster.memory_budget") && error.contains(expected), "{error}");
        }
    }
}
