//! Sums the sizes that workers report for each namespace, and decides which are full (rule 84).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    KeySetSizes, NamespaceActivity, NamespaceFullness, NamespaceReport, NamespaceSize,
    NamespaceStatus,
};
use tandem_protocol::settings::NamespaceDirectory;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId};

use super::settings::quotas::REPORT_GRACE;
use crate::mutex::lock;

type SizeReport = Vec<(NamespacePrefix, NamespaceSize)>;

/// What consumers may add to a full namespace of this size: a tenth, but more to a small one. The
/// results of small RQ jobs take 1.25 times their space in the queue, until they expire.
fn reserve_bytes(size: u64) -> u64 {
    size.saturating_mul(2).clamp(1 << 20, 64 << 20).max(size / 10)
}

/// Clones share the state.
#[derive(Clone, Default)]
pub struct NamespaceTracker(Arc<Mutex<TrackerState>>);

#[derive(Default)]
struct TrackerState {
    directory: Arc<NamespaceDirectory>,
    /// The last report from the latest epoch of each key set. It outlasts its link.
    key_sets: BTreeMap<KeySet, (LinkId, KeySetSizes)>,
    /// The counters of each link.
    removed: BTreeMap<LinkId, SizeReport>,
    /// The sums of the reports.
    sizes: BTreeMap<NamespacePrefix, NamespaceSize>,
    /// `None` until that is known. Servers keep the previous metaserver's decision until then.
    full: Option<BTreeMap<NamespacePrefix, NamespaceFullness>>,
    /// The bytes that each full namespace had when it was found full.
    filled_at: BTreeMap<NamespacePrefix, u64>,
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
    pub fn on_report(&self, now: Time, link: LinkId, report: NamespaceReport) -> bool {
        let mut state = lock(&self.0);
        state.settled_at.get_or_insert(now + REPORT_GRACE);
        for new in report.key_sets {
            if state.key_sets.get(&new.set).is_none_or(|(_, known)| known.epoch <= new.epoch) {
                let sizes = new.sizes.clone();
                let old = state.key_sets.insert(new.set, (link, new)).map(|(_, old)| old.sizes);
                state.correct(&old.unwrap_or_default(), &sizes);
            }
        }
        let counters =
            |(prefix, removed)| (prefix, NamespaceSize { removed, ..Default::default() });
        let removed = Vec::from_iter(report.removed.into_iter().map(counters));
        let old = state.removed.insert(link, removed.clone());
        state.correct(&old.unwrap_or_default(), &removed);
        state.evaluate(now)
    }

    /// A worker's part of what each sharded namespace must evict, in proportion to its caches.
    /// It counts as evicted until the worker's next report, so that no other worker evicts it too.
    pub fn take_excess(&self, link: LinkId) -> Vec<(NamespacePrefix, u64)> {
        let mut state = lock(&self.0);
        let part = |(prefix, own): (NamespacePrefix, NamespaceSize)| {
            let namespace = state.directory.namespaces().live.get(&prefix)?;
            let whole = state.size(prefix);
            let product =
                u128::from(whole.excess(&namespace.options)) * u128::from(own.cache_bytes);
            (product > 0).then(|| (prefix, product.div_ceil(whole.cache_bytes.into()) as u64))
        };
        let led = state.key_sets.values().filter(|(reporter, _)| *reporter == link);
        let mut sums = BTreeMap::<_, NamespaceSize>::new();
        for (prefix, size) in led.flat_map(|(_, report)| &report.sizes) {
            if prefix.key_set().is_none() {
                sums.entry(*prefix).and_modify(|sum| *sum = sum.plus(*size)).or_insert(*size);
            }
        }
        let parts = Vec::from_iter(sums.into_iter().filter_map(part));
        parts.iter().for_each(|(prefix, bytes)| state.assume_evicted(link, *prefix, *bytes));
        parts
    }

    pub fn on_disconnect(&self, link: LinkId) {
        let mut state = lock(&self.0);
        let old = state.removed.remove(&link);
        state.correct(&old.unwrap_or_default(), &[]);
    }

    pub fn full(&self) -> Option<BTreeMap<NamespacePrefix, NamespaceFullness>> {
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

    fn assume_evicted(&mut self, link: LinkId, prefix: NamespacePrefix, bytes: u64) {
        let cached = |bytes| NamespaceSize { bytes, cache_bytes: bytes, ..Default::default() };
        let led = self.key_sets.values_mut().filter(|(reporter, _)| *reporter == link);
        let mut left = bytes;
        for (_, size) in led.flat_map(|(_, it)| &mut it.sizes).filter(|(of, _)| *of == prefix) {
            let part = left.min(size.cache_bytes);
            (*size, left) = (size.minus(cached(part)), left - part);
        }
        self.correct(&[(prefix, cached(bytes - left))], &[]);
    }

    /// Replaces a part of the sums.
    fn correct(
        &mut self,
        old: &[(NamespacePrefix, NamespaceSize)],
        new: &[(NamespacePrefix, NamespaceSize)],
    ) {
        for &(prefix, size) in new {
            self.sizes.insert(prefix, self.size(prefix).plus(size));
        }
        for &(prefix, size) in old {
            self.sizes.insert(prefix, self.size(prefix).minus(size));
            if self.sizes[&prefix] == NamespaceSize::default() {
                self.sizes.remove(&prefix);
            }
        }
    }

    /// Updates `full`, and returns whether it has changed.
    fn evaluate(&mut self, now: Time) -> bool {
        let is_settled = self.settled_at.is_some_and(|at| at <= now);
        if self.directory.namespaces().is_unused() || !is_settled && self.full.is_none() {
            return false;
        }
        let (mut full, mut filled_at) = (BTreeMap::new(), BTreeMap::new());
        for (prefix, namespace) in &self.directory.namespaces().live {
            let was_full = self.full.as_ref().is_some_and(|full| full.contains_key(prefix));
            let is_full = self.size(*prefix).fills(&namespace.options) || was_full && !is_settled;
            match (was_full, is_full) {
                (false, true) => tracing::warn!(namespace = namespace.name, "namespace is full"),
                (true, false) => tracing::info!(namespace = namespace.name, "namespace has space"),
                _ => {}
            }
            if is_full {
                let (bytes, max) = (self.size(*prefix).kept_bytes(), namespace.options.bytes_max);
                let start =
                    self.filled_at.get(prefix).copied().filter(|_| is_settled).unwrap_or(bytes);
                let has_reserve = bytes.saturating_sub(start) < reserve_bytes(max.unwrap_or(0));
                filled_at.insert(*prefix, start);
                full.insert(
                    *prefix,
                    if has_reserve {
                        NamespaceFullness::Full
                    } else {
                        NamespaceFullness::Exhausted
                    },
                );
            }
        }
        self.filled_at = filled_at;
        self.full.replace(full) != self.full
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a namespace is full exactly while its data outside the caches exceeds its size.
    //! Method: the reports of two key sets, one of which fails over.

    use tandem_protocol::keyspace::NamespaceId;
    use tandem_protocol::settings::{Namespace, NamespaceOptions, VersionedSettings};
    use tandem_protocol::types::Epoch;

    use super::*;

    #[test]
    fn each_key_set_counts_once() {
        let prefix = NamespacePrefix::new(NamespaceId([1; 6]), None);
        let options = NamespaceOptions { bytes_max: Some(100), ..NamespaceOptions::default() };
        let namespace = Namespace {
            name: "a".into(),
            revision: 0,
            options,
            passwords: Vec::new(),
            declared_password: None,
        };
        let mut settings = VersionedSettings::default();
        settings.namespaces.live.insert(prefix, namespace);
        let tracker = NamespaceTracker::default();
        tracker.on_settings(Time(0), Arc::new(NamespaceDirectory::new(&settings)));
        let report_of = |now, link, (set, epoch), bytes, cache_bytes| {
            let sizes = vec![(prefix, NamespaceSize { bytes, cache_bytes, ..Default::default() })];
            let key_sets = vec![KeySetSizes { set: KeySet(set), epoch: Epoch(epoch), sizes }];
            tracker.on_report(now, LinkId(link), NamespaceReport { key_sets, removed: Vec::new() });
            tracker.full().map(|full| full.get(&prefix).copied())
        };
        assert_eq!(report_of(Time(0), 1, (1, 1), 60, 0), None);
        let now = Time(0) + REPORT_GRACE;
        let report = |link, set, bytes, cache| report_of(now, link, set, bytes, cache).flatten();
        let full = Some(NamespaceFullness::Full);
        assert_eq!([report(2, (2, 1), 60, 30), report(2, (2, 1), 60, 20)], [None, full]);
        tracker.on_disconnect(LinkId(2));
        assert_eq!(report(1, (1, 1), 60, 0), full, "a missing report makes no room");
        assert_eq!(report(1, (1, 1), 2 << 20, 0), Some(NamespaceFullness::Exhausted));

        // A successor replaces the report of the deposed primary, whose later ones are ignored.
        report(1, (1, 1), 30, 30);
        assert_eq!([report(3, (2, 2), 60, 60), report(2, (2, 1), 90, 0)], [None; 2]);
        assert_eq!(tracker.size(prefix).bytes, 90);
        assert_eq!(
            tracker.take_excess(LinkId(3)),
            [],
            "uneven workers evict nothing below the size"
        );
        report(3, (2, 2), 90, 90);
        let parts = [1, 3].map(|link| tracker.take_excess(LinkId(link)));
        assert_eq!(parts, [[(prefix, 5)], [(prefix, 12)]]);
    }
}
