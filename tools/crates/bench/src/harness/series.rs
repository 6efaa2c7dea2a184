//! The options shared by benchmarks that repeat an action on a cluster.

use clap::Args;
use tandem_config::KEY_SETS;
use tandem_local::ClusterSpec;

/// The number of rounds and the cluster's size.
#[derive(Args, Clone, Copy, Debug)]
pub struct SeriesOptions {
    /// Number of rounds [default: enough for stable results].
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: Option<u16>,
    #[arg(long, default_value_t = KEY_SETS, value_parser = clap::value_parser!(u16).range(1..))]
    pub key_sets: u16,
}

impl SeriesOptions {
    #[must_use]
    pub fn of(rounds: u16, key_sets: u16) -> SeriesOptions {
        SeriesOptions { rounds: Some(rounds), key_sets }
    }

    /// The number of rounds, or `default` if none was given.
    #[must_use]
    pub fn rounds(self, default: u16) -> u16 {
        self.rounds.unwrap_or(default)
    }

    /// The plan of a cluster; with `spawn` the metaserver starts the servers.
    #[must_use]
    pub fn plan(self, spawn: bool) -> ClusterSpec {
        ClusterSpec {
            name: "bench".to_owned(),
            key_sets: self.key_sets,
            spawn,
            ..ClusterSpec::in_memory()
        }
    }
}
