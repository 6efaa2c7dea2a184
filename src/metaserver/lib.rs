//! The metaserver's state machine: the authority on which servers hold each key set.
//!
//! ```text
//!   input --> coordinator --> component --> ledger (dirty rows) --> Persist --+
//!                 |                    +--> outbox (held effects) <-----------+ Persisted
//!   Tick --> pass: detector --> registry --> placement --> repair
//! ```
//!
//! Two ideas shape it. First, nothing is announced before it is durable (rule 4). Second, it is a
//! reconciliation loop: each pass compares the durable configurations and targets with the servers'
//! reports, and takes the next step. So a restart in any step resumes automatically.
//!
//! Safety depends only on the compare-and-set of epochs and on proofs of death. Suspicions, which
//! depend on clocks, only determine when the metaserver asks.
//!
//! [`MetaServer`], in `coordinator/`, owns these components. Each has private state. It can write
//! the ledger and the outbox, and can read the other components that it is passed (`context`).
//!
//! | module | type | responsibility |
//! |---|---|---|
//! | `state/` | `Ledger`, `Outbox` | the durable rows; effects that wait for them |
//! | `registry/` | `Registry` | membership, incarnations, links, admission of restarted servers |
//! | `detector/` | `FailureDetector` | heartbeats, timeouts and suspicions |
//! | `placement/` | `Placement` | which servers should hold each key set |
//! | `repair/` | `Repair` | invalidate, copy-primary, copy-secondary and resume; data loss |
//! | `scheduler/` | `Scheduler` | when a pass runs, and which key sets it examines |
//! | `spawner` | `ServerSpawner` | the processes of servers that the metaserver starts |
//! | `settings` | `SettingsSync` | versioned cluster settings and revocations |
//! | `format` | | when the format version is raised |
//! | `clock` | `TtlClockRelay` | the TTL clock |
//! | `wall_clocks` | `WallClocks` | the skew of the hosts' clocks, and the start of the TTL clock |
//! | `raise` | `RevisionRaise` | raising revisions before a restore |
//! | `catch_up` | `OutdatedStateCatchUp` | recovering outdated state |
//! | `rebuild/` | `RebuildRound` | recovering lost state |
//! | `stop` | `ClusterStop` | a planned stop of the whole cluster |
//!
//! `announce`, `status` and `obstacles` have no state: they turn the components' state into updates
//! and replies. `replication` has the overrides of `admin set`, whose state is in the ledger.
//! `majority/` is a separate state machine, which replicates the rows among several metaservers.
//! `sidecars/` is another, which keeps the reports of the Redis sidecars.

mod announce;
mod catch_up;
mod clock;
mod context;
mod coordinator;
mod detector;
pub mod effect;
mod format;
#[cfg(any(test, feature = "harness"))]
pub mod harness;
pub mod majority;
mod obstacles;
mod options;
mod placement;
mod raise;
pub mod rebuild;
mod registry;
mod repair;
mod replication;
mod retry;
mod scheduler;
mod settings;
pub mod sidecars;
mod spawner;
mod state;
mod status;
mod stop;
mod wall_clocks;

#[cfg(test)]
mod tests;

pub use coordinator::MetaServer;
pub use options::MetaOptions;
pub use repair::CRASH_BACKOFF;
