//! `status --watch`.
//!
//! Goal: JSON output has one object per line, even while the metaserver is down, and Ctrl-C exits
//! with code 0.
//! Method: read the command's output line by line.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tandem_local::{CLIENT, ClusterSpec, Role};

use crate::cluster::harness::TestCluster;

/// How many lines may precede the expected line. Each takes less than four seconds.
const LINES_MAX: usize = 100;

#[test]
fn the_status_is_watched_until_an_interrupt() {
    let mut cluster = TestCluster::start_healthy(&ClusterSpec::default());
    let mut watch = cluster
        .client(CLIENT)
        .args(["status", "--watch", "50ms", "-o", "json"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the binary starts");
    let out = watch.stdout.take().expect("it was piped");
    let mut lines = BufReader::new(out).lines().map(|line| {
        let line = line.expect("valid UTF-8");
        let object: serde_json::Value = serde_json::from_str(&line).expect("one object a line");
        assert!(object["at"].is_string(), "{line}");
        object
    });
    let mut until = |what: &str, wanted: fn(&serde_json::Value) -> bool| {
        lines.by_ref().take(LINES_MAX).find(wanted).unwrap_or_else(|| panic!("{what}"));
    };
    until("a healthy cluster", |it| it["ready"] == true);
    until("another picture", |it| it["ready"] == true);
    cluster.kill(Role::Meta).expect("a running metaserver");
    until("words about the metaserver's absence", |it| {
        it["error"].is_string() && it["outage"]["metaservers"][0]["state"] == "no-answer"
    });
    cluster.start_meta().expect("the binary starts");
    until("a healthy cluster again", |it| it["ready"] == true);
    kill_process(Pid::from_child(&watch), Signal::INT).expect("the process runs");
    assert!(watch.wait().expect("a child").success(), "Ctrl-C is the way to end it");
}
