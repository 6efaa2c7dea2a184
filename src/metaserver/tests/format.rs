//! Goal: a cluster of an earlier format is raised before any server is admitted, and no restart,
//! fork or rebuild lowers the format (rule 35).
//! Method: fake servers, and journals whose format is set back.

use tandem_protocol::message::FormatStatus;
use tandem_protocol::row::FormatVersion::{self, V1, V2};

use super::*;

const LATEST: FormatVersion = FormatVersion::LATEST;
const SETTLED: Span = Span::from_millis(5_000);

/// A cluster whose servers have all confirmed the settings of its file.
pub(super) fn created(options: MetaOptions) -> MetaHarness {
    let servers = Vec::from_iter(options.servers.iter().map(|(server, _)| server.0));
    let mut cluster = MetaHarness::empty(options);
    cluster.read_file(cluster.file(&servers));
    servers.iter().for_each(|&server| cluster.start(ServerId(server)));
    servers.iter().for_each(|&server| confirm(&mut cluster, server));
    cluster.until_open();
    cluster
}

/// The metaserver of a cluster that an earlier version has left at `format`, with no server up.
fn stopped_at(format: FormatVersion) -> MetaHarness {
    let mut cluster = created(settings(3, 2, 2));
    set_up(&mut cluster, 1..=3, false);
    cluster.disk.retain(|record| !matches!(record, MetaRecord::FormatGuard(_)));
    for record in &mut cluster.disk {
        if let MetaRecord::Settings(settings) = record {
            settings.current.format = format;
        }
    }
    restart(&mut cluster);
    assert_eq!(cluster.meta.format(), format);
    cluster
}

pub(super) fn current(cluster: &MetaHarness) -> VersionedSettings {
    cluster.meta.cluster_settings().expect("a file was read").clone()
}

/// `server` reports that it has stored the current settings.
fn confirm(cluster: &mut MetaHarness, server: u16) {
    let held = current(cluster);
    cluster.send(server, ToMeta::Settings(Some(Box::new(held))));
}

fn restart(cluster: &mut MetaHarness) {
    cluster.restart_meta();
    cluster.read_file(cluster.file(&[1, 2, 3]));
}

fn has_guard(cluster: &MetaHarness) -> bool {
    cluster.disk.contains(&MetaRecord::FormatGuard(LATEST))
}

#[test]
fn a_new_cluster_gets_the_latest_format_with_its_first_server() {
    let mut cluster = MetaHarness::empty(settings(3, 2, 2));
    cluster.read_file(cluster.file(&[1, 2, 3]));
    restart(&mut cluster);
    assert!(!has_guard(&cluster), "a rebuild may still replace this state");
    let unborn = ClusterAnswer::Refused(ClusterRefusal::Unborn);
    assert_eq!(cluster.ask(ClusterRequest::FinalizeFormat), unborn);
    cluster.start(ServerId(1));
    assert_eq!((cluster.meta.format(), has_guard(&cluster)), (LATEST, true));
}

#[test]
fn a_metaserver_alone_does_not_raise_the_format() {
    for format in [V1, V2] {
        let mut cluster = stopped_at(format);
        cluster.run(SETTLED);
        assert!(cluster.meta.has_outdated_format() && !has_guard(&cluster));
        let busy = ClusterAnswer::Refused(ClusterRefusal::Busy);
        assert_eq!(cluster.ask(ClusterRequest::FinalizeFormat), busy);
    }
}

#[test]
fn the_format_is_durable_before_a_server_is_admitted_although_others_are_down() {
    for format in [V1, V2] {
        let mut cluster = stopped_at(format);
        let sent_before = cluster.sent.len();
        let admissions = |cluster: &MetaHarness| {
            let sent = cluster.sent[sent_before..].iter();
            sent.filter(|it| matches!(it.1, ToServer::Registered { .. })).count()
        };
        cluster.slow_disk = true;
        cluster.start(ServerId(1));
        confirm(&mut cluster, 1);
        // This outlasts the wait for a second wall clock.
        cluster.run(SETTLED.scaled(3, 1));
        assert!(!cluster.meta.has_outdated_format());
        assert_eq!((admissions(&cluster), has_guard(&cluster)), (0, false));

        cluster.slow_disk = false;
        cluster.finish_writing();
        assert!(has_guard(&cluster));
        cluster.until("the server is admitted", |it| admissions(it) > 0);
        let done = FormatStatus { version: LATEST, blockers: Vec::new(), pending: Vec::new() };
        assert_eq!(cluster.ask(ClusterRequest::FinalizeFormat), ClusterAnswer::Format(done));
    }
}

#[test]
fn a_fork_of_the_settings_does_not_lower_the_format() {
    for offset in [-1, 0, 1] {
        let mut cluster = created(settings(3, 2, 2));
        let mut report = |version, format| {
            let held = VersionedSettings { version, format, ..current(&cluster) };
            cluster.send(1, ToMeta::Settings(Some(Box::new(held.clone()))));
            held
        };
        report(5, LATEST);
        let held = report(u64::wrapping_add_signed(5, offset), V1);
        let merged = current(&cluster);
        assert!(merged.format == LATEST && has_guard(&cluster), "{offset}");
        assert!(merged.version > held.version, "the server would refuse it");
    }
}
