//! The results of a drill: metrics, and failed checks.

use std::fmt::Display;

use anyhow::Result;
use serde_json::{Map, Value, json};
use tandem_client::Client;
use tandem_local::Load;

/// The result of a completed drill.
#[derive(Debug, Default)]
pub struct DrillReport {
    metrics: Map<String, Value>,
    failures: Vec<String>,
}

impl DrillReport {
    /// Adds a metric; `name` ends with its unit.
    pub fn metric(&mut self, name: &str, value: impl Into<Value>) {
        self.metrics.insert(name.to_owned(), value.into());
    }

    /// Records `message` as a failure unless `condition` holds.
    pub fn check(&mut self, condition: bool, message: impl Display) {
        if !condition {
            self.failures.push(message.to_string());
        }
    }

    /// Stops `load` and adds its metrics. Any failed request fails the drill.
    ///
    /// # Errors
    /// An acknowledged write was lost, or a stale value was read.
    pub fn finish_load(&mut self, load: Load, client: &Client) -> Result<()> {
        let failure = load.first_failure().unwrap_or_default();
        let tally = load.finish(client)?;
        let failed = tally.failed();
        self.metric("reads", tally.reads);
        self.metric("writes", tally.writes);
        self.metric("requests_failed", failed);
        self.check(failed == 0, format!("{failed} requests failed; the first: {failure}"));
        Ok(())
    }

    /// Whether all checks passed.
    pub fn passed(&self) -> bool {
        self.failures.is_empty()
    }

    /// Prints the results of the drill `name`.
    pub fn print(&self, name: &str, json: bool) {
        for (name, value) in &self.metrics {
            println!("  {name:<32} {}", plain(value));
        }
        for message in &self.failures {
            println!("  BROKEN: {message}");
        }
        let verdict = if self.passed() { "all checks passed" } else { "some checks failed" };
        println!("drill {name}: {verdict}; all processes have stopped");
        if json {
            println!(
                "{}",
                json!({
                    "drill": name, "holds": self.passed(), "broken": self.failures,
                    "figures": self.metrics,
                })
            );
        }
    }

    /// The summary of a drill that did not complete.
    pub fn failed(name: &str, error: &anyhow::Error) -> Value {
        json!({"drill": name, "holds": false, "broken": [format!("{error:#}")], "figures": {}})
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            value.to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: one failed check fails the drill.
    //! Method: a failed check between two that pass.

    use super::*;

    #[test]
    fn one_failed_check_fails_the_drill() {
        let mut report = DrillReport::default();
        report.check(true, "fine");
        assert!(report.passed());
        report.check(false, "not fine");
        report.check(true, "fine again");
        assert!(!report.passed());
    }
}
