//! The section of the status about planned work and stopped servers.

use std::fmt::Write;

use tandem_protocol::message::{CausesReport, PlannedWork};
use tandem_protocol::records::PlannedCause;

pub fn table(report: &CausesReport) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    for server in &report.stopped {
        let _ = writeln!(
            text,
            "server {}: stopped gracefully, and has not started again yet",
            server.0
        );
    }
    if !report.planned.is_empty() {
        text.push_str("\nplanned work  server  replicas  state\n");
    }
    for PlannedWork { cause, server, replicas, is_done } in &report.planned {
        // Any other cause names the server that receives the replicas.
        let direction = if *cause == PlannedCause::Stop { "" } else { "to " };
        let (cause, server) = (cause.name(), format!("{direction}{server}"));
        let state = if *is_done { "done" } else { "in progress" };
        let _ = writeln!(text, "{cause:<12}  {server:<6}  {replicas:>8}  {state}");
    }
    text
}
