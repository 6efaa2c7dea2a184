//! Collects metrics, and encodes them in the Prometheus and OpenMetrics text formats.

use std::fmt;
use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::{EncodeMetric, MetricEncoder, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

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

/// The metrics of one scrape. Every name gets the prefix `tandem_`.
pub struct MetricsSnapshot(Registry);

/// A histogram of durations in seconds. Clones share the buckets.
#[derive(Clone, Debug)]
pub struct LatencyHistogram(Histogram);

impl Default for LatencyHistogram {
    /// Exponential buckets from 20 us to 10 s.
    fn default() -> LatencyHistogram {
        LatencyHistogram(Histogram::new(exponential_buckets(20e-6, 2.0, 20)))
    }
}

impl LatencyHistogram {
    pub fn note(&self, seconds: f64) {
        self.0.observe(seconds);
    }
}

/// Existing histograms under one metric name. The library's `Family` can only create new ones.
#[derive(Debug)]
struct LabeledHistograms(Vec<([(&'static str, String); 1], Histogram)>);

impl EncodeMetric for LabeledHistograms {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(label, it)| it.encode(encoder.encode_family(label)?))
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

impl Default for MetricsSnapshot {
    /// Contains only `build_info`.
    fn default() -> MetricsSnapshot {
        let mut sheet = MetricsSnapshot(Registry::with_prefix("tandem"));
        let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
        sheet.gauges(
            "build_info",
            "Build information, with the Tandem version as a label",
            [(version, 1.0)],
        );
        sheet
    }
}

impl MetricsSnapshot {
    /// Adds a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: f64) {
        self.gauges(name, help, [(Vec::new(), value)]);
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
        self.0.register(name, help, family);
    }

    /// Adds a counter without labels. Its name gets the suffix `_total`.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.counters(name, help, [(Vec::new(), value)]);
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
        self.0.register(name, help, family);
    }

    /// Adds one histogram for each value of `label`.
    pub fn waits<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        rows: impl IntoIterator<Item = (&'a &'static str, &'a LatencyHistogram)>,
    ) {
        let row = |(of, waits): (&&str, &LatencyHistogram)| {
            ([(label, (*of).to_owned())], waits.0.clone())
        };
        self.0.register(name, help, LabeledHistograms(rows.into_iter().map(row).collect()));
    }

    #[must_use]
    pub fn text(&self, format: MetricsTextFormat) -> String {
        let mut encoded = String::new();
        // Writing to a string does not fail.
        let _ = match format {
            MetricsTextFormat::Prometheus => prometheus_text::encode(&mut encoded, &self.0),
            MetricsTextFormat::OpenMetrics => text::encode(&mut encoded, &self.0),
        };
        encoded
    }
}

#[cfg(test)]
mod tests {
    //! Goal: metrics have the names, units and labels that Prometheus expects.
    //! Method: one metric of each type.

    use super::*;

    #[test]
    fn metrics_are_encoded_as_prometheus_expects() {
        let mut sheet = MetricsSnapshot::default();
        sheet.counters("requests", "Requests", [(vec![("operation", "get".to_owned())], 7)]);
        sheet.gauge("clients", "Clients", 3.0);
        let waits = LatencyHistogram::default();
        waits.note(0.001);
        sheet.waits("request_seconds", "Waits", "operation", [(&"get", &waits)]);
        let text = sheet.text(MetricsTextFormat::OpenMetrics);
        for line in [
            "# TYPE tandem_requests counter",
            "tandem_requests_total{operation=\"get\"} 7",
            "tandem_clients 3.0",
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
