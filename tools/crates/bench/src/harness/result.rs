//! The result of a benchmark or of a drill: named metrics, and failed checks.

use std::fmt::{self, Display};

use serde_json::{Value, json};
use tandem_local::stats::{hundredth, thousandth};

/// The longest line on which all metrics are printed together.
const COLUMNS: usize = 140;

/// Builds a `Report` from `"name": value` pairs.
macro_rules! metrics {
    ($($name:literal: $value:expr),* $(,)?) => {{
        let mut report = $crate::harness::Report::default();
        $(report.metric($name, serde_json::json!($value));)*
        report
    }};
}
pub(crate) use metrics;

/// The names of the metrics are JSON fields, which scripts rely on.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// In the order in which they are printed.
    metrics: Vec<(String, Value)>,
    failures: Vec<String>,
}

impl Report {
    /// The fields that all rows of `compare` have. `tandem` is the main figure, in `unit`. The
    /// `limit` is the best figure that the network or the data itself allows.
    pub fn comparison(op: &str, load: &str, unit: &str, tandem: f64) -> Report {
        metrics! {
            "op": op, "load": load, "unit": unit, "tandem": hundredth(tandem),
            "peer": (), "peer_name": (), "ratio": (), "limit": (), "share_of_limit": (),
        }
    }

    /// Adds the peer's main figure to a comparison.
    pub fn with_peer(self, name: &str, peer: f64) -> Report {
        let ratio = self.number("tandem").map(|tandem| thousandth(tandem / peer));
        self.with(metrics! { "peer": hundredth(peer), "peer_name": name, "ratio": ratio })
    }

    /// Adds the metrics and the failed checks of `other`.
    pub fn with(mut self, other: Report) -> Report {
        other.metrics.into_iter().for_each(|(name, value)| self.metric(&name, value));
        self.failures.extend(other.failures);
        self
    }

    /// Adds or replaces a metric; `name` ends with its unit.
    pub fn metric(&mut self, name: &str, value: impl Into<Value>) {
        self.metrics.retain(|(other, _)| other != name);
        self.metrics.push((name.to_owned(), value.into()));
    }

    pub fn get(&self, name: &str) -> Option<&Value> {
        self.metrics.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }

    pub fn number(&self, name: &str) -> Option<f64> {
        self.get(name)?.as_f64()
    }

    /// A string metric; empty if there is none.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// Records `message` as a failure unless `condition` holds.
    pub fn check(&mut self, condition: bool, message: impl Display) {
        if !condition {
            self.failures.push(message.to_string());
        }
    }

    pub fn passed(&self) -> bool {
        self.failures.is_empty()
    }

    pub fn json(&self) -> Value {
        self.metrics.iter().cloned().collect()
    }

    /// The summary of the drill `name`.
    pub fn drill_json(&self, name: &str) -> Value {
        json!({
            "drill": name, "holds": self.passed(), "broken": self.failures, "figures": self.json(),
        })
    }
}

/// A benchmark has printed its results already.
impl From<()> for Report {
    fn from((): ()) -> Report {
        Report::default()
    }
}

/// All metrics on one line if they fit, so that similar results line up, or else one on each line.
impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let shown = self.metrics.iter().filter(|(_, value)| !value.is_null());
        let pairs = shown.clone().map(|(name, value)| format!("  {name}={}", plain(value)));
        let mut lines = vec![pairs.collect::<String>()];
        if lines[0].len() > COLUMNS {
            lines = shown.map(|(name, value)| format!("  {name:<32} {}", plain(value))).collect();
        }
        lines.extend(self.failures.iter().map(|message| format!("  BROKEN: {message}")));
        f.write_str(&lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a row has a ratio only if there is a peer, and one failed check fails a drill.
    //! Method: synthetic results.

    use super::*;

    #[test]
    fn a_row_is_an_object() {
        let alone = Report::comparison("handover", "8", "ms", 2.504).with(metrics! { "worst": 9 });
        assert_eq!(alone.to_string(), "  op=handover  load=8  unit=ms  tandem=2.5  worst=9");
        assert_eq!(alone.json().get("ratio"), Some(&Value::Null));
        assert_eq!(alone.with_peer("Redis", 5.0).json()["ratio"], 0.5);
    }

    #[test]
    fn one_failed_check_fails_the_drill() {
        let mut report = Report::default();
        report.check(true, "fine");
        assert!(report.passed());
        report.check(false, "not fine");
        report.check(true, "fine again");
        assert_eq!(Report::default().with(report).drill_json("kill")["holds"], false);
    }
}
