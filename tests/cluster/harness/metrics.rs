//! Scraping the HTTP endpoints of a test cluster.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};

use tandem_local::{ClusterSpec, ports};

use super::{RECOVERY_TIMEOUT, TestCluster};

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

/// The label that every series has.
const CLUSTER_LABEL: &str = "cluster=\"local\"";

/// The value of the time series `name`, which is given without the label `cluster`.
pub fn metric(port: u16, name: &str) -> Result<f64, String> {
    let (status, text) = http(port, "GET", "/metrics")?;
    assert_eq!(status, 200, "{text}");
    let series = match name.split_once('{') {
        Some((name, labels)) => format!("{name}{{{CLUSTER_LABEL},{labels} "),
        None => format!("{name}{{{CLUSTER_LABEL}}} "),
    };
    let line = text.lines().find_map(|it| it.strip_prefix(&series));
    line.and_then(|it| it.parse().ok()).ok_or_else(|| format!("no {series}in\n{text}"))
}

/// Checks that every metric of a process is in the manual, and has the label `cluster`.
pub fn assert_documented(port: u16) {
    let (_, metrics) = http(port, "GET", "/metrics").expect("a response");
    let manual = include_str!("../../../docs/metrics.md");
    for line in metrics.lines() {
        if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|it| it.split_once(' ')) {
            assert!(manual.contains(&format!("| `{name}` | {kind} |")), "{name} is not documented");
        }
        assert!(line.starts_with('#') || line.contains(CLUSTER_LABEL), "{line}");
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
