//! A row of the comparison: its metrics, and its line of the table.

use tandem_local::stats::{tenth, thousandth};

use super::RowKind;
use crate::harness::sut::System;
use crate::harness::{Report, metrics};
use crate::report::table::with_separators;

/// The metric, the two lines of the heading, and the width of each column after the load.
const COLUMNS: [(&str, [&str; 2], usize); 9] = [
    ("tandem_own_connections", ["Tandem", "own conns"], 11),
    ("own_connections_ratio", ["", "/Redis"], 6),
    ("tandem", ["Tandem", "shared"], 11),
    ("ratio", ["", "/Redis"], 6),
    ("peer", ["", "Redis"], 11),
    ("limit_own_connections", ["echo", "own conns"], 11),
    ("limit", ["echo", "shared"], 11),
    ("share_of_limit", ["of", "echo"], 6),
    ("etcd", ["", "etcd"], 11),
];

/// The products, versions and settings of the peers.
pub struct PeerNames {
    pub redis: String,
    /// None if etcd does not take part.
    pub etcd: Option<String>,
}

/// Builds a row from the `median` of each system, which is none if the system was not measured.
/// Throughput is in operations per second, latency in microseconds.
pub fn build(
    op: RowKind,
    load: &str,
    names: &PeerNames,
    median: impl Fn(System) -> Option<f64>,
) -> Report {
    let [tandem, peer, limit] = [System::Tandem, System::Redis, System::Echo]
        .map(|system| median(system).unwrap_or_default());
    // A share of 1 means that Tandem adds no overhead to the raw network.
    let (unit, share) = match op {
        RowKind::Get | RowKind::Put => ("op/s", tandem / limit),
        _ => ("us", limit / tandem),
    };
    let dedicated = median(System::TandemDedicated);
    let row = Report::comparison(&op.name(), load, unit, tandem).with_peer(&names.redis, peer);
    let row = row.with(metrics! {
        "tandem_own_connections": dedicated.map(tenth),
        "own_connections_ratio": dedicated.map(|dedicated| thousandth(dedicated / peer)),
        "limit": tenth(limit), "share_of_limit": thousandth(share),
        "limit_own_connections": median(System::EchoDedicated).map(tenth),
    });
    let Some(name) = &names.etcd else { return row };
    let etcd = median(System::Etcd);
    let ratio = etcd.map(|etcd| thousandth(tandem / etcd));
    row.with(metrics! { "etcd": etcd.map(tenth), "etcd_name": name, "etcd_ratio": ratio })
}

/// The systems that did not keep up with the rate of an open loop, as text; empty if all did. The
/// latency of such a system only reflects the length of the run.
pub fn behind(row: &Report) -> String {
    let peer = row.text("peer_name");
    let all = [("kept_up", "Tandem"), ("peer_kept_up", peer), ("limit_kept_up", "the echo")];
    let behind = all.into_iter().filter(|(metric, _)| row.get(metric) == Some(&false.into()));
    let names: Vec<&str> = behind.map(|(_, name)| name).collect();
    if names.is_empty() {
        String::new()
    } else {
        format!("rate not sustained: {}", names.join(", "))
    }
}

/// Formats one metric of a row.
pub fn cell(row: &Report, metric: &str) -> String {
    match row.number(metric) {
        None => "-".to_owned(),
        Some(ratio) if metric.ends_with("ratio") => format!("{ratio:.2}"),
        Some(share) if metric == "share_of_limit" => format!("{:.0} %", share * 100.0),
        Some(latency) if row.text("unit") == "us" => format!("{latency:.1} us"),
        Some(rate) => with_separators(rate.round() as u64),
    }
}

/// The row as a line of the table.
pub fn line(row: &Report) -> String {
    let cells = COLUMNS.map(|(metric, _, width)| format!(" {:>width$}", cell(row, metric)));
    let mut line = format!("{:<14} {:<16}{}", row.text("op"), row.text("load"), cells.concat());
    if row.get("syncs").is_some() {
        let syncs = ["syncs", "peer_syncs", "etcd_syncs"].map(|metric| cell(row, metric));
        line += &format!("  syncs/s {}", syncs.join("; "));
    }
    format!("{line}  {}", behind(row)).trim_end().to_owned()
}

pub fn header(names: &PeerNames) -> String {
    let etcd = names.etcd.as_ref().map(|etcd| format!(", {etcd}")).unwrap_or_default();
    let [upper, lower] = [0, 1].map(|line| {
        COLUMNS.map(|(_, heading, width)| format!(" {:>width$}", heading[line])).concat()
    });
    format!(
        "Tandem compared with {}{etcd} and a bare QUIC echo; medians, op/s, latency in us:\n\n\
         {:31}{upper}\n{:<14} {:<16}{lower}",
        names.redis, "", "op", "load"
    )
}

/// Each system's guarantees for the measured operations.
pub fn guarantees(names: &PeerNames, durable: bool) -> String {
    let (where_to, replica) = if durable {
        ("on disk", "synced on the master, and sent to the replica")
    } else {
        ("in memory", "the replica has it (in memory)")
    };
    let peer = &names.redis;
    let etcd = names.etcd.as_ref().map_or("", |_| {
        "\netcd        put: synced to disk on two of three nodes, and never lost afterwards.\n\
         \x20           get: linearizable, confirmed by the leader."
    });
    format!(
        "\nWhat an acknowledgement guarantees:\n\
         Tandem      put: all replicas have it ({where_to}); no acknowledged write is lost when\n\
         \x20           a server fails. get: linearizable, from the primary under a lease.\n\
         {peer:<11} set + WAIT 1: {replica}; a failover can still lose it,\n\
         \x20           because a stale master is not fenced. get: from the master, and stale\n\
         \x20           after a failover that the master has not noticed.\n\
         echo        none: the bytes are returned.{etcd}"
    )
}

#[cfg(test)]
mod tests {
    //! Goal: a row has the same content as text, as JSON and as a plot, and no ratio is inverted.
    //! Method: synthetic rows.

    use super::*;

    fn row(op: RowKind, etcd: Option<&str>) -> Report {
        let names = PeerNames { redis: "Redis".to_owned(), etcd: etcd.map(str::to_owned) };
        build(op, "8x128", &names, |system| match system {
            System::Tandem => Some(1_000.0),
            System::TandemDedicated => Some(250.0),
            System::Redis => Some(500.0),
            System::Echo => Some(4_000.0),
            System::Etcd => Some(33.0),
            _ => None,
        })
    }

    #[test]
    fn a_row_is_a_line_and_a_panel() {
        let row = row(RowKind::Get, Some("etcd 3"));
        let cells = line(&row).split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(cells, "get 8x128 250 0.50 1,000 2.00 500 - 4,000 25 % 33");
        let plot = crate::compare::plot::draw(&[row]);
        for text in ["get 8x128: 2.00 times the peer", ">1,000<", ">250<", ">500<", "4,000", ">33<"]
        {
            assert!(plot.contains(text), "{text} in {plot}");
        }
    }

    #[test]
    fn a_row_is_an_object() {
        let json = row(RowKind::P50Put, None).json();
        assert_eq!(json["op"], "p50_put");
        assert_eq!([&json["ratio"], &json["own_connections_ratio"]], [2.0, 0.5]);
        assert_eq!(json["share_of_limit"], 4.0, "the latency of the limit over Tandem's");
        assert_eq!(json.get("limit_own_connections"), Some(&serde_json::Value::Null));
        assert_eq!([json.get("rate"), json.get("etcd")], [None; 2]);
        assert_eq!(row(RowKind::Get, Some("etcd 3")).json()["etcd"], 33.0);
    }

    #[test]
    fn a_row_reports_which_side_fell_behind() {
        let open = metrics! { "kept_up": true, "peer_kept_up": false, "limit_kept_up": true };
        let line = line(&row(RowKind::P99HalfLoad, None).with(open));
        assert!(line.ends_with(" -  rate not sustained: Redis"), "{line}");
    }
}
