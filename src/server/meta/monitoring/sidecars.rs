//! The metrics of what the sidecars report (rule 73).

use std::collections::BTreeMap;

use tandem_protocol::message::Overview;

use crate::metrics::{MetricsSnapshot, catalog};

pub fn add_metrics(sheet: &mut MetricsSnapshot, overview: &Overview) {
    let rows = overview.status.servers.iter().map(|server| {
        let unreachable =
            overview.unreachable_servers.iter().find(|it| it.worker.server == server.id);
        ([server.id.0], unreachable.map_or(0, |it| it.sidecars).into())
    });
    sheet.gauges(catalog::SERVER_CUT_OFF_SIDECARS, rows);

    // One series for each identity, because there may be thousands of sidecars.
    let mut ends = BTreeMap::new();
    for sidecar in &overview.sidecars {
        if let Some(certificate) = sidecar.report.certificate {
            let earliest = ends.entry(&sidecar.identity).or_insert(certificate.ends);
            *earliest = certificate.ends.min(*earliest);
        }
    }
    let rows = ends.into_iter().map(|(name, end)| ([name], end as f64));
    sheet.gauges(catalog::SIDECAR_CERTIFICATE_ENDS_SECONDS, rows);
}
