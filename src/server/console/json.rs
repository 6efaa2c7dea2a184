//! The content of `/console.json`. Only the console reads it, so it may change in any version.

use serde_json::{Value, json};
use tandem_protocol::message::Overview;
use tandem_protocol::records::Recovery;
use tandem_protocol::status::SetStatus;
use tandem_protocol::types::KeySet;
use tandem_protocol::view::SetState;

use super::events::EventLog;
use super::problems::{self, Problem};
use crate::status;

/// The fields that have the same content as in `tandem status -o json`.
const STATUS_FIELDS: [&str; 15] = [
    "namespaces",
    "sidecars",
    "cluster",
    "servers",
    "data",
    "replicas",
    "format",
    "last_backup",
    "last_scrub",
    "repairs",
    "metaserver",
    "metaservers",
    "tolerated_failures",
    "hottest",
    "planned_work",
];

/// The response of the active metaserver of the cluster `name`, at the Unix time `now`.
pub fn active(name: &str, overview: &Overview, events: &EventLog, now: i64) -> Value {
    let problems = problems::find(overview, now);
    let damaged = status::integrity::failing_sets(overview);
    let sets = overview.status.sets.iter().map(|it| key_set(overview, it, &damaged));
    let recoveries = overview.status.recoveries.iter().rev().map(|it| recovery(it, events));
    let mut shown = json!({
        "name": name,
        "version": env!("CARGO_PKG_VERSION"),
        "now": now,
        "in_etcd": status::is_in_etcd(overview),
        "health": problems.first().map_or("ok", |it| it.severity.name()),
        "headline": problems::headline(overview),
        "problems": problems.iter().map(problem).collect::<Vec<Value>>(),
        "sets": sets.collect::<Vec<Value>>(),
        "recoveries": recoveries.collect::<Vec<Value>>(),
        "events": events.json(),
    });
    let mut status = status::json::overview(overview);
    for field in STATUS_FIELDS {
        shown[field] = status[field].take();
    }
    shown
}

/// The response of a standby, which knows nothing about the cluster.
pub fn standby() -> Value {
    json!({ "standby": true })
}

fn problem(it: &Problem) -> Value {
    json!({
        "id": it.id,
        "severity": it.severity.name(),
        "summary": it.summary,
        "detail": it.detail,
        "remedy": it.remedy,
    })
}

/// `[state, servers with the primary first, keys, bytes]`. Field names would make up most of a
/// response with thousands of key sets.
fn key_set(overview: &Overview, it: &SetStatus, damaged: &[KeySet]) -> Value {
    let state = match it.state {
        SetState::Lost => "lost",
        _ if !status::is_available(overview, it) => "unavailable",
        _ if damaged.binary_search(&it.set).is_ok() => "damaged",
        _ if status::is_under_replicated(overview, it) => "under-replicated",
        _ => "healthy",
    };
    let members = it.configuration.iter().flat_map(|it| it.members());
    let servers: Vec<u16> = members.map(|it| it.server.0).collect();
    let size = status::json::key_set_size(overview, it.set).unwrap_or_default();
    json!([state, servers, size["keys"], size["bytes"]])
}

fn recovery(it: &Recovery, events: &EventLog) -> Value {
    json!({
        "recovery": it.id.0,
        "server": it.failed.server.0,
        "primaries": it.primary_of.len(),
        "secondaries": it.secondary_of.len(),
        "step": status::step(it.step),
        "finished_ms": it.took_ms,
        "started": events.failure_time(it.id),
    })
}
