//! The result of a benchmark that runs on its own cluster, as a row of `compare` or as text.

use serde_json::{Map, Value, json};
use tandem_local::Output;
use tandem_local::stats::{hundredth, thousandth};

/// A benchmark's result.
#[derive(Clone, Debug)]
pub struct BenchResult {
    pub op: &'static str,
    pub load: String,
    pub unit: &'static str,
    pub tandem: f64,
    /// The peer's name and result.
    pub peer: Option<(String, f64)>,
    /// The limit that the network or the data itself sets.
    pub limit: Option<f64>,
    pub share_of_limit: Option<f64>,
    /// Additional JSON fields.
    pub extra: Vec<(&'static str, Value)>,
    /// The same result as text, without the load.
    pub text: String,
}

impl BenchResult {
    #[must_use]
    pub fn json(&self) -> Value {
        let (peer_name, peer) = self.peer.clone().unzip();
        let row = json!({
            "op": self.op,
            "load": self.load,
            "unit": self.unit,
            "tandem": hundredth(self.tandem),
            "peer": peer.map(hundredth),
            "peer_name": peer_name,
            "limit": self.limit.map(hundredth),
            "ratio": peer.map(|peer| thousandth(self.tandem / peer)),
            "share_of_limit": self.share_of_limit.map(thousandth),
        });
        let mut row = match row {
            Value::Object(row) => row,
            _ => Map::new(),
        };
        row.extend(self.extra.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        Value::Object(row)
    }

    /// Prints the result on standard output.
    pub fn print(&self, output: Output) {
        match output {
            Output::Text => println!("{}\n{}", self.load, self.text),
            Output::Json => println!("{}", self.json()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a row has all fields that scripts read, and a ratio only if there is a peer.
    //! Method: synthetic rows.

    use super::*;

    #[test]
    fn a_row_is_an_object() {
        let alone = BenchResult {
            op: "handover",
            load: "so many".to_owned(),
            unit: "ms",
            tandem: 2.504,
            peer: None,
            limit: None,
            share_of_limit: None,
            extra: vec![("tandem_worst", json!(9.0))],
            text: String::new(),
        };
        let row = alone.json();
        assert_eq!((&row["op"], &row["tandem"]), (&json!("handover"), &json!(2.5)));
        assert_eq!((&row["ratio"], &row["peer_name"]), (&Value::Null, &Value::Null));
        assert_eq!(row["tandem_worst"], 9.0);
        let with_peer = BenchResult { peer: Some(("Redis".to_owned(), 5.0)), ..alone };
        assert_eq!(with_peer.json()["ratio"], 0.501);
    }
}
