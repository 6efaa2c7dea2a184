//! Fetches the status of a cluster, evaluates its health, and renders it as text.
//!
//! `table` assembles the text from sections, most of which have their own module. The JSON form is
//! in the server crate, because the metaserver's web page uses it too.

mod certificates;
mod cluster;
mod columns;
mod data_size;
mod fetch;
pub mod format;
pub mod integrity;
pub mod losses;
mod metaservers;
pub mod namespaces;
pub mod outage;
mod planned;
mod servers;
pub mod settings;
pub mod shortages;
mod sidecars;
mod table;
#[cfg(test)]
mod tests;
mod transactions;

use tandem_protocol::message::Overview;
use tandem_protocol::status::SetStatus;
use tandem_protocol::view::SetState;
use tandem_server::Exit;
use tandem_server::status::integrity::{damaged_replicas, failing_sets};
use tandem_server::status::reachability::has_unreachable_primary;
use tandem_server::status::slow_disks::hung_member;
use tandem_server::status::{is_available, is_under_replicated};

pub use tandem_server::status::is_ready;
pub use tandem_server::status::json::{self, overview as json};

pub use self::fetch::{fetch, fetch_from};
pub use self::table::{bytes, server_list, summary, table};

/// The health of all key sets as an exit code.
pub fn health(overview: &Overview) -> Exit {
    let sets = &overview.status.sets;
    let is_served = |it: &SetStatus| it.state == SetState::Available && is_available(overview, it);
    if sets.is_empty() || !sets.iter().all(is_served) || has_unreachable_primary(overview) {
        Exit::KeySetsUnavailable
    } else if sets.iter().any(|it| is_under_replicated(overview, it))
        || hung_member(&overview.status, &overview.slow_disks).is_some()
    {
        damage_health(overview).max(Exit::UnderReplicated)
    } else {
        damage_health(overview)
    }
}

/// Damaged keys lack a replica until they are repaired, and are unavailable if they cannot be.
pub fn damage_health(overview: &Overview) -> Exit {
    if !failing_sets(overview).is_empty() {
        Exit::KeySetsUnavailable
    } else if damaged_replicas(overview).next().is_some() {
        Exit::UnderReplicated
    } else {
        Exit::Success
    }
}

/// The exit code of `status`. With `--exit-code`, bad health takes precedence over a missing
/// section.
pub fn exit(overview: &Overview, checks_health: bool) -> Exit {
    match health(overview) {
        bad @ (Exit::UnderReplicated | Exit::KeySetsUnavailable) if checks_health => bad,
        _ if overview.unknown.iter().any(|it| it.is_error) => Exit::Unavailable,
        _ => Exit::Success,
    }
}
