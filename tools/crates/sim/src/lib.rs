//! The simulator: the production machines in a world of seeded clocks, links, disks and faults.
//!
//! ```text
//!            agenda (true time)
//!               | event
//!               v
//!   World::step -> a machine's handle -> effects -> more events
//!                        |                  |
//!                        +---- facts -------+--> Truth, and the invariants that judge it
//! ```
//!
//! One seed gives one run, input by input. `simulate` draws a whole world and its faults from a
//! seed. The transcripts of `tests/scenarios` script a quiet world by hand. A model checker can
//! choose among `World::enabled` instead of following time.

pub mod agenda;
pub mod calls;
pub mod clients;
pub mod clock;
mod clones;
pub mod counts;
pub mod coverage;
pub mod disk;
pub mod faults;
pub mod features;
pub mod invariants;
mod lineage;
mod links;
mod looks;
mod maintenance;
mod moments;
pub mod network;
pub mod node;
mod perform;
pub mod primary_only;
mod processes;
pub mod random;
mod rebuild;
pub mod repeater;
pub mod rng;
pub mod semantics;
pub mod server_disk;
mod settings;
mod space;
mod standby;
pub mod trace;
pub mod truth;
pub mod watchers;
pub mod workload;
pub mod world;

pub use maintenance::simulate_maintenance;
pub use random::{Options, Report, simulate, simulate_with};
pub use world::World;

use std::fmt;

use tandem_protocol::limits::Limits;
use tandem_protocol::message::KeyRules;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::ServerId;

use clock::Rates;
use network::NetworkSettings;

/// A process that runs a machine, numbered over the whole run: a restart is another process.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Process(pub u32);

/// How many bytes of the latest changes of a key set servers remember. There are so few that some
/// copy runs send only changes, and others everything.
pub(crate) const TRAIL_BYTES_MAX: usize = 512;

/// A client of the world, from 0.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ClientId(pub u16);

/// A place where processes run.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Node {
    /// The active metaserver.
    Meta,
    /// A metaserver that was the active one, and does not know yet that it is not.
    Deposed,
    Server(ServerId),
    Client(ClientId),
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Node::Meta => f.write_str("meta"),
            Node::Deposed => f.write_str("old meta"),
            Node::Server(server) => write!(f, "{server}"),
            Node::Client(client) => write!(f, "c{}", client.0),
        }
    }
}

/// What a world is made of.
#[derive(Clone, Debug)]
pub struct Settings {
    pub servers: u16,
    pub copies: u16,
    pub key_sets: u16,
    pub min_write_copies: u16,
    pub timing: Timing,
    /// The limits of servers. `min_write_copies` above takes the place of theirs.
    pub limits: Limits,
    /// The metaserver starts servers itself and knows when a process is gone.
    pub spawn: bool,
    /// Servers keep log and store over a restart, and recover from them.
    pub durable: bool,
    pub network: NetworkSettings,
    /// How long the metaserver's disk takes to make records durable.
    pub disk_min: Span,
    pub disk_max: Span,
    /// How long a store takes at most; zero = it completes before anything else happens.
    pub store_max: Span,
    pub rates: Rates,
    /// Timers fire up to this late.
    pub tick_late: Span,
    /// A server that stays away for this long is replaced by others in the targets of key sets.
    pub replace_after: Span,
    /// A process that the metaserver refuses starts again after this.
    pub restart_after: Span,
    /// Workers become idle after this; none = never.
    pub idle_after: Option<Span>,
    /// The `[[keys]]` entries of `cluster.toml`.
    pub key_rules: KeyRules,
}

impl Settings {
    /// A quiet world: exact clocks, a steady network, stores that complete at once.
    #[must_use]
    pub fn quiet(servers: u16, copies: u16, key_sets: u16) -> Settings {
        Settings {
            servers,
            copies,
            key_sets,
            min_write_copies: 1,
            timing: Timing::default(),
            limits: Limits { early_ops_max: 0, ..Limits::default() },
            spawn: false,
            durable: false,
            network: NetworkSettings::quiet(),
            disk_min: Span::from_micros(500),
            disk_max: Span::from_micros(500),
            store_max: Span::ZERO,
            rates: Rates::Exact,
            tick_late: Span::ZERO,
            replace_after: Span::from_millis(2_000),
            restart_after: Span::from_millis(300),
            idle_after: None,
            key_rules: KeyRules::default(),
        }
    }
}
