//! Sums the sizes that workers report for each namespace, and decides which are full (rule 84).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{NamespaceActivity, NamespaceSize, NamespaceStatus};
use tandem_protocol::settings::NamespaceDirectory;
use tandem_protocol::time::Time;
use tandem_protocol::types::LinkId;

use super::settings::quotas::REPORT_GRACE;
use crate::mutex::lock;

type SizeReport = Vec<(NamespacePrefix, NamespaceSize)>;

/// Clones share the state.
#[derive(Clone, Default)]
pub struct NamespaceTracker(Arc<Mutex<TrackerState>>);

#[derive(Default)]
struct TrackerState {
    directory: Arc<NamespaceDirectory>,
    /// The last report on each link.
    reports: BTreeMap<LinkId, SizeReport>,
    /// The sums of the reports.
    sizes: BTreeMap<NamespacePrefix, NamespaceSize>,
    /// `None` until that is known. Servers keep the previous metaserver's decision until then.
    full: Option<BTreeSet<NamespacePrefix>>,
    /// The sums may be too low before this time. `None` until the first report.
    settled_at: Option<Time>,
}

impl NamespaceTracker {
    pub fn directory(&self) -> Arc<NamespaceDirectory> {
        lock(&self.0).directory.clone()
    }

    pub fn on_settings(&self, now: Time, directory: Arc<NamespaceDirectory>) {
        let mut state = lock(&self.0);
        // The first namespace is empty, so there is no earlier decision to wait for.
        if state.directory.version() > 0 && state.directory.namespaces().is_unused() {
            state.settled_at = Some(now);
        }
        state.directory = directory;
        state.evaluate(now);
    }

    /// Returns whether the set of full namespaces has changed.
    pub fn on_report(&self, now: Time, link: LinkId, report: SizeReport) -> bool {
        let mut state = lock(&self.0);
        state.settled_at.get_or_insert(now + REPORT_GRACE);
        state.replace(link, report);
        state.evaluate(now)
    }

    /// A worker's part of what each sharded namespace must evict, in proportion to its caches.
    pub fn excess_at(&self, link: LinkId) -> Vec<(NamespacePrefix, u64)> {
        let state = lock(&self.0);
        let part = |&(prefix, own): &(NamespacePrefix, NamespaceSize)| {
            let namespace = state.directory.namespaces().live.get(&prefix)?;
            let whole = state.size(prefix);
            let product =
                u128::from(whole.excess(&namespace.options)) * u128::from(own.cache_bytes);
            (product > 0).then(|| (prefix, product.div_ceil(whole.cache_bytes.into()) as u64))
        };
        let reported = state.reports.get(&link).into_iter().flatten();
        reported.filter(|(prefix, _)| prefix.key_set().is_none()).filter_map(part).collect()
    }

    pub fn on_disconnect(&self, now: Time, link: LinkId) {
        let mut state = lock(&self.0);
        if state.reports.contains_key(&link) {
            state.settled_at = Some(now + REPORT_GRACE);
            state.replace(link, Vec::new());
        }
    }

    pub fn full(&self) -> Option<BTreeSet<NamespacePrefix>> {
        lock(&self.0).full.clone()
    }

    pub fn size(&self, prefix: NamespacePrefix) -> NamespaceSize {
        lock(&self.0).size(prefix)
    }

    /// Sorted by name.
    pub fn status(
        &self,
        activity: &BTreeMap<NamespacePrefix, NamespaceActivity>,
    ) -> Vec<NamespaceStatus> {
        let state = lock(&self.0);
        let live = state.directory.namespaces().live.iter();
        let mut all = Vec::from_iter(live.map(|(prefix, namespace)| NamespaceStatus {
            name: namespace.name.clone(),
            key_set: prefix.key_set(),
            options: namespace.options.clone(),
            size: state.size(*prefix),
            activity: activity.get(prefix).copied().unwrap_or_default(),
        }));
        all.sort_unstable_by(|left, right| left.name.cmp(&right.name));
        all
    }
}

impl TrackerState {
    fn size(&self, prefix: NamespacePrefix) -> NamespaceSize {
        self.sizes.get(&prefix).copied().unwrap_or_default()
    }

    fn replace(&mut self, link: LinkId, report: SizeReport) {
        for (prefix, size) in self.reports.remove(&link).unwrap_or_default() {
            self.sizes.entry(prefix).and_modify(|sum| *sum = sum.minus(size));
        }
        for &(prefix, size) in &report {
            self.sizes.insert(prefix, self.size(prefix).plus(size));
        }
        self.sizes.retain(|_, sum| *sum != NamespaceSize::default());
        if !report.is_empty() {
            self.reports.insert(link, report);
        }
    }

    /// Updates `full`, and returns whether it has changed.
    fn evaluate(&mut self, now: Time) -> bool {
        let is_settled = self.settled_at.is_some_and(|at| at <= now);
        if self.directory.namespaces().is_unused() || !is_settled && self.full.is_none() {
            return false;
        }
        let mut full = BTreeSet::new();
        for (prefix, namespace) in &self.directory.namespaces().live {
            let was_full = self.full.as_ref().is_some_and(|full| full.contains(prefix));
            let is_full = self.size(*prefix).fills(&namespace.options) || was_full && !is_settled;
            match (was_full, is_full) {
                (false, true) => tracing::warn!(namespace = namespace.name, "namespace is full"),
                (true, false) => tracing::info!(namespace = namespace.name, "namespace has space"),
                _ => {}
            }
            full.extend(is_full.then_some(*prefix));
        }
        self.full.replace(full) != self.full
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a namespace is full exactly while its data outside the caches exceeds its size.
    //! Method: the reports of two workers, one of which disconnects.

    use tandem_protocol::keyspace::NamespaceId;
    use tandem_protocol::settings::{Namespace, NamespaceOptions, VersionedSettings};

    use super::*;

    #[test]
    fn a_missing_report_does_not_make_room() {
        let prefix = NamespacePrefix::new(NamespaceId([1; 6]), None);
        let options = NamespaceOptions { bytes_max: Some(100), ..NamespaceOptions::default() };
        let namespace = Namespace { name: "a".into(), revision: 0, options, passwords: Vec::new() };
        let mut settings = VersionedSettings::default();
        settings.namespaces.live.insert(prefix, namespace);
        let tracker = NamespaceTracker::default();
        tracker.on_settings(Time(0), Arc::new(NamespaceDirectory::new(&settings)));
        let report = |now, link, bytes, cache_bytes| {
            let size = NamespaceSize { bytes, cache_bytes, ..NamespaceSize::default() };
            tracker.on_report(now, LinkId(link), vec![(prefix, size)]);
            tracker.full().map(|full| full.len())
        };
        let now = Time(0) + REPORT_GRACE;
        assert_eq!(report(Time(0), 1, 60, 0), None);
        assert_eq!([report(now, 2, 60, 30), report(now, 2, 60, 20)], [Some(0), Some(1)]);
        tracker.on_disconnect(now, LinkId(2));
        assert_eq!([now, now + REPORT_GRACE].map(|at| report(at, 1, 60, 0)), [Some(1), Some(0)]);

        for (link, bytes) in [(1, 30), (2, 60)] {
            report(now, link, bytes, bytes);
        }
        assert_eq!(tracker.excess_at(LinkId(2)), [], "uneven workers evict nothing below the size");
        report(now, 2, 90, 90);
        assert_eq!(
            [1, 2].map(|link| tracker.excess_at(LinkId(link))),
            [[(prefix, 5)], [(prefix, 15)]]
        );
    }
}
