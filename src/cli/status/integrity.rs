//! The sections of the status about scrubs, repairs and damaged keys.

use tandem_os::clock;
use tandem_protocol::message::{DamagedReplica, Overview, RepairTotals};
use tandem_server::status::integrity::{
    DAMAGE_REMEDY, damaged_replicas, failing_sets, last_scrub, repairs,
};

use super::servers::time_with_age;
use crate::output::counted;

/// Further damaged replicas are only counted.
const LISTED_REPLICAS_MAX: usize = 16;

/// Empty if no server reports its scrubs.
pub fn scrub_lines(overview: &Overview) -> String {
    if overview.integrity.is_empty() {
        return String::new();
    }
    let now = clock::wall_clock();
    let last = last_scrub(overview).map_or("none".to_owned(), time_with_age);
    let is_running = overview.integrity.iter().any(|(_, report)| report.is_scrubbing);
    let running = if is_running { ", one is in progress" } else { "" };
    let mut text =
        format!("last scrub: {last}{running}; repaired: {}\n", repaired(repairs(overview)));
    for (server, report) in &overview.integrity {
        if report.repairs != RepairTotals::default() {
            text += &format!("server {}: repaired {}\n", server.0, repaired(report.repairs));
        }
        if report.is_overdue(now.unix_timestamp()) {
            text += &format!("server {}: scrub is overdue; run `tandem admin scrub`\n", server.0);
        }
    }
    text
}

pub fn repaired(totals: RepairTotals) -> String {
    if totals == RepairTotals::default() {
        return "nothing".to_owned();
    }
    let files = counted(totals.files, "file");
    let ranges = counted(totals.ranges, "key range");
    match totals.diverged {
        0 => format!("{files} and {ranges}"),
        diverged => format!("{files} and {ranges} ({diverged} differed from the primary)"),
    }
}

/// Empty if no member is damaged. For keys that no member has, only the primary is listed.
pub fn damage_table(overview: &Overview) -> String {
    let failing = failing_sets(overview);
    let is_listed = |it: &DamagedReplica| it.fails_requests() || !failing.contains(&it.set);
    let mut replicas = Vec::from_iter(damaged_replicas(overview).filter(|it| is_listed(it.1)));
    replicas.sort_by_key(|(_, replica)| (!replica.fails_requests(), replica.set));
    let mut text = String::new();
    for (server, replica) in replicas.iter().take(LISTED_REPLICAS_MAX) {
        let set = replica.set.0;
        let ranges = counted(replica.range_count, "key range");
        text += &if replica.fails_requests() {
            format!("key set {set}: {ranges} DAMAGED on every replica, where requests fail\n")
        } else {
            format!("key set {set}: server {} is repairing {ranges}\n", server.0)
        };
        text.extend(replica.ranges.iter().map(|range| format!("  {range}\n")));
    }
    if let Some(more @ 1..) = replicas.len().checked_sub(LISTED_REPLICAS_MAX) {
        text += &format!("and {}\n", counted(more, "more damaged replica"));
    }
    let is_partial = |it: &DamagedReplica| it.ranges.len() < it.range_count as usize;
    if replicas.iter().any(|(_, replica)| is_partial(replica)) {
        text += "only an administrator (--as) sees the keys, and `tandem admin backup` lists all\n";
    }
    if !failing.is_empty() {
        text += &format!("to replace the damaged keys, {DAMAGE_REMEDY}\n");
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}
