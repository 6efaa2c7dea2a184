//! The metrics of what the sidecars report (rule 73).

use std::collections::BTreeMap;

use tandem_protocol::message::Overview;

use crate::metrics::MetricsSnapshot;

pub fn add_metrics(sheet: &mut MetricsSnapshot, overview: &Overview) {
    let rows = overview.status.servers.iter().map(|server| {
        let unreachable =
            overview.unreachable_servers.iter().find(|it| it.worker.server == server.id);
        (vec![("server", server.id.0.to_string())], unreachable.map_or(0, |it| it.sidecars).into())
    });
    sheet.gauges("server_cut_off_sidecars", "Sidecars that cannot reach the running server", rows);

    // One series for each identity, because there may be thousands of sidecars.
    let mut ends = BTreeMap::new();
    for sidecar in &overview.sidecars {
        if let Some(certificate) = sidecar.report.certificate {
            let earliest = ends.entry(&sidecar.identity).or_insert(certificate.ends);
            *earliest = certificate.ends.min(*earliest);
        }
    }
    let rows = ends.into_iter().map(|(name, end)| (vec![("identity", name.clone())], end as f64));
    let help = "Earliest expiry of the sidecars' certificates, in seconds since the Unix epoch";
    sheet.gauges("sidecar_certificate_ends_seconds", help, rows);
}
