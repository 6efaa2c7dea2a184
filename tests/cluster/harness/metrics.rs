//! Scraping the HTTP endpoints of a test cluster.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use tandem_local::{ClusterSpec, ports};

use super::{RECOVERY_TIMEOUT, TestCluster, wait};

/// Starts a cluster with metrics, and returns the metaserver's HTTP port. Server N listens on that
/// port plus N.
pub fn start(mut plan: ClusterSpec) -> (TestCluster, u16) {
    let meta = ports::consecutive(plan.servers + 1).expect("free ports");
    let section = format!("\n[metrics]\nlisten = \"127.0.0.1:{meta}\"");
    plan.settings.push(section);
    (TestCluster::start(&plan), meta)
}

/// Sends an HTTP request, and returns the status code and the body.
pub fn http(port: u16, method: &str, path: &str) -> Result<(u16, String), String> {
    let answer = || {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        let head = format!("{method} {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(head.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    let answer = answer().map_err(|error: std::io::Error| error.to_string())?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no end of the head")?;
    let status = head.split(' ').nth(1).and_then(|it| it.parse().ok()).ok_or("no status")?;
    Ok((status, body.to_owned()))
}

const MANUAL: &str = include_str!("../../../docs/metrics.md");

/// A metric as the manual lists it.
struct DocumentedMetric {
    name: &'static str,
    labels: Vec<&'static str>,
    kind: &'static str,
    /// Marked as released without the label `cluster`.
    is_marked: bool,
}

/// The manual's entries for a metric, or for the histogram to which the series `name` belongs. A
/// metric has an entry for each kind of process that exports it.
fn documented(name: &str) -> impl Iterator<Item = DocumentedMetric> {
    let histogram = ["_bucket", "_count", "_sum"].iter().find_map(|it| name.strip_suffix(it));
    let entries = MANUAL.lines().filter_map(|line| {
        let (series, rest) = line.strip_prefix("- `")?.split_once('`')?;
        let (mark, kind) = rest.split_once("): ")?.0.split_once(" (")?;
        let mut words = series.split_terminator(['{', ',', '}']);
        let name = words.next()?;
        Some(DocumentedMetric { name, labels: words.collect(), kind, is_marked: mark == "†" })
    });
    entries.filter(move |it| it.name == name || Some(it.name) == histogram)
}

/// The text of a series, with the label `cluster` unless the manual marks the metric as released.
fn labelled(series: &str) -> String {
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    if documented(name).any(|it| it.is_marked) {
        series.to_owned()
    } else if labels.is_empty() {
        format!("{name}{{cluster=\"local\"}}")
    } else {
        format!("{name}{{cluster=\"local\",{labels}")
    }
}

/// The value of the time series `name`, which is given without the label `cluster`.
pub fn metric(port: u16, name: &str) -> Result<f64, String> {
    let (status, text) = http(port, "GET", "/metrics")?;
    assert_eq!(status, 200, "{text}");
    let series = labelled(name);
    let line = text.lines().find_map(|it| it.strip_prefix(&series)?.strip_prefix(' '));
    line.and_then(|it| it.parse().ok()).ok_or_else(|| format!("no {series} in\n{text}"))
}

/// Waits until the time series `name` has the value `expected`.
pub fn until_metric(port: u16, name: &str, expected: f64) {
    wait::until(name, RECOVERY_TIMEOUT, || match metric(port, name)? {
        found if found == expected => Ok(()),
        found => Err(format!("{found} instead of {expected}")),
    });
}

/// Checks that every metric of a process is in the manual with its type and labels, and has the
/// label `cluster` if the manual says so.
pub fn assert_documented(port: u16) {
    let (_, metrics) = http(port, "GET", "/metrics").expect("a response");
    for line in metrics.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|it| it.split_once(' ')) {
            let is_listed = documented(name).any(|it| it.name == name && it.kind == kind);
            assert!(is_listed, "{name} is not documented");
        } else if let Some(name) = line.split(['{', ' ']).next().filter(|it| *it != "#") {
            assert_eq!(line.contains("{cluster=\"local\""), labelled(name) != name, "{line}");
            let labels = line.split(['{', ',']).filter_map(|it| Some(it.split_once("=\"")?.0));
            let labels = Vec::from_iter(labels.filter(|it| !["cluster", "le"].contains(it)));
            assert!(documented(name).any(|it| it.labels == labels), "other labels in {line}");
        }
    }
}

/// Opens the status page's event stream, and reads until it contains `end`.
pub fn events(port: u16, end: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("it listens");
    stream.set_read_timeout(Some(RECOVERY_TIMEOUT)).expect("the stream is open");
    stream.write_all(b"GET /events HTTP/1.1\r\nHost: test\r\n\r\n").expect("it reads");
    let (mut text, mut more) = (String::new(), [0; 4_096]);
    while !text.contains(end) {
        let count = stream.read(&mut more).expect("it answers");
        assert!(count > 0, "no {end} in {text}");
        text.push_str(&String::from_utf8_lossy(&more[..count]));
    }
    (stream, text)
}
