//! The Redis sidecars that have stopped reporting (rule 73).

use std::collections::BTreeSet;

use tandem_protocol::message::{Overview, SidecarStatus};

pub const SILENT_REMEDY: &str =
    "Start the sidecars. If they are running, check that they reach the active metaserver.";

/// Silent sidecars are forgotten after a minute, and only this sentence remains.
pub const NO_SIDECAR: &str = "No Redis sidecar is reporting.";

/// A sentence names this many hosts.
const HOSTS_MAX: usize = 5;

/// Whether the cluster has namespaces, but knows of no sidecar that could serve them.
#[must_use]
pub fn has_no_sidecar(overview: &Overview) -> bool {
    overview.sidecars.is_empty() && !overview.namespaces.is_empty()
}

/// One sentence about the silent ones of `sidecars`, if there are any. The host names come from
/// clients, so they are escaped.
pub fn describe_silent<'a>(sidecars: impl Iterator<Item = &'a SidecarStatus>) -> Option<String> {
    let silent = sidecars.filter(|it| it.is_silent);
    let hosts: BTreeSet<&str> = silent.map(|it| it.report.host.as_str()).collect();
    let mut names = Vec::from_iter(hosts.into_iter().take(HOSTS_MAX + 1));
    if let Some(last) = names.get_mut(HOSTS_MAX) {
        *last = "and others";
    }
    let list = names.join(", ");
    (!names.is_empty())
        .then(|| format!("Sidecars have stopped reporting on {}.", list.escape_debug()))
}
