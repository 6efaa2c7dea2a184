//! The Redis sidecars in the status.

use tandem_os::clock;
use tandem_protocol::message::{CertificateValidity, Overview, SidecarStatus};
use tandem_server::status::reachability::{UNREACHABLE_REMEDY, describe};
use tandem_server::status::sidecars::{NO_SIDECAR, SILENT_REMEDY, describe_silent, has_no_sidecar};

use super::certificates::in_days;
use super::columns::Align::{Left, Right};
use super::columns::{self, Column};

const HEADER: [Column; 10] = [
    ("sidecar", Left),
    ("address", Left),
    ("user", Left),
    ("identity", Left),
    ("state", Left),
    ("version", Left),
    ("connections", Right),
    ("commands/s", Right),
    ("errors/min", Right),
    ("certificate", Left),
];

/// One line for each user of each sidecar, and one for each server that sidecars cannot reach.
pub fn table(overview: &Overview) -> String {
    let sidecars = &overview.sidecars;
    if has_no_sidecar(overview) {
        return format!("\n{NO_SIDECAR}\n");
    }
    if sidecars.is_empty() {
        return String::new();
    }
    let now = clock::wall_clock().unix_timestamp();
    let rows = sidecars.iter().map(|SidecarStatus { identity, report, is_silent }| {
        let days = report.certificate.map(|facts| CertificateValidity::days_left(facts.ends, now));
        vec![
            report.host.clone(),
            report.address.clone(),
            report.user.clone(),
            identity.clone(),
            if *is_silent { "SILENT" } else { "up" }.to_owned(),
            report.version.clone(),
            report.connections.to_string(),
            report.commands_per_second.to_string(),
            report.errors_per_minute.to_string(),
            days.map_or("-".to_owned(), in_days),
        ]
    });
    let mut text = format!("\n{}", columns::render(&HEADER, rows));
    if let Some(summary) = describe_silent(sidecars.iter()) {
        text += &format!("SILENT: {summary} {SILENT_REMEDY}\n");
    }
    for server in &overview.unreachable_servers {
        text += &format!("UNREACHABLE: {} {UNREACHABLE_REMEDY}\n", describe(overview, server));
    }
    text
}
