//! The status as JSON, for `tandem status -o json` and the metaserver's web page.

use serde_json::{Value, json};
use tandem_protocol::message::{
    CausesReport, ClockOwner, FormatBlocker, FormatStatus, MetaserverState, MetaserverStatus,
    Overview, PlannedWork, ReplicaShortage, SetLoss, SettingsStatus, ShortageAction, SidecarStatus,
    StaleReplica, TransactionReport,
};
use tandem_protocol::records::Recovery;
use tandem_protocol::space::{DataSize, SpaceLevel, SpaceUsage};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, KeySet, Member, Op, ServerId};

use super::hosts::{DownHost, configured_address};
use super::tolerance::{DeploymentRisk, ToleratedFailures, metaserver_location, server_host};
use super::{
    CertificateStatusReport, ServerSummary, is_in_etcd, is_ready, last_backup, metaservers,
    of_server, resource, server_state, set_state, step, timestamp, total_size,
};
use super::{integrity, obstacles};

/// All sections of the status.
pub fn overview(overview: &Overview) -> Value {
    let status = &overview.status;
    let certificates = CertificateStatusReport::of(overview);
    let certificates = certificates.as_ref();
    let causes = overview.causes.as_ref();
    let ended = |server| {
        let ending = overview.process_exits.iter().find(|it| it.server == server);
        ending.map(|it| {
            json!({
                "process": it.process,
                "status": it.status,
                "words": it.words,
                "log": it.log,
            })
        })
    };
    let servers: Vec<Value> = status
        .servers
        .iter()
        .map(|it| {
            let summary = ServerSummary::of(overview, it);
            let activity = summary.activity();
            let scrubs = overview.integrity.iter().find(|(server, _)| *server == it.id);
            json!({
                "server": it.id.0,
                "health": summary.health.name(),
                "address": summary.address().map(|it| it.to_string()),
                "configured_address": configured_address(overview, it.id),
                "host": server_host(overview, it.id),
                "zone": summary.zone(),
                "clock_skew_ms": clock_skew_ms(overview, ClockOwner::Server(it.id)),
                "version": activity.map(|it| &it.version),
                "uptime_seconds": activity.map(|it| it.uptime.as_millis() / 1_000),
                "keys": summary.size.map(|it| it.keys),
                "bytes": summary.size.map(|it| it.bytes),
                "requests_per_second": activity.map(|it| it.requests_per_second),
                "incarnation": it.incarnation.0,
                "state": server_state(it.state),
                "primary_of": it.primary_of,
                "secondary_of": it.secondary_of,
                "learner_of": it.learner_of,
                "process": it.process,
                "space": of_server(&overview.spaces, it.id).as_ref().map(space_json),
                "suspected_after_ms":
                    of_server(&overview.failure_timeouts, it.id).map(Span::as_millis),
                "load": of_server(&overview.elastic.loads, it.id).unwrap_or(0),
                "spare": overview.elastic.spares.contains(&it.id),
                "stopped": causes.is_some_and(|all| all.stopped.contains(&it.id)),
                "ended": ended(it.id),
                "scrub": scrubs.map(|(_, report)| integrity::server_json(report)),
                "certificate": certificates.and_then(|all| all.server(it.id)),
            })
        })
        .collect();
    let sets: Vec<Value> = status
        .sets
        .iter()
        .map(|it| {
            json!({
                "set": it.set.0,
                "state": set_state(it.state),
                "configuration": it.configuration.as_ref().map(configuration),
                "redundant": it.redundant,
                "under_replicated": super::is_under_replicated(overview, it),
                "open": it.open,
                "available": super::is_available(overview, it),
                "data": key_set_size(overview, it.set),
                "loss": overview.losses.iter().find(|loss| loss.set == it.set).map(loss),
            })
        })
        .collect();
    let down_hosts = DownHost::find(overview).into_iter().map(|it| down_host(overview, &it));
    let metaservers = metaservers(overview).iter().map(|it| metaserver(overview, it));
    json!({
        "settings": overview.settings.as_ref().map(settings),
        "format": overview.format.as_ref().map(format),
        "cluster": status.cluster.to_string(),
        "view": status.version.0,
        "ready": is_ready(status),
        "unknown": overview.unknown.iter().map(|it| json!({
            "part": it.name,
            "reason": it.reason,
        })).collect::<Vec<_>>(),
        "servers": servers,
        "lost_early_writes": overview.lost_writes.iter().map(|it| json!({
            "key_set": it.set.0,
            "epoch": it.epoch.0,
            "count": it.count,
        })).collect::<Vec<_>>(),
        "decisions": overview.elastic.decisions.iter().map(|(age, decision)| json!({
            "age_ms": age.as_millis(),
            "dry_run": decision.is_dry,
            "decision": decision.to_string(),
        })).collect::<Vec<_>>(),
        "metaserver": overview.metaserver_space.as_ref().map(|own| json!({
            "space": space_json(&own.space),
            "directory": own.directory,
            "clock_skew_ms": clock_skew_ms(overview, ClockOwner::ActiveMetaserver),
            "waits_for_room": own.waits,
            "etcd_full": own.waits && is_in_etcd(overview),
            "certificate": certificates.map(CertificateStatusReport::metaserver),
        })),
        "voters": overview.majority.as_ref().map(|majority| &majority.voters),
        "metaservers": metaservers.collect::<Vec<Value>>(),
        "tolerated_failures": ToleratedFailures::of(overview)
            .map(|it| json!({ "hosts": it.hosts, "zones": it.zones })),
        "risks": DeploymentRisk::find(overview).iter().map(risk).collect::<Vec<Value>>(),
        "replicas": overview.cluster_details.as_ref().map(|it| it.replicas),
        "replicas_on_all_servers": overview.cluster_details.as_ref().map(|it| it.is_everywhere),
        "min_write_copies": overview.cluster_details.as_ref().map(|it| it.min_write_copies),
        "last_backup": last_backup(overview).map(timestamp),
        "last_scrub": integrity::last_scrub(overview).map(timestamp),
        "repairs": integrity::repairs_json(integrity::repairs(overview)),
        "damage": integrity::damage_json(overview),
        "hottest": overview.hottest.iter().map(|(set, load)| json!({
            "set": set.0,
            "requests_per_second": load.requests,
            "bytes_per_second": load.bytes,
        })).collect::<Vec<_>>(),
        "data": data_size(overview),
        "transactions": overview.transactions.as_ref().map(transactions),
        "evicted_keys": overview.evicted_keys,
        "sidecars": Vec::from_iter(overview.sidecars.iter().map(|it| sidecar(it, certificates))),
        "namespaces": Vec::from_iter(overview.namespaces.iter().map(super::namespaces::json)),
        "unreachable_servers": super::reachability::json(overview),
        "slow_disks": Vec::from_iter(overview.slow_disks.iter().map(super::slow_disks::json)),
        "sets": sets,
        "shortages": overview.shortages.iter().map(shortage).collect::<Vec<Value>>(),
        "obstacles": Vec::from_iter(overview.obstacles.iter().map(obstacles::json)),
        "down_hosts": Vec::from_iter(down_hosts),
        "failures": causes.map(|it| it.failures),
        "planned_work": causes.map(planned_work).unwrap_or_default(),
        "recoveries": status.recoveries.iter().map(recovery).collect::<Vec<Value>>(),
    })
}

/// The sections that the web page shows. The other sections would make the page redraw for every
/// change of a load or a countdown.
#[must_use]
pub fn page(all: Overview) -> Value {
    let Overview { status, spaces, losses, causes, .. } = all;
    overview(&Overview { status, spaces, losses, causes, ..Overview::default() })
}

fn clock_skew_ms(overview: &Overview, owner: ClockOwner) -> Option<i64> {
    overview.clock_skews.iter().find(|skew| skew.owner == owner).map(|skew| skew.ahead_ms)
}

fn sidecar(sidecar: &SidecarStatus, certificates: Option<&CertificateStatusReport>) -> Value {
    let SidecarStatus { identity, report, is_silent } = sidecar;
    json!({
        "host": report.host,
        "address": report.address,
        "user": report.user,
        "identity": identity,
        "state": if *is_silent { "silent" } else { "up" },
        "version": report.version,
        "uptime_seconds": report.uptime.as_millis() / 1_000,
        "connections": report.connections,
        "commands_per_second": report.commands_per_second,
        "errors_per_minute": report.errors_per_minute,
        "errors": report.errors,
        "certificate": certificates.zip(report.certificate).map(|(all, facts)| all.json(&facts)),
    })
}

fn down_host(overview: &Overview, host: &DownHost) -> Value {
    json!({
        "host": host.name,
        "servers": host.servers.iter().map(|id| id.0).collect::<Vec<u16>>(),
        "metaservers": host.metaservers,
        "remedy": host.remedy(overview),
    })
}

fn risk(risk: &DeploymentRisk) -> Value {
    json!({ "risk": risk.name, "summary": risk.summary, "remedy": risk.remedy })
}

fn transactions(report: &TransactionReport) -> Value {
    let blocked = |(set, count): (&KeySet, &u64)| json!({ "key_set": set.0, "intents": count });
    json!({
        "intents": report.intents,
        "records": report.records,
        "blocked": report.blocked.iter().map(blocked).collect::<Vec<Value>>(),
        "commits": report.commits,
        "lock_waiters": report.lock_waiters,
        "lock_waits": report.lock_waits,
        "aborts": { "conflict": report.conflict_aborts, "recovery": report.recovery_aborts },
        "leases": report.leases,
        "expired_keys": report.expired_keys,
    })
}

fn space_json(space: &SpaceUsage) -> Value {
    json!({
        "level": level(space.level),
        "of": resource(space.of),
        "used": space.used,
        "capacity": space.capacity,
    })
}

fn level(it: SpaceLevel) -> &'static str {
    match it {
        SpaceLevel::Ok => "ok",
        SpaceLevel::Soft => "soft",
        SpaceLevel::High => "high",
        SpaceLevel::Hard => "hard",
    }
}

fn recovery(it: &Recovery) -> Value {
    json!({
        "recovery": it.id.0,
        "failed": member(it.failed),
        "primary_of": it.primary_of.iter().map(|set| set.0).collect::<Vec<u16>>(),
        "secondary_of": it.secondary_of.iter().map(|set| set.0).collect::<Vec<u16>>(),
        "step": step(it.step),
        "took_ms": {
            "invalidate": it.took_ms[0],
            "copy_primary": it.took_ms[1],
            "copy_secondary": it.took_ms[2],
            "resume": it.took_ms[3],
        },
        "dropped": it.dropped,
    })
}

pub fn member(member: Member) -> Value {
    json!({ "server": member.server.0, "incarnation": member.incarnation.0 })
}

fn configuration(configuration: &Configuration) -> Value {
    let secondaries: Vec<Value> = configuration.secondaries.iter().map(|&it| member(it)).collect();
    json!({
        "loss_epoch": configuration.loss_epoch.0,
        "epoch": configuration.epoch.0,
        "primary": member(configuration.primary),
        "secondaries": secondaries,
    })
}

/// The loss of one key set.
pub fn loss(loss: &SetLoss) -> Value {
    let copy = |(server, it): &(ServerId, StaleReplica)| {
        json!({
            "server": server.0,
            "epoch": it.end.epoch.0,
            "op": it.end.op.0,
            "written": it.written,
        })
    };
    json!({
        "committed": (loss.committed > Op(0)).then_some(loss.committed.0),
        "old_copies": loss.copies.iter().map(copy).collect::<Vec<Value>>(),
        "gone": loss.gone.map(|it| json!({ "after": it.after.0, "through": it.through.0 })),
    })
}

/// The missing replicas of one server.
pub fn shortage(shortage: &ReplicaShortage) -> Value {
    let (next, within) = match shortage.next {
        ShortageAction::Copied => ("copied", None),
        ShortageAction::Replaced { within } => ("replaced", Some(within.as_millis())),
        ShortageAction::NoRoom => ("no-room", None),
        ShortageAction::Waited => ("waited-for", None),
    };
    json!({
        "server": shortage.server.0,
        "sets": shortage.sets.iter().map(|set| set.0).collect::<Vec<u16>>(),
        "next": next,
        "within_ms": within,
    })
}

fn metaserver(overview: &Overview, it: &MetaserverStatus) -> Value {
    let location = metaserver_location(overview, it.id);
    json!({
        "certificate": CertificateStatusReport::of(overview).and_then(|all| match it.state {
            MetaserverState::Active => Some(all.metaserver()),
            _ => all.standby(it.id),
        }),
        "host": location.host,
        "zone": location.zone,
        "metaserver": it.id,
        "state": it.state.name(),
        "process": it.process,
        "address": it.address,
    })
}

fn planned_work(report: &CausesReport) -> Vec<Value> {
    let one = |it: &PlannedWork| {
        json!({
            "cause": it.cause.name(),
            "server": it.server.0,
            "replicas": it.replicas,
            "done": it.is_done,
        })
    };
    report.planned.iter().map(one).collect()
}

fn format(status: &FormatStatus) -> Value {
    let blocker = |it: &FormatBlocker| match *it {
        FormatBlocker::OlderServer(id) => json!({ "server": id.0, "reason": "older-version" }),
        FormatBlocker::ServerDown(id) => json!({ "server": id.0, "reason": "down" }),
        FormatBlocker::StandbyMissing(id) => json!({ "metaserver": id, "reason": "missing" }),
    };
    json!({
        "version": status.version.number(),
        "can_finalize": status.can_finalize(),
        "blockers": status.blockers.iter().map(blocker).collect::<Vec<Value>>(),
    })
}

fn settings(status: &SettingsStatus) -> Value {
    json!({ "version": status.version, "metaserver_file": settings_file(status) })
}

/// The state of the active metaserver's `cluster.toml`.
pub fn settings_file(status: &SettingsStatus) -> Value {
    json!({ "differences": status.file_differences, "error": status.file_error })
}

pub fn data_size(overview: &Overview) -> Option<Value> {
    let (DataSize { keys, bytes }, unknown) = total_size(overview)?;
    Some(json!({ "keys": keys, "bytes": bytes, "key_sets_unknown": unknown }))
}

pub fn key_set_size(overview: &Overview, set: KeySet) -> Option<Value> {
    let index = overview.sizes.binary_search_by_key(&set, |it| it.0).ok()?;
    let DataSize { keys, bytes } = overview.sizes[index].1;
    Some(json!({ "keys": keys, "bytes": bytes }))
}
