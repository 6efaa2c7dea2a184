//! Collects metrics, and encodes them in the Prometheus and OpenMetrics text formats.

use std::fmt;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Metric, Registry};

use super::released::WITHOUT_CLUSTER_LABEL;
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
pub type MetricLabelPairs = Vec<(&'static str, String)>;

/// The metrics of one scrape. Every name except the standard ones gets the prefix `tandem_`.
pub struct MetricsSnapshot {
    registry: Registry,
    cluster: String,
}

/// Readings of histograms under one metric name.
#[derive(Debug)]
struct LabeledHistograms(Vec<([(&'static str, &'static str); 1], LatencyCounts)>);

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

fn prefixed(name: &str) -> String {
    format!("tandem_{name}")
}

impl MetricsSnapshot {
    /// Starts with the metrics that every process has. `cluster` is the cluster's name, which
    /// survives restarts and is known to a standby.
    #[must_use]
    pub fn new(cluster: &str) -> MetricsSnapshot {
        let mut sheet = MetricsSnapshot { registry: Registry::default(), cluster: cluster.into() };
        sheet.gauge("cluster_info", "The cluster of this process, as a label", 1.0);
        let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        let help = "Build information, with the Tandem version as a label";
        sheet.gauges("build_info", help, [(version, 1.0)]);
        process_usage::add_metrics(&mut sheet);
        sheet
    }

    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.standard_gauge(&prefixed(name), help, value);
    }

    pub fn gauges(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (MetricLabelPairs, f64)>,
    ) {
        let family = Family::<MetricLabelPairs, Gauge<f64, AtomicU64>>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).set(value);
        }
        self.register(&prefixed(name), help, family);
    }

    /// Adds a counter without labels. Its name gets the suffix `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.register(&prefixed(name), help, ConstCounter::new(value));
    }

    pub fn counters(
        &mut self,
        name: &str,
        help: &str,
        rows: impl IntoIterator<Item = (MetricLabelPairs, u64)>,
    ) {
        let family = Family::<MetricLabelPairs, Counter>::default();
        for (labels, value) in rows {
            family.get_or_create(&labels).inc_by(value);
        }
        self.register(&prefixed(name), help, family);
    }

    /// Adds one histogram for each value of `label`.
    pub fn histograms(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        rows: impl IntoIterator<Item = (&'static str, LatencyCounts)>,
    ) {
        let rows = rows.into_iter().map(|(value, counts)| ([(label, value)], counts));
        self.register(&prefixed(name), help, LabeledHistograms(rows.collect()));
    }

    /// Adds a gauge whose name gets no prefix.
    pub(super) fn standard_gauge(&mut self, name: &str, help: &str, value: f64) {
        self.register(name, help, ConstGauge::new(value));
    }

    /// Adds a counter whose name gets no prefix.
    pub(super) fn standard_counter(&mut self, name: &str, help: &str, value: f64) {
        self.register(name, help, ConstCounter::new(value));
    }

    fn register(&mut self, name: &str, help: &str, metric: impl Metric) {
        if WITHOUT_CLUSTER_LABEL.contains(&name) {
            return self.registry.register(name, help, metric);
        }
        let label = ("cluster".into(), self.cluster.clone().into());
        self.registry.sub_registry_with_label(label).register(name, help, metric);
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
        sheet.counters("requests", "Requests", [(vec![("operation", "get".to_owned())], 7)]);
        sheet.gauge("clients", "Clients", 3.0);
        let waits = LatencyHistogram::default();
        waits.record(Span::from_millis(1));
        sheet.histograms("request_seconds", "Waits", "operation", [("get", waits.counts())]);
        let text = sheet.text(MetricsTextFormat::OpenMetrics);
        for line in [
            "# TYPE tandem_requests counter",
            "tandem_requests_total{operation=\"get\"} 7",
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
