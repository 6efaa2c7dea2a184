//! The scrubs, repairs and damage of the connected workers, for `status` and the metrics.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tandem_protocol::message::{IntegrityReport, Overview};
use tandem_protocol::types::{LinkId, ServerId, WorkerId};

use crate::metrics::{MetricsSnapshot, catalog};
use crate::mutex::lock;
use crate::status::integrity::failing_sets;

type WorkerReports = BTreeMap<(ServerId, WorkerId), (LinkId, IntegrityReport)>;

/// The last report of each worker, with its control link. Clones share the state.
#[derive(Clone, Default)]
pub struct IntegrityReports(Arc<Mutex<WorkerReports>>);

impl IntegrityReports {
    pub fn on_report(&self, link: LinkId, worker: (ServerId, WorkerId), report: IntegrityReport) {
        lock(&self.0).insert(worker, (link, report));
    }

    pub fn on_disconnect(&self, link: LinkId) {
        lock(&self.0).retain(|_, (reported_on, _)| *reported_on != link);
    }

    /// The servers whose workers have all reported. Only an administrator may get the keys.
    pub fn by_server(&self, with_keys: bool) -> Vec<(ServerId, IntegrityReport)> {
        let workers = lock(&self.0);
        let workers = Vec::from_iter(workers.iter().map(|(id, (_, report))| (id.0, report)));
        let merge = |reports: &[(ServerId, &IntegrityReport)]| {
            let (&(server, first), others) = reports.split_first()?;
            let mut merged = first.clone();
            others.iter().for_each(|(_, other)| merged.merge(other));
            merged.list_at_most(if with_keys { IntegrityReport::RANGES_MAX } else { 0 });
            (reports.len() >= usize::from(merged.workers)).then_some((server, merged))
        };
        workers.chunk_by(|one, next| one.0 == next.0).filter_map(merge).collect()
    }
}

pub fn add_metrics(sheet: &mut MetricsSnapshot, overview: &Overview, now: i64) {
    let gauges = |value: &dyn Fn(&IntegrityReport) -> Option<f64>| {
        let servers = overview.integrity.iter();
        Vec::from_iter(servers.filter_map(|(id, report)| Some(([id.0], value(report)?))))
    };
    sheet.gauges(catalog::LAST_SCRUB_SECONDS, gauges(&|it| Some(it.last_scrub? as f64)));
    sheet.gauges(catalog::SCRUB_OVERDUE, gauges(&|it| Some(it.is_overdue(now).into())));
    let ranges = |it: &IntegrityReport| it.damage.iter().map(|it| f64::from(it.range_count)).sum();
    sheet.gauges(catalog::DAMAGED_RANGES, gauges(&|it| Some(ranges(it))));
    let repairs =
        overview.integrity.iter().flat_map(|(server, IntegrityReport { repairs, .. })| {
            [("file", repairs.files), ("range", repairs.ranges), ("divergence", repairs.diverged)]
                .map(|(of, count)| ([server.0.to_string(), of.to_owned()], count))
        });
    sheet.counters(catalog::REPAIRS, repairs);
    sheet.gauge(catalog::KEY_SETS_DAMAGED, failing_sets(overview).len() as f64);
}

#[cfg(test)]
mod tests {
    //! Goal: a server's scrub has ended only when that of each worker has, and only administrators
    //! see keys.
    //! Method: the reports of a server with two workers, one at a time.

    use tandem_protocol::damage::KeyRange;
    use tandem_protocol::message::{DamagedReplica, FinishedScrub, RepairTotals, ScrubId};
    use tandem_protocol::types::KeySet;

    use super::*;

    #[test]
    fn a_server_is_the_sum_of_all_its_workers() {
        let scrub = FinishedScrub {
            id: ScrubId(1),
            is_complete: true,
            file_bytes: 5,
            compared_bytes: 0,
            repairs: RepairTotals::default(),
        };
        let damaged = DamagedReplica {
            set: KeySet(0),
            is_primary: true,
            is_repairing: false,
            range_count: 10,
            ranges: vec![KeyRange::ALL; 10],
        };
        let running = IntegrityReport { workers: 2, damage: vec![damaged], ..Default::default() };
        let done =
            IntegrityReport { last_scrub: Some(9), finished: vec![scrub], ..running.clone() };
        let reports = IntegrityReports::default();
        let report = |worker: u16, report: &IntegrityReport| {
            let link = LinkId(worker.into());
            reports.on_report(link, (ServerId(1), WorkerId(worker)), report.clone());
            reports.by_server(true).pop().map(|(_, merged)| merged)
        };
        assert_eq!(report(0, &done), None);
        let merged = report(1, &running).expect("both have reported");
        assert_eq!((merged.last_scrub, merged.finished), (None, Vec::new()));
        let merged = report(1, &done).expect("both have reported");
        assert_eq!((merged.last_scrub, merged.finished[0].file_bytes), (Some(9), 10));
        let listed = |it: &IntegrityReport| it.damage.iter().flat_map(|it| &it.ranges).count();
        assert_eq!(listed(&merged), IntegrityReport::RANGES_MAX);
        assert_eq!(listed(&reports.by_server(false)[0].1), 0);
    }
}
