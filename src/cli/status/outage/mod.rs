//! The status of a cluster whose active metaserver does not answer: the processes that answer, the
//! key sets that answer a read, and the remedy.
//!
//! The report states only what this host has observed. The outcome of a client's handshake gives
//! the state of a process, and a server has the view that the last active metaserver sent it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `probe` | dials the metaservers and servers |
//! | `reads` | reads from each key set |
//! | `advice` | derives the diagnosis |
//! | `remedy` | derives the steps to take |
//! | `render` | the text and the JSON |

mod advice;
mod probe;
mod reads;
mod remedy;
mod render;
#[cfg(test)]
mod tests;

use tandem_config::Address;
use tandem_protocol::view::View;

pub use self::probe::investigate;

/// What this host has observed of the cluster.
#[derive(Clone, Debug)]
pub struct Outage {
    /// `None` if the client has only endpoints. It then knows no servers either.
    store: Option<MetaserverStore>,
    metaservers: Vec<ProbedProcess>,
    servers: Vec<ProbedProcess>,
    /// The newest view among the servers. A node's certificate may not read it.
    view: Option<View>,
    /// The metaserver that a standby hears as the active one, if its redirect reveals that.
    reported_active: Option<Address>,
    /// Whether each key set has answered a read. `None` if this client could not try.
    readable: Option<Vec<bool>>,
}

impl Outage {
    /// Whether a standby has answered, so that the cluster's metaservers are not simply silent.
    pub fn has_standby(&self) -> bool {
        self.metaservers.iter().any(|it| it.outcome == ProbeOutcome::Standby)
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum MetaserverStore {
    File,
    Etcd,
    Majority,
}

#[derive(Clone, Debug)]
struct ProbedProcess {
    /// Endpoints and redirects have no IDs.
    id: Option<u16>,
    address: Address,
    /// A server that the metaserver starts.
    is_spawned: bool,
    /// A metaserver that only votes.
    is_witness: bool,
    outcome: ProbeOutcome,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum ProbeOutcome {
    /// The active metaserver, or a registered server.
    Serving,
    Standby,
    /// The process runs but accepts no clients, like a server that has not registered yet.
    NotReady,
    Silent,
    /// The state of the process is unknown, as after an error of DNS or of a certificate.
    Failed(String),
}

impl ProbedProcess {
    fn is_running(&self) -> bool {
        !matches!(self.outcome, ProbeOutcome::Silent | ProbeOutcome::Failed(_))
    }

    fn is_silent(&self) -> bool {
        self.outcome == ProbeOutcome::Silent
    }

    fn has_failed(&self) -> bool {
        matches!(self.outcome, ProbeOutcome::Failed(_))
    }

    fn name(&self, role: &str) -> String {
        self.id.map_or(format!("the {role} at {}", self.address), |id| format!("{role} {id}"))
    }

    fn host(&self) -> String {
        let address = self.address.to_string();
        tandem_server::status::hosts::host_part(&address).to_owned()
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct KeySetCounts {
    total: usize,
    /// The key sets that have answered a read.
    readable: usize,
}
