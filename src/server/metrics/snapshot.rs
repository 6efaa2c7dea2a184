//! Collects metrics, and encodes them in the Prometheus and OpenMetrics text formats.

use std::fmt;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Metric, Registry};

use super::catalog::{self, MetricDefinition};
use super::{LatencyCounts, process_usage};

/// The text format of a scrape.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MetricsTextFormat {
    Prometheus,
    OpenMetrics,
}

impl MetricsTextFormat {
    /// Chooses by an `Accept` header. OpenMetrics is served only on request, because parsers of the
    /// Prometheus format lose the type and help of its counters.
    pub fn negotiate(accept: &str) -> MetricsTextFormat {
        let quality = |wanted: &str| {
            let of_range = |range: &str| {
                let mut parts = range.split(';').map(str::trim);
                parts.next().filter(|it| it.eq_ignore_ascii_case(wanted))?;
                parts.find_map(|it| it.strip_prefix("q=")).unwrap_or("1").parse::<f32>().ok()
            };
            accept.split(',').filter_map(of_range).fold(0.0, f32::max)
        };
        let open = quality("application/openmetrics-text");
        if open > 0.0 && open >= quality("text/plain") {
            MetricsTextFormat::OpenMetrics
        } else {
            MetricsTextFormat::Prometheus
        }
    }

    pub fn content_type(self) -> &'static str {
        match self {
            MetricsTextFormat::Prometheus => prometheus_text::CONTENT_TYPE,
            MetricsTextFormat::OpenMetrics => {
                "application/openmetrics-text; version=1.0.0; charset=utf-8"
            }
        }
    }
}

/// The labels of one time series.
type MetricLabelPairs = Vec<(&'static str, String)>;

/// The metrics of one scrape.
pub struct MetricsSnapshot {
    registry: Registry,
    cluster: String,
}

/// Readings of histograms under one metric name.
#[derive(Debug)]
struct LabeledHistograms(Vec<(MetricLabelPairs, LatencyCounts)>);

impl EncodeMetric for LabeledHistograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(label, it)| {
            let (count, buckets) = (it.buckets.iter().sum(), it.with_bounds());
            let mut series = encoder.encode_family(label)?;
            series.encode_histogram::<NoLabelSet>(it.seconds, count, &buckets, None)
        })
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Pairs the labels of `metric` with the values of one time series.
fn label_pairs(metric: MetricDefinition, values: &[impl ToString]) -> MetricLabelPairs {
    metric.labels.iter().copied().zip(values.iter().map(ToString::to_string)).collect()
}

impl MetricsSnapshot {
    /// Starts with the metrics that every process has. `cluster` is the cluster's name, which
    /// survives restarts and is known to a standby.
    #[must_use]
    pub fn new(cluster: &str) -> MetricsSnapshot {
        let mut sheet = MetricsSnapshot { registry: Registry::default(), cluster: cluster.into() };
        sheet.gauge(catalog::CLUSTER_INFO, 1.0);
        sheet.gauges(catalog::BUILD_INFO, [([env!("CARGO_PKG_VERSION")], 1.0)]);
        process_usage::add_metrics(&mut sheet);
        sheet
    }

    pub fn gauge(&mut self, metric: catalog::Gauge<0>, value: f64) {
        self.register(metric.0, ConstGauge::new(value));
    }

    /// Adds one time series for each row, which starts with the values of the metric's labels.
    pub fn gauges<const LABELS: usize>(
        &mut self,
        metric: catalog::Gauge<LABELS>,
        rows: impl IntoIterator<Item = ([impl ToString; LABELS], f64)>,
    ) {
        let family = Family::<MetricLabelPairs, Gauge<f64, AtomicU64>>::default();
        for (labels, value) in rows {
            family.get_or_create(&label_pairs(metric.0, &labels)).set(value);
        }
        self.register(metric.0, family);
    }

    pub fn counter(&mut self, metric: catalog::Counter<0>, value: u64) {
        self.register(metric.0, ConstCounter::new(value));
    }

    pub(super) fn fractional_counter(&mut self, metric: catalog::Counter<0>, value: f64) {
        self.register(metric.0, ConstCounter::new(value));
    }

    /// Like `gauges`.
    pub fn counters<const LABELS: usize>(
        &mut self,
        metric: catalog::Counter<LABELS>,
        rows: impl IntoIterator<Item = ([impl ToString; LABELS], u64)>,
    ) {
        let family = Family::<MetricLabelPairs, Counter>::default();
        for (labels, value) in rows {
            family.get_or_create(&label_pairs(metric.0, &labels)).inc_by(value);
        }
        self.register(metric.0, family);
    }

    /// Adds one histogram for each value of the metric's label.
    pub fn histograms(
        &mut self,
        metric: catalog::Histogram<1>,
        rows: impl IntoIterator<Item = (&'static str, LatencyCounts)>,
    ) {
        let rows =
            rows.into_iter().map(|(value, counts)| (label_pairs(metric.0, &[value]), counts));
        self.register(metric.0, LabeledHistograms(rows.collect()));
    }

    fn register(&mut self, definition: MetricDefinition, values: impl Metric) {
        // The registry appends a full stop.
        let help = definition.help.trim_end_matches('.');
        if !definition.has_cluster_label() {
            return self.registry.register(definition.name, help, values);
        }
        let label = ("cluster".into(), self.cluster.clone().into());
        self.registry.sub_registry_with_label(label).register(definition.name, help, values);
    }

    #[must_use]
    pub fn text(&self, format: MetricsTextFormat) -> String {
        let mut encoded = String::new();
        // Writing to a string does not fail.
        let _ = match format {
            MetricsTextFormat::Prometheus => prometheus_text::encode(&mut encoded, &self.registry),
            MetricsTextFormat::OpenMetrics => text::encode(&mut encoded, &self.registry),
        };
        encoded
    }
}

#[cfg(test)]
mod tests {
    //! Goal: metrics have the names, units and labels that Prometheus expects.
    //! Method: one metric of each type.

    use tandem_protocol::time::Span;

    use super::*;
    use crate::metrics::LatencyHistogram;

    #[test]
    fn metrics_are_encoded_as_prometheus_expects() {
        let mut sheet = MetricsSnapshot::new("shop");
        sheet.counters(catalog::REQUESTS, [(["get"], 7)]);
        sheet.gauge(catalog::CLIENTS, 3.0);
        let waits = LatencyHistogram::default();
        waits.record(Span::from_millis(1));
        sheet.histograms(catalog::REQUEST_SECONDS, [("get", waits.counts())]);
        let text = sheet.text(MetricsTextFormat::OpenMetrics);
        for line in [
            "# TYPE tandem_requests counter",
            "tandem_requests_total{operation=\"get\"} 7",
            "# HELP tandem_clients Open client connections.",
            "tandem_clients 3.0",
            "tandem_cluster_info{cluster=\"shop\"} 1.0",
            "tandem_request_seconds_count{operation=\"get\"} 1",
            "# EOF",
        ] {
            assert!(text.lines().any(|it| it == line), "{line} in\n{text}");
        }
        let plain = sheet.text(MetricsTextFormat::Prometheus);
        assert!(plain.contains("# TYPE tandem_requests_total counter\n"), "{plain}");
        assert!(!plain.contains("# EOF"), "{plain}");
    }

    #[test]
    fn openmetrics_is_served_only_on_request() {
        let open = "application/openmetrics-text;version=1.0.0";
        for accept in [open.to_owned(), format!("{open};q=0.5, text/plain;version=0.0.4;q=0.2")] {
            assert_eq!(
                MetricsTextFormat::negotiate(&accept),
                MetricsTextFormat::OpenMetrics,
                "{accept}"
            );
        }
        let (refused, second) = (format!("{open};q=0"), format!("{open};q=0.5,text/plain"));
        for accept in ["", "*/*", "text/plain;version=0.0.4", &refused, &second] {
            assert_eq!(
                MetricsTextFormat::negotiate(accept),
                MetricsTextFormat::Prometheus,
                "{accept}"
            );
        }
    }
}
