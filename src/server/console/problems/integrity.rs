//! The problems of damaged disks and overdue scrubs.

use tandem_protocol::message::{IntegrityReport, Overview};
use tandem_protocol::types::{KeySet, ServerId};

use super::{DAY_SECONDS, Problem, ProblemKind, listed};
use crate::status::hosts::server_name;
use crate::status::integrity::{DAMAGE_REMEDY, failing_sets};

pub fn find(overview: &Overview, now: i64) -> Vec<Problem> {
    let (mut found, failing) = (Vec::new(), failing_sets(overview));
    if !failing.is_empty() {
        let summary = format!("Keys of {} are damaged on every replica.", listed(&failing));
        let remedy = format!("`tandem status` lists the keys. To replace them, {DAMAGE_REMEDY}.");
        found.push(Problem::critical(ProblemKind::KeysDamaged, "damaged-keys", summary, remedy));
    }
    for (server, report) in &overview.integrity {
        found.extend(damage(overview, *server, report, &failing, now));
        if report.is_overdue(now) {
            let summary =
                format!("The scrub of server {} is overdue.", server_name(overview, *server));
            let remedy = "Run `tandem admin scrub`, and check the server's log. If a scrub takes \
                          that long, raise `scrub_interval`.";
            found.push(Problem::warning(
                ProblemKind::ScrubOverdue,
                format!("scrub-{}", server.0),
                summary,
                remedy,
            ));
        }
    }
    found
}

fn damage(
    overview: &Overview,
    id: ServerId,
    report: &IntegrityReport,
    failing: &[KeySet],
    now: i64,
) -> Option<Problem> {
    let (server, name) = (id.0, server_name(overview, id));
    let sets = report.damage.iter().map(|replica| replica.set);
    let repairing: Vec<KeySet> = sets.filter(|set| !failing.contains(set)).collect();
    let summary = if repairing.is_empty() {
        report.last_repair.filter(|at| now.saturating_sub(*at) < DAY_SECONDS)?;
        format!("Server {name} has found damaged data within the last day.")
    } else {
        format!("Server {name} is repairing damaged keys of {}.", listed(&repairing))
    };
    let remedy = format!(
        "Check the disk and the memory of its host. To replace them, first run `tandem admin \
         drain {server}`."
    );
    Some(Problem::warning(ProblemKind::DamageFound, format!("damage-{server}"), summary, remedy))
}
