//! The content of `/console.json`. Only the console reads it, so it may change in any version.

use serde_json::{Value, json};
use tandem_protocol::message::Overview;
use tandem_protocol::records::Recovery;
use tandem_protocol::status::SetStatus;

use super::banner::{Banner, server_remark};
use super::events::EventLog;
use super::problems::{self, Problem, ProblemSeverity};
use crate::status::{self, KeySetCondition, hosts, namespaces};

/// The fields that have the same content as in `tandem status -o json`.
const STATUS_FIELDS: [&str; 14] = [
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
    "hottest",
    "planned_work",
];

/// The response of the active metaserver of the cluster `name`, at the Unix time `now`.
pub fn active(name: &str, overview: &Overview, events: &EventLog, now: i64) -> Value {
    let problems = problems::find(overview, now);
    let conditions = KeySetCondition::of_all(overview);
    let banner = Banner::new(overview, &problems, &conditions);
    let sets = overview.status.sets.iter().zip(conditions.iter().copied());
    let sets = sets.map(|(set, condition)| key_set(overview, set, condition));
    let recoveries = overview.status.recoveries.iter().rev().map(|it| recovery(it, events));
    let mut shown = json!({
        "name": name,
        "version": env!("CARGO_PKG_VERSION"),
        "now": now,
        "in_etcd": status::is_in_etcd(overview),
        "health": banner.health.map_or("ok", ProblemSeverity::name),
        "headline": banner.headline,
        "reassurance": banner.reassurance,
        "tiles": banner.tiles_json(),
        "problems": problems.iter().map(problem).collect::<Vec<Value>>(),
        "sets": sets.collect::<Vec<Value>>(),
        "recoveries": recoveries.collect::<Vec<Value>>(),
        "events": events.json(),
    });
    let mut status = status::json::overview(overview);
    for field in STATUS_FIELDS {
        shown[field] = status[field].take();
    }
    for (index, server) in overview.status.servers.iter().enumerate() {
        shown["servers"][index]["host"] = hosts::server_host_name(overview, server.id).into();
        if let Some((word, Some(severity))) = server_remark(overview, server) {
            shown["servers"][index]["remark"] = json!({ "word": word, "tone": severity.name() });
        }
        let mut copies = overview.losses.iter().flat_map(|loss| &loss.copies);
        shown["servers"][index]["has_stale_replicas"] = copies.any(|it| it.0 == server.id).into();
    }
    for (index, namespace) in overview.namespaces.iter().enumerate() {
        let fault = namespaces::key_set_fault(namespace, &conditions);
        shown["namespaces"][index]["fault"] = fault.into();
    }
    for (index, metaserver) in status::metaservers(overview).iter().enumerate() {
        let host = hosts::metaserver_host_name(overview, metaserver);
        shown["metaservers"][index]["host"] = host.into();
        shown["metaservers"][index]["witness"] = status::is_witness(overview, metaserver).into();
    }
    shown
}

/// The response of a standby, which knows at most the address of the active metaserver.
pub fn standby(active_address: Option<&str>) -> Value {
    json!({
        "standby": true,
        "knows_active": active_address.is_some(),
        "active_host": active_address.and_then(hosts::remote_host),
    })
}

fn problem(it: &Problem) -> Value {
    json!({
        "id": it.id,
        "severity": it.severity.name(),
        "summary": it.summary,
        "detail": it.detail,
        "remedy": it.remedy,
        "runbook": it.kind.runbook_section(),
    })
}

/// `[state, servers with the primary first, keys, bytes]`. Field names would make up most of a
/// response with thousands of key sets.
fn key_set(overview: &Overview, it: &SetStatus, condition: KeySetCondition) -> Value {
    let members = it.configuration.iter().flat_map(|it| it.members());
    let servers: Vec<u16> = members.map(|it| it.server.0).collect();
    let size = status::json::key_set_size(overview, it.set).unwrap_or_default();
    json!([condition.name(), servers, size["keys"], size["bytes"]])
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
