//! The problem of Redis sidecars that have stopped reporting.

use tandem_protocol::message::{Overview, SidecarStatus};

use super::{Problem, ProblemKind};
use crate::status::hosts::{DownHost, server_host_name};
use crate::status::sidecars::{SILENT_REMEDY, describe_silent};

/// The sidecars on `hosts` have no problem of their own, unless no other sidecar is running.
pub fn find(overview: &Overview, hosts: &[DownHost]) -> Option<Problem> {
    let (kind, id) = (ProblemKind::SidecarsSilent, "sidecars");
    if overview.sidecars.iter().all(|it| it.is_silent) {
        let summary = describe_silent(overview.sidecars.iter())?;
        let summary = format!("{summary} No other sidecar is reporting.");
        return Some(Problem::critical(kind, id, summary, SILENT_REMEDY));
    }
    let is_alone = |sidecar: &&SidecarStatus| {
        let mut servers = hosts.iter().flat_map(|host| &host.servers);
        !servers.any(|&it| server_host_name(overview, it) == Some(sidecar.report.host.as_str()))
    };
    let summary = describe_silent(overview.sidecars.iter().filter(is_alone))?;
    Some(Problem::warning(kind, id, summary, SILENT_REMEDY))
}
