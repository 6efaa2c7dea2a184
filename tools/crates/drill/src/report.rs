//! The results of a drill: figures, and demands that were not met.

use std::fmt::Display;

use anyhow::Result;
use serde_json::{Map, Value, json};
use tandem_client::Client;
use tandem_local::Load;

/// The result of a completed drill.
#[derive(Debug, Default)]
pub struct Report {
    figures: Map<String, Value>,
    broken: Vec<String>,
}

impl Report {
    /// Adds a figure; `name` ends with its unit.
    pub fn figure(&mut self, name: &str, value: impl Into<Value>) {
        self.figures.insert(name.to_owned(), value.into());
    }

    /// Records `words` as a failure unless `holds`.
    pub fn demand(&mut self, holds: bool, words: impl Display) {
        if !holds {
            self.broken.push(words.to_string());
        }
    }

    /// Ends `load` and adds its figures; no request may have failed.
    ///
    /// # Errors
    /// An acknowledged write was lost, or a stale value was read.
    pub fn end_load(&mut self, load: Load, client: &Client) -> Result<()> {
        let failure = load.first_failure().unwrap_or_default();
        let tally = load.finish(client)?;
        let failed = tally.failed();
        self.figure("reads", tally.reads);
        self.figure("writes", tally.writes);
        self.figure("requests_failed", failed);
        self.demand(failed == 0, format!("{failed} requests failed; the first: {failure}"));
        Ok(())
    }

    /// Whether all demands were met.
    pub fn holds(&self) -> bool {
        self.broken.is_empty()
    }

    /// Prints the results of the drill `name`.
    pub fn print(&self, name: &str, json: bool) {
        for (name, value) in &self.figures {
            println!("  {name:<32} {}", plain(value));
        }
        for words in &self.broken {
            println!("  BROKEN: {words}");
        }
        let holds = if self.holds() { "all holds that must" } else { "not all holds that must" };
        println!("drill {name}: {holds}; nothing is left running");
        if json {
            println!(
                "{}",
                json!({
                    "drill": name, "holds": self.holds(), "broken": self.broken,
                    "figures": self.figures,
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
    //! Goal: an unmet demand is kept.
    //! Method: one that is not met between two that are.

    use super::*;

    #[test]
    fn one_broken_demand_breaks_the_drill() {
        let mut report = Report::default();
        report.demand(true, "fine");
        assert!(report.holds());
        report.demand(false, "not fine");
        report.demand(true, "fine again");
        assert!(!report.holds());
    }
}
