//! The status of a cluster in words, and as JSON.

use std::fmt::Write;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::message::{ElasticReport, Ending, Overview, OwnSpace};
use tandem_protocol::records::{Recovery, Step};
use tandem_protocol::space::{Level, Resource, Space};
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_protocol::view::SetState;
use tandem_server::Exit;
use tandem_server::safety::ETCD_REMEDY;

use super::certificates::Certificates;
use super::{data_size, losses, metaservers, planned, report, settings, shortages};
use crate::run::report::counted;

/// The entry of `server` in a section that lists servers.
fn of_server<T: Copy>(section: &[(ServerId, T)], server: ServerId) -> Option<T> {
    section.iter().find(|(id, _)| *id == server).map(|(_, it)| *it)
}

fn certificates(overview: &Overview) -> Option<Certificates> {
    let report = overview.certificates.clone()?;
    Some(Certificates { report, now: clock::wall_clock().unix_timestamp() })
}

/// Every key set answers and has all its copies.
pub(super) fn is_ready(status: &Status) -> bool {
    let ready = |it: &SetStatus| it.state == SetState::Available && it.open && it.redundant;
    !status.sets.is_empty() && status.sets.iter().all(ready)
}

/// The health of all key sets as an exit code.
pub(super) fn health(status: &Status) -> Exit {
    let is_served = |it: &SetStatus| it.state == SetState::Available && it.open;
    match status.sets.iter().all(is_served) {
        _ if is_ready(status) => Exit::Done,
        true if !status.sets.is_empty() => Exit::Incomplete,
        _ => Exit::Unserved,
    }
}

/// The exit code of `status`. With `judge`, bad health takes precedence over an incomplete status.
pub(super) fn exit(overview: &Overview, judge: bool) -> Exit {
    match health(&overview.status) {
        bad @ (Exit::Incomplete | Exit::Unserved) if judge => bad,
        _ if overview.unknown.iter().any(|it| it.is_error) => Exit::Unavailable,
        _ => Exit::Done,
    }
}

/// The key sets in one line.
pub(super) fn summary(status: &Status) -> String {
    let count = |wanted: fn(&SetStatus) -> bool| status.sets.iter().filter(|it| wanted(it)).count();
    let mut line = counted(status.sets.len(), "key set");
    let parts = [
        (count(|it| it.open), "open"),
        (count(|it| it.redundant), "fully replicated"),
        (count(|it| it.state == SetState::Unborn), "not created"),
        (count(|it| it.state == SetState::Unavailable), "UNAVAILABLE"),
        (count(|it| it.state == SetState::Lost), "LOST"),
    ];
    for (index, (count, what)) in parts.into_iter().enumerate() {
        // The healthy counts are always shown, the others where there is something to see.
        if index < 2 || count > 0 {
            let _ = write!(line, ", {count} {what}");
        }
    }
    line
}

/// The status for people. With `all_sets` every key set has its line.
pub(super) fn table(overview: &Overview, all_sets: bool) -> String {
    let status = &overview.status;
    let mut text = format!("cluster {}, view {}\n\n", status.cluster, status.version);
    text.push_str(
        "server  incarnation  state      primary  secondary  learner  process  space used\n",
    );
    for it in &status.servers {
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "{:<6}  {:<11}  {:<9}  {:>7}  {:>9}  {:>7}  {:>7}  {}",
            it.id.to_string(),
            it.incarnation.to_string(),
            server_state(it.state),
            it.primary_of,
            it.secondary_of,
            it.learner_of,
            it.process,
            of_server(&overview.spaces, it.id).as_ref().map_or("-".to_owned(), space)
        );
    }
    text.push_str(&metaservers::table(&overview.metaservers));
    if let Some(own) = &overview.own {
        text.push_str(&own_line(own, is_in_etcd(overview)));
    }
    if let Some(certificates) = certificates(overview) {
        text.push_str(&certificates.table());
    }
    let _ = write!(text, "\n{}\n", summary(status));
    text.push_str(&data_size::line(overview));
    for parts in overview.unknown.chunk_by(|a, b| a.reason == b.reason) {
        let names: Vec<&str> = parts.iter().map(|it| it.name).collect();
        let _ = writeln!(text, "UNKNOWN: {}: {}", names.join(", "), parts[0].reason);
    }
    text.extend(overview.settings.as_ref().map(settings::status_lines));
    late_lines(&mut text, &overview.patience);
    elastic_lines(&mut text, &overview.elastic);
    let lost: u64 = overview.lost_writes.iter().map(|it| it.count).sum();
    if lost > 0 {
        let failovers = overview.lost_writes.len();
        let _ = writeln!(
            text,
            "primary-only acknowledgement: at least {acknowledged_writes} lost in {failovers}",
            acknowledged_writes = counted(lost, "acknowledged write"),
            failovers = counted(failovers, "failover")
        );
    }
    overview.endings.iter().for_each(|it| ending_line(&mut text, it));
    text.push_str(&shortages::words(&overview.shortages));
    text.push_str(&losses::words(&overview.losses));
    text.extend(overview.causes.as_ref().map(planned::table));
    if all_sets {
        text.push_str("\nset    state        epoch  replicas (primary first)\n");
        status.sets.iter().for_each(|it| set_line(&mut text, it));
    }
    if !status.recoveries.is_empty() {
        text.push_str(
            "\nrecovery  server  sets  step            invalidate  copy-primary  copy-secondary  \
             resume\n",
        );
        status.recoveries.iter().for_each(|it| recovery_line(&mut text, it));
    }
    text
}

/// Loads, spares and decisions, where there are some.
fn elastic_lines(text: &mut String, report: &ElasticReport) {
    let loads = report.loads.iter().map(|(server, load)| format!("{server} {load}")).collect();
    let spares: Vec<String> = report.spares.iter().map(ToString::to_string).collect();
    // Writing to a string does not fail.
    for (name, parts) in [("load per second", loads), ("spares", spares)] {
        if !parts.is_empty() {
            let _ = writeln!(text, "{name}: {}", parts.join(", "));
        }
    }
    for (age, decision) in &report.decisions {
        let age = Duration::from_secs(age.as_millis() / 1_000);
        let _ = writeln!(text, "{} ago: {decision}", humantime::format_duration(age));
    }
}

/// Who is given more time than others, because its heartbeats were late.
fn late_lines(text: &mut String, patience: &[(ServerId, Span)]) {
    let usual = patience.iter().map(|(_, patience)| *patience).min().unwrap_or_default();
    for (server, patience) in patience.iter().filter(|(_, it)| *it > usual) {
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "server {}: heartbeats are sometimes late; failure timeout raised to {} ms",
            server.0,
            patience.as_millis()
        );
    }
}

/// Why a server does not come that the metaserver starts.
fn ending_line(text: &mut String, it: &Ending) {
    let Ending { server, status, words, log, .. } = it;
    // Writing to a string does not fail.
    let _ =
        write!(text, "\nserver {}: its last process exited ({status}); its log {log}", server.0);
    text.push_str(if words.is_empty() { " gives no reason\n" } else { " ends with\n  " });
    if !words.is_empty() {
        let _ = writeln!(text, "{words}");
    }
}

/// Only a metaserver whose state is in etcd lists the metaservers.
fn is_in_etcd(overview: &Overview) -> bool {
    !overview.metaservers.is_empty()
}

/// A warning about the space for the metaserver's state, if there is one.
fn own_line(own: &OwnSpace, is_in_etcd: bool) -> String {
    let (share, folder) = (own.space.per_mille() / 10, &own.directory);
    match own.space.level {
        _ if own.waits && is_in_etcd => {
            format!("\nmetaserver: etcd is FULL, and no key set can fail over; {ETCD_REMEDY}\n")
        }
        _ if own.waits => format!(
            "\nmetaserver: disk is FULL, and no key set can fail over until you free space in \
             {folder}\n"
        ),
        // The state is in etcd, so the local disk does not limit the metaserver.
        _ if is_in_etcd => String::new(),
        Level::Ok => String::new(),
        Level::Soft | Level::High | Level::Hard => {
            format!("\nmetaserver: disk is {share}% full; free space in {folder}\n")
        }
    }
}

/// How full a server is, in words.
fn space(it: &Space) -> String {
    let (of, share) = (resource(it.of), it.per_mille() / 10);
    let amount = format!("{share}% of {} {of}", bytes(it.capacity));
    match it.level {
        Level::Ok => amount,
        Level::Soft => format!("{amount}, filling up"),
        Level::High => format!("{amount}, NEARLY FULL: accepts no new replicas"),
        Level::Hard => format!("{amount}, FULL: rejects writes that add data"),
    }
}

/// A size in the largest unit of which there are at least ten.
pub(super) fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (1..UNITS.len()).rev().find(|&unit| count >> (10 * unit) >= 10).unwrap_or(0);
    format!("{} {}", count >> (10 * unit), UNITS[unit])
}

fn resource(it: Resource) -> &'static str {
    match it {
        Resource::Disk => "disk",
        Resource::Memory => "memory",
    }
}

fn level(it: Level) -> &'static str {
    match it {
        Level::Ok => "ok",
        Level::Soft => "soft",
        Level::High => "high",
        Level::Hard => "hard",
    }
}

fn set_line(text: &mut String, it: &SetStatus) {
    let configuration = it.configuration.as_ref();
    let members = configuration.map(|it| it.members().map(|it| it.to_string()).collect());
    let members: Vec<String> = members.unwrap_or_default();
    let _ = writeln!(
        text,
        "{:<5}  {:<11}  {:>5}  {}{}{}",
        it.set.to_string(),
        set_state(it.state),
        configuration.map_or(0, |it| it.epoch.0),
        members.join(" "),
        if it.redundant { "" } else { "  (under-replicated)" },
        if it.open { "" } else { "  (not open)" },
    );
}

fn recovery_line(text: &mut String, it: &Recovery) {
    let took = it.took_ms.map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms} ms")));
    let _ = writeln!(
        text,
        "{:<8}  {:<6}  {:>4}  {:<14}  {:>10}  {:>12}  {:>14}  {:>6}",
        it.id.to_string(),
        it.failed.to_string(),
        it.primary_of.len() + it.secondary_of.len(),
        step(it.step),
        took[0],
        took[1],
        took[2],
        took[3]
    );
}

/// The sections that the web page shows, in the fields of `json`. The others would make the page
/// redraw for every change of a load or a countdown.
#[must_use]
pub fn page_json(overview: Overview) -> Value {
    let Overview { status, spaces, losses, causes, .. } = overview;
    json(&Overview { status, spaces, losses, causes, ..Overview::default() })
}

/// The status for programs: everything.
pub(super) fn json(overview: &Overview) -> Value {
    let status = &overview.status;
    let certificates = certificates(overview);
    let certificates = certificates.as_ref();
    let causes = overview.causes.as_ref();
    let ended = |server| {
        let ending = overview.endings.iter().find(|it| it.server == server);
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
            json!({
                "server": it.id.0,
                "incarnation": it.incarnation.0,
                "state": server_state(it.state),
                "primary_of": it.primary_of,
                "secondary_of": it.secondary_of,
                "learner_of": it.learner_of,
                "process": it.process,
                "space": of_server(&overview.spaces, it.id).as_ref().map(space_json),
                "suspected_after_ms": of_server(&overview.patience, it.id).map(Span::as_millis),
                "load": of_server(&overview.elastic.loads, it.id).unwrap_or(0),
                "spare": overview.elastic.spares.contains(&it.id),
                "stopped": causes.is_some_and(|all| all.stopped.contains(&it.id)),
                "ended": ended(it.id),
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
                "configuration": it.configuration.as_ref().map(report::configuration),
                "redundant": it.redundant,
                "open": it.open,
                "data": data_size::set_json(overview, it.set),
                "loss": overview.losses.iter().find(|loss| loss.set == it.set).map(losses::json),
            })
        })
        .collect();
    json!({
        "settings": overview.settings.as_ref().map(settings::status_json),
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
        "metaserver": overview.own.as_ref().map(|own| json!({
            "space": space_json(&own.space),
            "directory": own.directory,
            "waits_for_room": own.waits,
            "etcd_full": own.waits && is_in_etcd(overview),
            "certificate": certificates.map(Certificates::metaserver),
        })),
        "metaservers": overview.metaservers.iter().map(metaservers::json).collect::<Vec<Value>>(),
        "data": data_size::json(overview),
        "sets": sets,
        "shortages": overview.shortages.iter().map(shortages::json).collect::<Vec<Value>>(),
        "failures": causes.map(|it| it.failures),
        "planned_work": causes.map(planned::json).unwrap_or_default(),
        "recoveries": status.recoveries.iter().map(recovery).collect::<Vec<Value>>(),
    })
}

fn space_json(space: &Space) -> Value {
    json!({
        "level": level(space.level),
        "of": resource(space.of),
        "used": space.used,
        "capacity": space.capacity,
    })
}

fn recovery(it: &Recovery) -> Value {
    json!({
        "recovery": it.id.0,
        "failed": report::member(it.failed),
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

pub(super) fn server_state(state: ServerState) -> &'static str {
    match state {
        ServerState::Expected => "expected",
        ServerState::Up => "up",
        ServerState::Suspected => "suspected",
        ServerState::Leaving => "leaving",
        ServerState::Dead => "dead",
    }
}

fn set_state(state: SetState) -> &'static str {
    match state {
        SetState::Unborn => "unborn",
        SetState::Available => "available",
        SetState::Unavailable => "unavailable",
        SetState::Lost => "lost",
    }
}

fn step(step: Step) -> &'static str {
    match step {
        Step::Invalidate => "invalidate",
        Step::CopyPrimary => "copy-primary",
        Step::CopySecondary => "copy-secondary",
        Step::Resume => "resume",
        Step::Done => "done",
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the status says what a person needs, and "ready" means all of it.
    //! Method: a small status, whole and with one thing wrong at a time.

    use tandem_protocol::message::{Next, SetLoss, Shortage, UnknownPart};
    use tandem_protocol::records::Gone;
    use tandem_protocol::status::ServerStatus;
    use tandem_protocol::time::Span;
    use tandem_protocol::types::{Incarnation, KeySet, Member, Op, RecoveryId, ServerId};

    use super::*;

    fn set(number: u16) -> SetStatus {
        let state = SetState::Available;
        let set = KeySet(number);
        SetStatus { set, configuration: None, state, redundant: true, open: true }
    }

    fn healthy() -> Status {
        Status { sets: vec![set(0), set(1)], ..Status::default() }
    }

    #[test]
    fn ready_means_every_set_open_with_all_copies() {
        assert!(is_ready(&healthy()));
        assert!(!is_ready(&Status::default()), "a cluster without key sets");
        let breaks: [fn(&mut SetStatus); 3] = [
            |it| it.open = false,
            |it| it.redundant = false,
            |it| it.state = SetState::Unavailable,
        ];
        for wound in breaks {
            let mut status = healthy();
            wound(&mut status.sets[1]);
            assert!(!is_ready(&status));
        }
    }

    #[test]
    fn a_full_local_disk_is_no_warning_when_the_state_is_in_etcd() {
        let space = Space { level: Level::Hard, of: Resource::Disk, used: 96, capacity: 100 };
        let own = OwnSpace { space, directory: "/state/meta".to_owned(), waits: false };
        assert!(own_line(&own, false).contains("free space in /state/meta"));
        assert_eq!(own_line(&own, true), "");
    }

    #[test]
    fn an_incomplete_status_fails() {
        let mut overview = Overview { status: healthy(), ..Overview::default() };
        let codes = |it: &Overview| [false, true].map(|judge| exit(it, judge).code());
        assert_eq!(codes(&overview), [0, 0]);
        let reason = "timeout".to_owned();
        overview.unknown.push(UnknownPart { name: "losses", reason, is_error: true });
        assert_eq!(codes(&overview), [3, 3]);
        overview.status.sets[0].open = false;
        assert_eq!(codes(&overview), [3, 7]);
    }

    #[test]
    fn the_table_shows_servers_losses_and_the_time_of_each_step() {
        let mut status = healthy();
        status.sets[1].state = SetState::Lost;
        status.servers.push(ServerStatus {
            id: ServerId(3),
            incarnation: Incarnation(7),
            state: ServerState::Suspected,
            primary_of: 85,
            secondary_of: 86,
            learner_of: 0,
            process: 4242,
        });
        status.recoveries.push(Recovery {
            id: RecoveryId(1),
            failed: Member { server: ServerId(2), incarnation: Incarnation(2) },
            primary_of: vec![KeySet(0)],
            secondary_of: vec![KeySet(1)],
            step: Step::CopySecondary,
            took_ms: [Some(251), Some(300), None, None],
            dropped: 0,
        });
        let full = Space { level: Level::Hard, of: Resource::Disk, used: 96, capacity: 100 };
        let directory = "/state/meta".to_owned();
        let own = Some(OwnSpace { space: full, directory, waits: true });
        let spaces = vec![(ServerId(3), full)];
        let gone = Some(Gone { after: Op(70), through: Op(90) });
        let (set, lost, committed) = (KeySet(1), false, Op(0));
        let losses = vec![SetLoss { set, lost, committed, copies: Vec::new(), gone }];
        let away = |next| Shortage { server: ServerId(2), sets: vec![KeySet(0), KeySet(1)], next };
        let within = Span::from_millis(47_100);
        let shortages = [Next::Copied, Next::Replaced { within }, Next::NoRoom, Next::Waited];
        let shortages = shortages.map(away).to_vec();
        let certificates = None;
        let endings = vec![Ending {
            server: ServerId(3),
            process: 77,
            status: "exit status: 3".to_owned(),
            words: "the address is in use".to_owned(),
            log: "state/server-3/server.log".to_owned(),
        }];
        let patience =
            vec![(ServerId(3), Span::from_millis(250)), (ServerId(2), Span::from_millis(1_200))];
        let overview = Overview {
            status,
            spaces,
            own,
            certificates,
            losses,
            shortages,
            endings,
            patience,
            elastic: ElasticReport::default(),
            ..Overview::default()
        };
        let table = table(&overview, true);
        for part in [
            "s3 ",
            "suspected",
            "4242",
            "1 LOST",
            "key set 1: ACKNOWLEDGED WRITES WERE LOST after op 70, through at least op 90",
            "s2.2",
            "251 ms",
            "96% of 100 B disk, FULL",
            "until you free space in /state/meta",
            "server 2: rebuilding 2 replicas",
            "does not return within 48s",
            "no other running server can take",
            "2 key sets unavailable until",
            "(exit status: 3); its log state/server-3/server.log ends with\n  the address is",
            "server 2: heartbeats are sometimes late; failure timeout raised to 1200 ms",
            "under-replicated",
        ] {
            let expected = part != "under-replicated";
            assert_eq!(table.contains(part), expected, "{part} in\n{table}");
        }
        let json = json(&overview);
        assert_eq!(json["servers"][0]["space"]["level"], "hard");
        assert_eq!(json["servers"][0]["suspected_after_ms"], 250);
        assert_eq!(json["metaserver"]["waits_for_room"], true);
        assert_eq!(json["sets"][1]["loss"]["gone"]["through"], 90);
        assert_eq!(json["servers"][0]["ended"]["words"], "the address is in use");
        assert_eq!(json["shortages"][1]["within_ms"], 47_100);
        assert_eq!(json["recoveries"][0]["took_ms"]["copy_primary"], 300);
        assert_eq!((&json["ready"], &json["sets"][1]["state"]), (&false.into(), &"lost".into()));
    }
}
