//! The status as text.

use std::fmt::Write;
use std::time::Duration;

use tandem_protocol::message::{ElasticReport, MetaserverSpace, Overview, ProcessExit};
use tandem_protocol::records::Recovery;
use tandem_protocol::space::{Resource, SpaceLevel, SpaceUsage};
use tandem_protocol::status::SetStatus;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;
use tandem_protocol::view::SetState;
use tandem_server::safety::ETCD_REMEDY;
use tandem_server::status::hosts::active_metaserver_name;
use tandem_server::status::{
    CLOCK_SKEW_REMEDY, CertificateStatusReport, KeySetCondition, is_in_etcd, is_moving,
    is_under_replicated, obstacles, resource, set_state, slow_disks, step,
};

use super::{
    certificates, cluster, data_size, format, integrity, losses, metaservers, planned, servers,
    settings, shortages, sidecars, transactions,
};
use crate::output::counted;

/// Renders all sections. With `all_sets`, each key set gets a line.
pub fn table(overview: &Overview, all_sets: bool) -> String {
    let status = &overview.status;
    let mut text = format!("cluster {}, view {}\n\n", status.cluster, status.version);
    text.push_str(&servers::replicas(overview));
    text.push('\n');
    text.push_str(&servers::details(overview, false));
    text.push_str(&metaservers::table(overview));
    if let Some(own) = &overview.metaserver_space {
        let name = active_metaserver_name(overview);
        text.push_str(&metaserver_space_line(own, name.as_deref(), is_in_etcd(overview)));
    }
    text.push_str(&super::namespaces::section(overview));
    text.push_str(&sidecars::table(overview));
    if let Some(certificates) = CertificateStatusReport::of(overview) {
        text.push_str(&certificates::table(&certificates));
    }
    // Writing to a string does not fail.
    let _ = write!(text, "\n{}\n", summary(overview));
    text.push_str(&data_size::line(overview));
    text.push_str(&cluster::line(overview));
    text.push_str(&integrity::scrub_lines(overview));
    text.push_str(&format_line(overview));
    text.push_str(&cluster::tolerance_lines(overview));
    text.extend(overview.transactions.as_ref().map(transactions::lines));
    if overview.evicted_keys > 0 {
        let _ = writeln!(text, "caches: evicted so far: {}", counted(overview.evicted_keys, "key"));
    }
    unknown_lines(&mut text, overview);
    text.extend(overview.settings.as_ref().map(settings::table));
    timeout_lines(&mut text, &overview.failure_timeouts);
    for skew in overview.clock_skews.iter().filter(|skew| skew.is_excessive()) {
        let _ = writeln!(text, "clock skew: {skew}. {CLOCK_SKEW_REMEDY}");
    }
    for disk in &overview.slow_disks {
        let _ = writeln!(text, "SLOW: {}", slow_disks::explain(overview, disk));
    }
    elastic_lines(&mut text, &overview.elastic);
    let lost: u64 = overview.lost_writes.iter().map(|it| it.count).sum();
    if lost > 0 {
        let writes = counted(lost, "acknowledged write");
        let failovers = counted(overview.lost_writes.len(), "failover");
        text += &format!("primary-only acknowledgement: at least {writes} lost in {failovers}\n");
    }
    overview.process_exits.iter().for_each(|it| exit_line(&mut text, it));
    text.push_str(&shortages::section(overview));
    text.push_str(&losses::table(&overview.losses, &obstacles::restoring(overview)));
    text.push_str(&integrity::damage_table(overview));
    text.extend(overview.causes.as_ref().map(planned::table));
    if all_sets {
        text.push_str("\nset    state        epoch  replicas (primary first)\n");
        status.sets.iter().for_each(|it| set_line(&mut text, overview, it));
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

/// Renders the sections of `admin servers list`.
pub fn server_list(overview: &Overview) -> String {
    let mut text = servers::details(overview, true);
    text.push_str(&metaservers::table(overview));
    text.push('\n');
    text.push_str(&cluster::line(overview));
    text.push_str(&format_line(overview));
    unknown_lines(&mut text, overview);
    text
}

fn format_line(overview: &Overview) -> String {
    overview.format.as_ref().map_or("format: unknown\n".to_owned(), format::line)
}

/// The sections that could not be fetched.
fn unknown_lines(text: &mut String, overview: &Overview) {
    for parts in overview.unknown.chunk_by(|a, b| a.reason == b.reason) {
        let names: Vec<&str> = parts.iter().map(|it| it.name).collect();
        // Writing to a string does not fail.
        let _ = writeln!(text, "UNKNOWN: {}: {}", names.join(", "), parts[0].reason);
    }
}

/// Counts the key sets by state, in one line.
pub fn summary(overview: &Overview) -> String {
    let sets = &overview.status.sets;
    let count = |wanted: fn(&SetStatus) -> bool| sets.iter().filter(|it| wanted(it)).count();
    let under_replicated = sets.iter().filter(|it| is_under_replicated(overview, it)).count();
    let conditions = KeySetCondition::of_all(overview);
    let mut line = counted(sets.len(), "key set");
    let parts = [
        (count(|it| it.open), "open"),
        (sets.len() - under_replicated, "fully replicated"),
        (count(|it| !it.redundant) - under_replicated, "moving"),
        (count(|it| it.state == SetState::Unborn), "not created"),
        (count(|it| it.state == SetState::Unavailable), "UNAVAILABLE"),
        (count(|it| it.state == SetState::Lost), "LOST"),
        (conditions.iter().filter(|&&it| it == KeySetCondition::Full).count(), "FULL"),
    ];
    for (index, (count, state)) in parts.into_iter().enumerate() {
        // The healthy counts are always shown, the others only if they are not zero.
        if index < 2 || count > 0 {
            let _ = write!(line, ", {count} {state}");
        }
    }
    line
}

/// The spare servers, and recent scaling decisions.
fn elastic_lines(text: &mut String, report: &ElasticReport) {
    let spares: Vec<String> = report.spares.iter().map(ToString::to_string).collect();
    // Writing to a string does not fail.
    if !spares.is_empty() {
        let _ = writeln!(text, "spares: {}", spares.join(", "));
    }
    for (age, decision) in &report.decisions {
        let age = Duration::from_secs(age.as_millis() / 1_000);
        let _ = writeln!(text, "{} ago: {decision}", humantime::format_duration(age));
    }
}

/// The servers whose failure timeout has at least doubled because their heartbeats were late.
/// Smaller changes are normal on a busy machine.
fn timeout_lines(text: &mut String, timeouts: &[(ServerId, Span)]) {
    let usual = timeouts.iter().map(|(_, timeout)| *timeout).min().unwrap_or_default();
    for (server, timeout) in timeouts.iter().filter(|(_, it)| *it >= usual.scaled(2, 1)) {
        // Writing to a string does not fail.
        let _ = writeln!(
            text,
            "server {}: heartbeats are sometimes late; failure timeout raised to {} ms",
            server.0,
            timeout.as_millis()
        );
    }
}

/// Why a server that the metaserver spawns is not running.
fn exit_line(text: &mut String, it: &ProcessExit) {
    let ProcessExit { server, status, words: last_line, log, .. } = it;
    *text += &format!("\nserver {}: its last process exited ({status}); its log {log}", server.0);
    if last_line.is_empty() {
        *text += " gives no reason\n";
    } else {
        *text += &format!(" ends with\n  {last_line}\n");
    }
}

/// A warning about the space for the metaserver's state, if there is one.
pub fn metaserver_space_line(
    own: &MetaserverSpace,
    name: Option<&str>,
    is_in_etcd: bool,
) -> String {
    let share = own.space.per_mille() / 10;
    let place =
        name.map(|name| format!(" (metaserver {})", name.escape_debug())).unwrap_or_default();
    let remedy =
        format!("free space on the file system of {}, outside that directory", own.directory);
    match own.space.level {
        _ if own.waits && is_in_etcd => {
            format!("\nmetaserver: etcd is FULL, and no key set can fail over; {ETCD_REMEDY}\n")
        }
        _ if own.waits => format!(
            "\nmetaserver: disk is FULL{place}, and no key set can fail over until you {remedy}\n"
        ),
        // The state is in etcd, so the local disk does not limit the metaserver.
        _ if is_in_etcd => String::new(),
        SpaceLevel::Ok => String::new(),
        SpaceLevel::Soft | SpaceLevel::High | SpaceLevel::Hard => {
            format!("\nmetaserver: disk is {share}% full{place}; {remedy}\n")
        }
    }
}

/// The disk or memory usage of a server.
pub fn space(it: &SpaceUsage) -> String {
    let of = resource(it.of);
    let share = it.per_mille() / 10;
    let amount = format!("{share}% of {} {of}", bytes(it.capacity));
    match it.level {
        SpaceLevel::Ok => amount,
        SpaceLevel::Soft => format!("{amount}, filling up"),
        SpaceLevel::High => format!("{amount}, NEARLY FULL: accepts no new replicas"),
        SpaceLevel::Hard if it.of == Resource::Disk => {
            let cause = "FULL with its next checkpoint or compaction";
            format!("{amount}, {cause}: rejects writes that add data; free space")
        }
        SpaceLevel::Hard => format!("{amount}, FULL: rejects writes that add data; free space"),
    }
}

/// Formats a size in the largest unit that gives at least two digits.
pub fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = (1..UNITS.len()).rev().find(|&unit| count >> (10 * unit) >= 10).unwrap_or(0);
    format!("{} {}", count >> (10 * unit), UNITS[unit])
}

fn set_line(text: &mut String, overview: &Overview, it: &SetStatus) {
    let configuration = it.configuration.as_ref();
    let members = configuration.map(|it| it.members().map(|it| it.to_string()).collect());
    let members: Vec<String> = members.unwrap_or_default();
    let replication = if is_under_replicated(overview, it) {
        "  (under-replicated)"
    } else if is_moving(overview, it) {
        "  (moving)"
    } else {
        ""
    };
    let _ = writeln!(
        text,
        "{:<5}  {:<11}  {:>5}  {}{}{}{}",
        it.set.to_string(),
        set_state(it.state),
        configuration.map_or(0, |it| it.epoch.0),
        members.join(" "),
        replication,
        if it.open { "" } else { "  (not open)" },
        data_size::contents(overview, it.set),
    );
}

fn recovery_line(text: &mut String, it: &Recovery) {
    let [invalidate, primary, secondary, resume] =
        it.took_ms.map(|ms| ms.map_or("-".to_owned(), |ms| format!("{ms} ms")));
    let _ = writeln!(
        text,
        "{:<8}  {:<6}  {:>4}  {:<14}  {invalidate:>10}  {primary:>12}  {secondary:>14}  \
         {resume:>6}",
        it.id.to_string(),
        it.failed.to_string(),
        it.primary_of.len() + it.secondary_of.len(),
        step(it.step)
    );
}
