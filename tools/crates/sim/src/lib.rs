//! Deterministic simulation: the production state machines with seeded clocks, links, disks and
//! faults.
//!
//! ```text
//!      event queue (true time)
//!           | event
//!           v
//!   World::step -> a machine's handle -> effects -> more events
//!                        |                  |
//!                        +---- facts -------+--> invariants, then the ground truth
//! ```
//!
//! | Module | Subject |
//! |---|---|
//! | `world` | the event loop, nodes, clocks and processes |
//! | `network`, `storage` | the simulated connections and disks |
//! | `clients` | sessions, coordinators, watchers and their workload |
//! | `majority` | metaservers that commit by majority |
//! | `faults` | fault injection |
//! | `oracle` | the facts of a run, and the sequential specification |
//! | `invariants` | the properties that are checked against those facts |
//! | `stats`, `trace` | coverage, counters and the record of a run |
//! | `random` | drivers that derive a world and its faults from a seed |
//!
//! A seed determines a run, input by input. `simulate` draws a world and its faults from a seed.
//! The transcripts of `tests/scenarios` script a quiet world by hand.

pub mod clients;
pub mod faults;
pub mod invariants;
pub mod majority;
mod named_enum;
pub mod network;
pub mod oracle;
pub mod random;
pub mod rng;
pub mod stats;
pub mod storage;
pub mod trace;
pub mod world;

pub use random::maintenance::simulate_maintenance;
pub use random::{SimulationOptions, SimulationReport, simulate, simulate_with};
pub use world::World;

use std::fmt;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::message::KeyRules;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::ServerId;

use network::NetworkSettings;
use world::clock::Rates;

/// Identifies a process within a run. A restart creates a new process.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Process(pub u32);

/// The size of a replica's change log. It is so small that some copy runs are incremental, and
/// others are full.
pub(crate) const TRAIL_BYTES_MAX: usize = 512;

/// Identifies a client of the world, counting from 0.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ClientId(pub u16);

/// A simulated host.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Node {
    /// The active metaserver.
    Meta,
    /// A former active metaserver that has not learned of the takeover yet.
    Deposed,
    Server(ServerId),
    Client(ClientId),
    /// One of the metaservers that commit by majority, whether it is active or not.
    Metaserver(MetaserverId),
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Node::Meta => f.write_str("meta"),
            Node::Deposed => f.write_str("old meta"),
            Node::Server(server) => write!(f, "{server}"),
            Node::Client(client) => write!(f, "c{}", client.0),
            Node::Metaserver(id) => write!(f, "m{id}"),
        }
    }
}

/// The parameters of a world.
#[derive(Clone, Debug)]
pub struct WorldSettings {
    pub servers: u16,
    pub copies: u16,
    pub key_sets: u16,
    pub min_write_copies: u16,
    pub timing: Timing,
    /// The limits of servers. `min_write_copies` above overrides the field of the same name.
    pub limits: ServerLimits,
    /// The metaserver spawns the servers, and sees their processes exit.
    pub spawn: bool,
    /// Servers keep their log and store across restarts.
    pub durable: bool,
    pub network: NetworkSettings,
    /// How long the metaserver's disk takes to make records durable.
    pub disk_min: Span,
    pub disk_max: Span,
    /// The longest latency of a store operation; zero means synchronous completion.
    pub store_max: Span,
    /// This many store reads in a million take long, and return the state at their completion.
    pub slow_reads_ppm: u64,
    pub rates: Rates,
    /// Timers fire up to this late.
    pub tick_late: Span,
    /// A server that is down for this long is replaced in the targets of key sets.
    pub replace_after: Span,
    /// See `MetaOptions::crash_backoff`.
    pub crash_backoff: Span,
    /// The delay before a process that the metaserver refused is restarted.
    pub restart_after: Span,
    /// Workers become idle after this; none = never.
    pub idle_after: Option<Span>,
    /// The `[[keys]]` entries of `cluster.toml`.
    pub key_rules: KeyRules,
}

impl WorldSettings {
    /// A quiet world: exact clocks, constant network latency and synchronous stores.
    #[must_use]
    pub fn quiet(servers: u16, copies: u16, key_sets: u16) -> WorldSettings {
        WorldSettings {
            servers,
            copies,
            key_sets,
            min_write_copies: 1,
            timing: Timing::default(),
            limits: ServerLimits { primary_only_ops_max: 0, ..ServerLimits::default() },
            spawn: false,
            durable: false,
            network: NetworkSettings::quiet(),
            disk_min: Span::from_micros(500),
            disk_max: Span::from_micros(500),
            store_max: Span::ZERO,
            slow_reads_ppm: 0,
            rates: Rates::Exact,
            tick_late: Span::ZERO,
            replace_after: Span::from_millis(2_000),
            crash_backoff: Span::ZERO,
            restart_after: Span::from_millis(300),
            idle_after: None,
            key_rules: KeyRules::default(),
        }
    }
}
