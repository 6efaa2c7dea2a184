//! A row of the comparison, as a line of the table and as JSON.

use serde_json::{Value, json};
use tandem_local::stats::{tenth, thousandth};

use super::RowKind;

/// The medians for one load. Throughput is in operations per second, latency in microseconds.
#[derive(Clone, Debug)]
pub struct ComparisonRow {
    pub op: RowKind,
    pub load: String,
    /// All sessions share the connections of one client.
    pub tandem: f64,
    /// Each session has dedicated connections; none if not measured, or if it makes no difference.
    pub tandem_own_connections: Option<f64>,
    pub peer: f64,
    pub peer_name: String,
    /// The raw echo with as many connections as the shared sessions use.
    pub limit: f64,
    /// The raw echo with one connection per session.
    pub limit_own_connections: Option<f64>,
    /// etcd's result, if it was measured, and its name, if it takes part.
    pub etcd: Option<f64>,
    pub etcd_name: Option<String>,
    /// Set for an open loop.
    pub open: Option<OpenLoop>,
    /// Disk flushes per second under Tandem, its peer and etcd, in a durable run.
    pub syncs: Option<[f64; 3]>,
}

/// The rate of an open loop, and which systems kept up with it. The latency of a system that did
/// not keep up only reflects the length of the run.
#[derive(Clone, Copy, Debug)]
pub struct OpenLoop {
    /// Operations per second.
    pub rate: f64,
    pub kept_up: bool,
    pub peer_kept_up: bool,
    pub limit_kept_up: bool,
}

impl ComparisonRow {
    /// Tandem's result divided by its peer's.
    #[must_use]
    pub fn ratio(&self) -> f64 {
        self.tandem / self.peer
    }

    /// The same ratio with dedicated connections for each session, as separate applications have.
    #[must_use]
    pub fn own_connections_ratio(&self) -> Option<f64> {
        self.tandem_own_connections.map(|it| it / self.peer)
    }

    /// Tandem's efficiency relative to the raw network: 1 means no overhead.
    #[must_use]
    pub fn share_of_limit(&self) -> f64 {
        if self.op.is_latency() { self.limit / self.tandem } else { self.tandem / self.limit }
    }

    #[must_use]
    pub fn json(&self) -> Value {
        let mut row = json!({
            "op": self.op.name(),
            "load": self.load,
            "unit": if self.op.is_latency() { "us" } else { "op/s" },
            "tandem": tenth(self.tandem),
            "tandem_own_connections": self.tandem_own_connections.map(tenth),
            "peer": tenth(self.peer),
            "peer_name": self.peer_name,
            "limit": tenth(self.limit),
            "limit_own_connections": self.limit_own_connections.map(tenth),
            "ratio": thousandth(self.ratio()),
            "own_connections_ratio": self.own_connections_ratio().map(thousandth),
            "share_of_limit": thousandth(self.share_of_limit()),
        });
        if let Some(name) = &self.etcd_name {
            row["etcd"] = json!(self.etcd.map(tenth));
            row["etcd_name"] = json!(name);
            row["etcd_ratio"] = json!(self.etcd.map(|it| thousandth(self.tandem / it)));
        }
        if let Some([tandem, peer, etcd]) = self.syncs {
            row["syncs"] = json!(tenth(tandem));
            row["peer_syncs"] = json!(tenth(peer));
            row["etcd_syncs"] = json!(tenth(etcd));
        }
        if let Some(open) = self.open {
            row["rate"] = json!(tenth(open.rate));
            row["kept_up"] = json!(open.kept_up);
            row["peer_kept_up"] = json!(open.peer_kept_up);
            row["limit_kept_up"] = json!(open.limit_kept_up);
        }
        row
    }

    /// The systems that did not keep up with the rate, as text; empty if all did.
    #[must_use]
    pub fn behind(&self) -> String {
        let Some(open) = self.open else { return String::new() };
        let all = [
            (open.kept_up, "Tandem"),
            (open.peer_kept_up, self.peer_name.as_str()),
            (open.limit_kept_up, "the echo"),
        ];
        let behind: Vec<&str> = all.iter().filter(|it| !it.0).map(|it| it.1).collect();
        if behind.is_empty() {
            String::new()
        } else {
            format!("rate not sustained: {}", behind.join(", "))
        }
    }

    /// The row as a line of the table.
    #[must_use]
    pub fn line(&self) -> String {
        let cell = |it: f64| format_value(self.op, it);
        let optional = |it: Option<f64>| it.map_or_else(|| "-".to_owned(), cell);
        let ratio = |it: f64| format!("{it:.2}");
        let mut line = columns([
            self.op.name(),
            &self.load,
            &optional(self.tandem_own_connections),
            &self.own_connections_ratio().map_or_else(|| "-".to_owned(), ratio),
            &cell(self.tandem),
            &ratio(self.ratio()),
            &cell(self.peer),
            &optional(self.limit_own_connections),
            &cell(self.limit),
            &format!("{:.0} %", self.share_of_limit() * 100.0),
        ]);
        if self.etcd_name.is_some() {
            line.push_str(&etcd_column(&optional(self.etcd)));
        }
        if let Some(syncs) = self.syncs {
            let [tandem, peer, etcd] = syncs.map(|it| format!("{it:.0}"));
            line.push_str(&format!("  syncs/s {tandem}, {peer}, {etcd}"));
        }
        format!("{line}  {}", self.behind()).trim_end().to_owned()
    }
}

/// Formats a result of `op`.
#[must_use]
pub fn format_value(op: RowKind, value: f64) -> String {
    if op.is_latency() { format_latency(value) } else { grouped(value) }
}

fn columns(cells: [&str; 10]) -> String {
    let [op, load, own, own_ratio, shared, ratio, peer, limit_own, limit, share] = cells;
    format!(
        "{op:<14} {load:<16} {own:>11} {own_ratio:>6} {shared:>11} {ratio:>6} {peer:>11} \
         {limit_own:>11} {limit:>11} {share:>6}"
    )
}

/// One more column, if etcd takes part.
fn etcd_column(cell: &str) -> String {
    format!(" {cell:>11}")
}

/// Prints the table's header.
pub fn print_header(peer: &str, etcd: Option<&str>) {
    let peers = etcd.map_or_else(|| peer.to_owned(), |etcd| format!("{peer}, {etcd}"));
    println!("Tandem compared with {peers} and a bare QUIC echo; medians, op/s, latency in us:\n");
    let last = etcd.map(|_| etcd_column("etcd")).unwrap_or_default();
    println!("{}", columns(["", "", "Tandem", "", "Tandem", "", "", "echo", "echo", "of"]));
    println!(
        "{}{last}",
        columns([
            "op",
            "load",
            "own conns",
            "/Redis",
            "shared",
            "/Redis",
            "Redis",
            "own conns",
            "shared",
            "echo",
        ])
    );
}

/// Prints each system's guarantees for the measured operations.
pub fn print_guarantees(peer: &str, etcd: Option<&str>, durable: bool) {
    let (where_to, replica) = if durable {
        ("on disk", "synced on the master, and sent to the replica")
    } else {
        ("in memory", "the replica has it (in memory)")
    };
    println!(
        "\nWhat an acknowledgement guarantees:\n\
         Tandem      put: all replicas have it ({where_to}); no acknowledged write is lost when\n\
         \x20           a server fails. get: linearizable, from the primary under a lease.\n\
         {peer:<11} set + WAIT 1: {replica}; a failover can still lose it,\n\
         \x20           because a stale master is not fenced. get: from the master, and stale\n\
         \x20           after a failover that the master has not noticed.\n\
         echo        none: the bytes are returned."
    );
    if etcd.is_some() {
        println!(
            "etcd        put: synced to disk on two of three nodes, and never lost afterwards.\n\
             \x20           get: linearizable, confirmed by the leader."
        );
    }
}

/// Formats a number with thousands separators.
fn grouped(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

fn format_latency(us: f64) -> String {
    format!("{us:.1} us")
}

#[cfg(test)]
mod tests {
    //! Goal: a row has the same content as text and as JSON, and no ratio is inverted.
    //! Method: synthetic rows.

    use super::*;

    fn row(op: RowKind) -> ComparisonRow {
        ComparisonRow {
            op,
            load: "50x16".to_owned(),
            tandem: 1_234_567.0,
            tandem_own_connections: None,
            peer: 617_283.5,
            peer_name: "Redis".to_owned(),
            limit: 2_469_134.0,
            limit_own_connections: Some(999.0),
            etcd: None,
            etcd_name: None,
            open: None,
            syncs: None,
        }
    }

    #[test]
    fn a_row_is_a_line() {
        let line = row(RowKind::Get).line();
        let cells: Vec<&str> =
            line.split("  ").map(str::trim).filter(|it| !it.is_empty()).collect();
        assert_eq!(cells[..5], ["get", "50x16", "-", "-", "1 234 567"], "{line}");
        let own = ComparisonRow { tandem_own_connections: Some(308_641.75), ..row(RowKind::Get) };
        assert!(own.line().contains("308 642   0.50   1 234 567   2.00"), "{}", own.line());
        assert_eq!(own.json()["own_connections_ratio"], 0.5);
        assert!(line.contains("2.00") && line.ends_with("50 %"), "{line}");
    }

    #[test]
    fn a_row_is_an_object() {
        let json = row(RowKind::P50Put).json();
        assert_eq!(json["op"], "p50_put");
        assert_eq!(json["ratio"], 2.0);
        assert_eq!(json["share_of_limit"], 2.0, "the wait of the limit over Tandem's");
        assert_eq!(json["tandem_own_connections"], Value::Null);
        assert_eq!(json.get("rate"), None, "a closed loop has none");
    }

    #[test]
    fn etcd_has_a_column_where_it_takes_part() {
        assert_eq!(row(RowKind::Get).json().get("etcd"), None);
        let name = Some("etcd 3".to_owned());
        let with_etcd =
            ComparisonRow { etcd: Some(1_234.0), etcd_name: name.clone(), ..row(RowKind::Get) };
        assert!(with_etcd.line().ends_with(" 1 234"), "{}", with_etcd.line());
        assert_eq!(with_etcd.json()["etcd"], 1_234.0);
        let without = ComparisonRow { etcd_name: name, ..row(RowKind::P99HalfLoad) };
        assert!(without.line().ends_with(" -"), "{}", without.line());
        assert_eq!(without.json()["etcd"], Value::Null);
    }

    #[test]
    fn a_row_reports_which_side_fell_behind() {
        let open =
            OpenLoop { rate: 1_000.04, kept_up: true, peer_kept_up: false, limit_kept_up: true };
        let row = ComparisonRow { open: Some(open), ..row(RowKind::P99HalfLoad) };
        assert!(row.line().ends_with("rate not sustained: Redis"), "{}", row.line());
        let json = row.json();
        assert_eq!((&json["rate"], &json["kept_up"]), (&json!(1_000.0), &json!(true)));
        assert_eq!(json["peer_kept_up"], false);
    }
}
