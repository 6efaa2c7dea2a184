//! Sums the stored bytes that workers report for each client, and compares them with the quotas in
//! `[access]` (rule 25).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tandem_protocol::message::Access;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;

use crate::metrics::{MetricsSnapshot, catalog};
use crate::mutex::lock;

/// After a start or a disconnect, the sums are too low until the primaries have reported again.
pub const REPORT_GRACE: Span = Span::from_millis(3_000);

#[derive(Debug)]
struct QuotaReading {
    /// The name of the `[access]` entry.
    client: String,
    stored: u128,
    quota: u64,
}

/// The latest complete sums, for the metrics thread. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct QuotaMetrics(Arc<Mutex<Vec<QuotaReading>>>);

impl QuotaMetrics {
    pub fn add_to(&self, sheet: &mut MetricsSnapshot) {
        let readings = lock(&self.0);
        let stored = readings.iter().map(|it| ([&it.client], it.stored as f64));
        sheet.gauges(catalog::CLIENT_STORED_BYTES, stored);
        let quotas = readings.iter().map(|it| ([&it.client], it.quota as f64));
        sheet.gauges(catalog::CLIENT_QUOTA_BYTES, quotas);
    }
}

#[derive(Debug, Default)]
pub struct QuotaTracker {
    pub metrics: QuotaMetrics,
    /// The last report on each link.
    reports: BTreeMap<LinkId, BTreeMap<String, u64>>,
    /// The total for each `[access]` entry.
    stored: BTreeMap<String, u128>,
    /// The entries that are over quota, or `None` until that is known.
    over: Option<BTreeSet<String>>,
    /// No entry leaves `over` before this time.
    settled_at: Time,
}

impl QuotaTracker {
    pub fn new(now: Time) -> QuotaTracker {
        QuotaTracker { settled_at: now + REPORT_GRACE, ..QuotaTracker::default() }
    }

    pub fn over(&self) -> Option<&BTreeSet<String>> {
        self.over.as_ref()
    }

    pub fn on_disconnect(&mut self, now: Time, link: LinkId) {
        if self.reports.contains_key(&link) {
            self.settled_at = now + REPORT_GRACE;
            self.report(link, BTreeMap::new());
        }
    }

    /// Drops the reports of the links whose server `is_primary` of no key set.
    pub fn retain_reports(&mut self, now: Time, is_primary: impl Fn(LinkId) -> bool) {
        for link in Vec::from_iter(self.reports.keys().copied().filter(|link| !is_primary(*link))) {
            self.on_disconnect(now, link);
        }
    }

    /// Replaces the report of a link.
    pub fn report(&mut self, link: LinkId, report: BTreeMap<String, u64>) {
        for (name, bytes) in self.reports.remove(&link).unwrap_or_default() {
            self.stored.entry(name).and_modify(|sum| *sum -= u128::from(bytes));
        }
        for (name, &bytes) in &report {
            *self.stored.entry(name.clone()).or_default() += u128::from(bytes);
        }
        self.stored.retain(|_, sum| *sum > 0);
        if !report.is_empty() {
            self.reports.insert(link, report);
        }
    }

    /// Updates `over`, and returns whether it changed.
    pub fn evaluate(&mut self, now: Time, access: &Access) -> bool {
        let is_incomplete = now < self.settled_at && access.quotas().next().is_some();
        if !is_incomplete {
            let readings = access.quotas().map(|(name, grant)| QuotaReading {
                client: name.clone(),
                stored: self.stored.get(name).copied().unwrap_or(0),
                quota: grant.stored.unwrap_or(0),
            });
            *lock(&self.metrics.0) = readings.collect();
        } else if self.over.is_none() {
            // Servers keep the previous metaserver's decision.
            return false;
        }
        let before = self.over.clone().unwrap_or_default();
        let over = access.quotas().filter(|(name, grant)| {
            self.stored.get(*name).copied() >= grant.stored.map(u128::from)
                || is_incomplete && before.contains(*name)
        });
        let over: BTreeSet<String> = over.map(|(name, _)| name.clone()).collect();
        for client in over.difference(&before) {
            let bytes = self.stored.get(client);
            tracing::warn!(client, bytes, "storage quota exceeded");
        }
        for client in before.difference(&over) {
            tracing::info!(client, "storage usage is within the quota again");
        }
        self.over.replace(over) != self.over
    }
}

#[cfg(test)]
mod tests {
    //! Goal: neither a restart nor a failover temporarily lifts a quota.
    //! Method: two links each report half of a quota.

    use tandem_protocol::message::Grant;

    use super::*;

    #[test]
    fn a_quota_holds_while_reports_are_missing() {
        let grant = Grant { stored: Some(100), ..Grant::default() };
        let access = Access { grants: Some([("app".to_owned(), grant)].into()) };
        let half = || BTreeMap::from([("app".to_owned(), 50)]);
        let at = |second: u64| Time(second * 1_000_000_000);
        let over = |quotas: &mut QuotaTracker, second| {
            quotas.evaluate(at(second), &access);
            quotas.over().map(BTreeSet::len)
        };
        let mut quotas = QuotaTracker::new(at(0));
        quotas.report(LinkId(1), half());
        assert_eq!(over(&mut quotas, 1), None);
        quotas.report(LinkId(2), half());
        assert_eq!(over(&mut quotas, 3), Some(1));
        quotas.on_disconnect(at(10), LinkId(2));
        assert_eq!(over(&mut quotas, 11), Some(1));
        assert_eq!(over(&mut quotas, 13), Some(0), "no other primary has reported these bytes");
        quotas.report(LinkId(3), half());
        quotas.retain_reports(at(14), |link| link != LinkId(1));
        assert_eq!(over(&mut quotas, 14), Some(0), "a deposed primary does not count");
    }
}
