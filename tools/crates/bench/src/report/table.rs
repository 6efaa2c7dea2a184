//! A table of the report, as Markdown and as JSON. Every figure is a median over the rounds.

use serde_json::{Value, json};
use tandem_local::stats::{hundredth, median, thousandth};

use super::origin::Origin;
use super::sample::Sample;
use crate::harness::load::LoadShape;

/// The line length of the documentation's prose.
const COLUMNS: usize = 120;

/// The figure that a table compares.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Metric {
    /// Operations per second.
    Throughput,
    /// The median latency, with the p99 next to it.
    Latency,
}

/// The part that a system has in a comparison.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Side {
    /// Shown with its ratio to the peer.
    Tandem,
    /// The denominator of the ratios.
    Peer,
    /// Shown without a ratio.
    Other,
}

/// One system of a table.
#[derive(Clone, Debug)]
pub struct Column {
    /// The name in JSON.
    pub key: &'static str,
    pub title: String,
    pub side: Side,
}

/// One load of a table.
#[derive(Clone, Debug)]
pub struct Row {
    pub op: &'static str,
    pub load: LoadShape,
    /// For each column, the sample of each round.
    pub samples: Vec<Vec<Sample>>,
}

impl Row {
    fn median(&self, column: usize, figure: impl Fn(&Sample) -> Option<f64>) -> Option<f64> {
        self.samples[column].iter().map(figure).collect::<Option<_>>().map(median)
    }
}

/// The results of one comparison.
#[derive(Clone, Debug)]
pub struct Table {
    pub name: String,
    /// The systems and their clients, in sentences.
    pub caption: String,
    pub metric: Metric,
    pub columns: Vec<Column>,
    pub rows: Vec<Row>,
}

impl Table {
    fn figure(&self, sample: &Sample) -> Option<f64> {
        match self.metric {
            Metric::Throughput => Some(sample.per_second),
            Metric::Latency => sample.p50_us,
        }
    }

    /// The median of one of Tandem's columns, divided by the peer's median.
    fn ratio(&self, row: &Row, column: usize) -> Option<f64> {
        let peer = self.columns.iter().position(|it| it.side == Side::Peer)?;
        let of = |column| row.median(column, |it| self.figure(it));
        (self.columns[column].side == Side::Tandem).then_some(of(column)? / of(peer)?)
    }

    /// The caption, the table, and a note on its units and its origin.
    pub fn markdown(&self, origin: &Origin) -> String {
        let mut header = vec!["Load".to_owned()];
        for column in &self.columns {
            header.push(column.title.clone());
            header.extend((column.side == Side::Tandem).then(|| "Ratio".to_owned()));
            header.extend((self.metric == Metric::Latency).then(|| "p99".to_owned()));
            header.push("CPU".to_owned());
        }
        let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
        let rule = format!("{}|\n", "|---".repeat(header.len()));
        let rows: String = self.rows.iter().map(|row| line(&self.cells(row))).collect();
        let figures = match self.metric {
            Metric::Throughput => "Operations per second",
            Metric::Latency => "Median latency",
        };
        let note = format!(
            "{figures}, the ratio to {}, and the CPU time per operation of all server-side \
             processes. {}",
            origin.peer.split(' ').next().unwrap_or_default(),
            origin.text()
        );
        format!("{}\n{}{rule}{rows}\n{}", wrap(&self.caption), line(&header), wrap(&note))
    }

    fn cells(&self, row: &Row) -> Vec<String> {
        let microseconds = |it: Option<f64>| it.map(|it| format!("{} µs", two_digits(it)));
        let LoadShape { sessions, outstanding } = row.load;
        let mut cells = vec![Some(format!("{} {sessions} x {outstanding}", row.op))];
        for (index, column) in self.columns.iter().enumerate() {
            let figure = row.median(index, |it| self.figure(it));
            cells.push(match self.metric {
                Metric::Throughput => figure.map(two_digits),
                Metric::Latency => microseconds(figure),
            });
            if column.side == Side::Tandem {
                cells.push(self.ratio(row, index).map(|it| format!("{it:.2}")));
            }
            if self.metric == Metric::Latency {
                cells.push(microseconds(row.median(index, |it| it.p99_us)));
            }
            cells.push(microseconds(row.median(index, |it| Some(it.server_cpu_us))));
        }
        cells.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// One object for each load and system.
    pub fn json(&self, origin: &Origin) -> Vec<Value> {
        let mut objects = Vec::new();
        for row in &self.rows {
            for (index, column) in self.columns.iter().enumerate() {
                let of = |figure: fn(&Sample) -> Option<f64>| row.median(index, figure);
                let rounds = row.samples[index].iter().map(|it| self.figure(it).map(hundredth));
                objects.push(json!({
                    "table": self.name,
                    "op": row.op,
                    "load": row.load.to_string(),
                    "system": column.key,
                    "per_second": of(|it| Some(it.per_second)).map(hundredth),
                    "p50_us": of(|it| it.p50_us).map(hundredth),
                    "p99_us": of(|it| it.p99_us).map(hundredth),
                    "server_cpu_us": of(|it| Some(it.server_cpu_us)).map(hundredth),
                    "client_cpu_us": of(|it| Some(it.client_cpu_us)).map(hundredth),
                    "ratio": self.ratio(row, index).map(thousandth),
                    "each_round": rounds.collect::<Vec<_>>(),
                    "origin": origin.json(),
                }));
            }
        }
        objects
    }
}

/// Rounds to two significant digits, with at most two decimals.
fn two_digits(value: f64) -> String {
    if value < 0.995 {
        format!("{value:.2}")
    } else if value < 9.95 {
        format!("{value:.1}")
    } else {
        let unit = 10_u64.pow((value.round() as u64).max(10).ilog10() - 1);
        with_separators((value / unit as f64).round() as u64 * unit)
    }
}

/// Writes 1234567 as "1,234,567".
pub fn with_separators(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", with_separators(thousands), number % 1_000),
    }
}

/// Breaks a paragraph into lines, each with its newline.
fn wrap(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= COLUMNS => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    //! Goal: a table shows the medians, Tandem's ratio to the peer, and the origin of the figures.
    //! Method: tables of synthetic samples, compared with their expected text.

    use std::time::Duration;

    use super::*;

    fn origin() -> Origin {
        Origin {
            version: "0.1.2".to_owned(),
            commit: "abc1234".to_owned(),
            build: "PGO".to_owned(),
            peer: "Valkey 9.1.0".to_owned(),
            machine: "2 cores".to_owned(),
            keys: 100_000,
            value_bytes: 100,
            rounds: 3,
            length: Duration::from_secs(1),
        }
    }

    fn table(metric: Metric) -> Table {
        let column = |key: &'static str, side| Column { key, title: key.to_owned(), side };
        let sample = |per_second: f64| Sample {
            per_second,
            server_cpu_us: 1e6 / per_second,
            client_cpu_us: 1.0,
            p50_us: Some(1e7 / per_second),
            p99_us: Some(2_345.0),
        };
        let samples = [[900_000.0, 125_000.0, 1_000.0], [100_000.0; 3], [4_000.0; 3]];
        Table {
            name: "example".to_owned(),
            caption: "A caption.".to_owned(),
            metric,
            columns: vec![
                column("tandem", Side::Tandem),
                column("peer", Side::Peer),
                column("etcd", Side::Other),
            ],
            rows: vec![Row {
                op: "get",
                load: LoadShape { sessions: 50, outstanding: 16 },
                samples: samples.map(|it| it.map(sample).to_vec()).to_vec(),
            }],
        }
    }

    #[test]
    fn a_throughput_table_has_medians_ratios_and_its_origin() {
        let text = table(Metric::Throughput).markdown(&origin());
        let (table, note) = text.rsplit_once("\n\n").expect("a note");
        assert_eq!(
            table,
            "A caption.\n\n\
             | Load | tandem | Ratio | CPU | peer | CPU | etcd | CPU |\n\
             |---|---|---|---|---|---|---|---|\n\
             | get 50 x 16 | 130,000 | 1.25 | 8.0 µs | 100,000 | 10 µs | 4,000 | 250 µs |"
        );
        assert!(note.lines().all(|it| it.len() <= COLUMNS), "{note}");
        assert_eq!(
            note.replace('\n', " "),
            "Operations per second, the ratio to Valkey, and the CPU time per operation of all \
             server-side processes. Commit abc1234 (PGO build) and Valkey 9.1.0 on 2 cores, with \
             100,000 keys and 100-byte values. Medians of 3 interleaved rounds of 1s. "
        );
    }

    #[test]
    fn a_latency_table_compares_median_latencies() {
        let text = table(Metric::Latency).markdown(&origin());
        let header = "| Load | tandem | Ratio | p99 | CPU | peer | p99 | CPU | etcd | p99 | CPU |";
        let row = "| get 50 x 16 | 80 µs | 0.80 | 2,300 µs | 8.0 µs | 100 µs | 2,300 µs |";
        assert!(text.contains(header) && text.contains(row), "{text}");
    }

    #[test]
    fn json_has_an_object_for_each_load_and_system() {
        let objects = table(Metric::Throughput).json(&origin());
        let ratios: Vec<_> = objects.iter().map(|it| it["ratio"].as_f64()).collect();
        assert_eq!(ratios, [Some(1.25), None, None]);
        assert_eq!(objects[0]["each_round"], json!([900_000.0, 125_000.0, 1_000.0]));
        assert_eq!(objects[1]["system"], "peer");
        assert_eq!(objects[2]["origin"]["build"], "PGO");
    }

    #[test]
    fn figures_have_two_significant_digits() {
        assert_eq!(
            [0.0, 0.876, 0.999, 9.94, 9.96, 99.6, 1_049.0, 1_050_001.0].map(two_digits),
            ["0.00", "0.88", "1.0", "9.9", "10", "100", "1,000", "1,100,000"]
        );
    }
}
