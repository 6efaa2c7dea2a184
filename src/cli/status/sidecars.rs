//! The Redis sidecars in the status.

use tandem_os::clock;
use tandem_protocol::message::{CertificateValidity, SidecarStatus};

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

/// One line for each user of each sidecar.
pub fn table(sidecars: &[SidecarStatus]) -> String {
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
    format!("\n{}", columns::render(&HEADER, rows))
}
