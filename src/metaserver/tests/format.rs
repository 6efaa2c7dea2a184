//! Goal: the format is raised only when every server supports it, and no restart, fork or rebuild
//! lowers it (rule 35).
//! Method: fake servers that report their settings, or that the driver marks as older.

use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, FormatBlocker, FormatStatus, ToMeta, ToServer,
};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion::{self, V1, V2};
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::time::Span;
use tandem_protocol::types::{LinkId, RequestHandle, ServerId};

use crate::MetaOptions;
use crate::effect::MetaInput;
use crate::harness::{MetaHarness, settings};

const SETTLED: Span = Span::from_millis(5_000);

fn without_servers(new_format: FormatVersion) -> MetaHarness {
    let mut cluster = MetaHarness::empty(MetaOptions { new_format, ..settings(3, 2, 2) });
    cluster.read_file(cluster.file(&[1, 2, 3]));
    cluster
}

/// A cluster of three current servers.
fn created(format: FormatVersion) -> MetaHarness {
    let mut cluster = without_servers(format);
    (1..=3).for_each(|server| cluster.start(ServerId(server)));
    (1..=3).for_each(|server| confirm(&mut cluster, server));
    cluster.until("all sets are open", |it| it.status().sets.iter().all(|set| set.open));
    cluster
}

fn current(cluster: &MetaHarness) -> VersionedSettings {
    cluster.meta.cluster_settings().expect("a file was read").clone()
}

/// `server` reports that it has stored the current settings.
pub(super) fn confirm(cluster: &mut MetaHarness, server: u16) {
    let held = current(cluster);
    cluster.send(server, ToMeta::Settings(Some(Box::new(held))));
}

/// Restarts the metaserver with a file that asks for format 2.
fn restart(cluster: &mut MetaHarness) {
    cluster.settings.new_format = V2;
    cluster.restart_meta();
    cluster.read_file(cluster.file(&[1, 2, 3]));
}

fn finalize(cluster: &mut MetaHarness) -> FormatStatus {
    match cluster.ask(ClusterRequest::FinalizeFormat) {
        ClusterAnswer::Format(status) => status,
        other => panic!("unexpected answer {other:?}"),
    }
}

fn has_guard(cluster: &MetaHarness) -> bool {
    cluster.disk.contains(&MetaRecord::FormatGuard(V2))
}

#[test]
fn a_new_cluster_has_the_configured_format_and_keeps_it() {
    for format in [V1, V2] {
        let mut cluster = created(format);
        restart(&mut cluster);
        cluster.start(ServerId(1));
        cluster.run(SETTLED);
        assert_eq!((cluster.meta.format(), has_guard(&cluster)), (format, format == V2));
    }
}

#[test]
fn a_restart_before_the_first_server_does_not_change_the_format_of_a_new_cluster() {
    let mut cluster = without_servers(V2);
    restart(&mut cluster);
    assert!(!has_guard(&cluster), "a rebuild may still replace this state");
    let unborn = ClusterAnswer::Refused(ClusterRefusal::Unborn);
    assert_eq!(cluster.ask(ClusterRequest::FinalizeFormat), unborn);
    cluster.start(ServerId(1));
    assert_eq!(cluster.meta.format(), V2);
}

#[test]
fn a_new_cluster_whose_first_server_is_older_stays_at_format_1() {
    let mut cluster = without_servers(V2);
    let link = LinkId(cluster.link_last + 1);
    cluster.input(MetaInput::OlderServer { link, server: ServerId(1), format: V1 });
    cluster.start(ServerId(1));
    cluster.input(MetaInput::ServerDown { link });
    cluster.start(ServerId(2));
    assert_eq!(cluster.meta.format(), V1);
}

#[test]
fn a_state_without_settings_is_at_format_1_once_no_server_can_report_another() {
    let mut cluster = MetaHarness::initialized(settings(3, 2, 2));
    restart(&mut cluster);
    let busy = ClusterAnswer::Refused(ClusterRefusal::Busy);
    assert_eq!(cluster.ask(ClusterRequest::FinalizeFormat), busy);
    assert_eq!(cluster.meta.overview(cluster.now).format, None);
    cluster.run(SETTLED);
    assert_eq!(cluster.meta.overview(cluster.now).format.map(|it| it.version), Some(V1));
}

#[test]
fn older_and_absent_servers_block_the_finalization() {
    let mut cluster = created(V1);
    // An older process blocks even before it registers, and even if it is not listed.
    let link = cluster.new_link();
    cluster.input(MetaInput::OlderServer { link, server: ServerId(9), format: V1 });
    cluster.fake(2).up = false;
    cluster.run(SETTLED);
    let blockers =
        vec![FormatBlocker::ServerDown(ServerId(2)), FormatBlocker::OlderServer(ServerId(9))];
    assert_eq!(finalize(&mut cluster), FormatStatus { version: V1, blockers, pending: Vec::new() });

    cluster.input(MetaInput::ServerDown { link });
    cluster.fake(2).up = true;
    cluster.run(SETTLED);
    assert!(cluster.meta.overview(cluster.now).format.is_some_and(|it| it.can_finalize()));
    assert!(!has_guard(&cluster), "a query changes nothing");
    cluster.send(3, ToMeta::Leaving);
    assert_eq!(finalize(&mut cluster).blockers, [FormatBlocker::ServerDown(ServerId(3))]);
}

#[test]
fn the_finalization_is_durable_before_it_is_announced_and_then_waits_for_the_servers() {
    let mut cluster = created(V1);
    let request = |cluster: &mut MetaHarness, admin| {
        let handle = RequestHandle { link: LinkId(9_999), request: 1 };
        cluster.input(MetaInput::Request {
            handle,
            request: ClusterRequest::FinalizeFormat,
            admin,
        });
        cluster.replies.pop()
    };
    let denied = ClusterAnswer::Refused(ClusterRefusal::NotAdministrator);
    assert_eq!(request(&mut cluster, false), Some(denied));

    let informed = |cluster: &MetaHarness| {
        let is_news = |it: &ToServer| matches!(it, ToServer::Settings(it) if it.format == V2);
        cluster.sent.iter().filter(|it| is_news(&it.1)).count()
    };
    cluster.slow_disk = true;
    assert_eq!((request(&mut cluster, true), informed(&cluster)), (None, 0));
    cluster.slow_disk = false;
    cluster.finish_writing();
    assert_eq!((has_guard(&cluster), informed(&cluster)), (true, 3));

    let version = current(&cluster).version;
    [1, 3].into_iter().for_each(|server| confirm(&mut cluster, server));
    assert_eq!(finalize(&mut cluster).pending, [ServerId(2)]);
    confirm(&mut cluster, 2);
    let done = FormatStatus { version: V2, blockers: Vec::new(), pending: Vec::new() };
    assert_eq!((finalize(&mut cluster), current(&cluster).version), (done, version));
}

#[test]
fn forks_of_the_settings_merge_to_the_higher_format() {
    for (ours, theirs) in [(V1, V2), (V2, V1)] {
        for offset in [-1, 0, 1] {
            let mut cluster = created(V1);
            let version = 5;
            let mut report = |version, format| {
                let held = VersionedSettings { version, format, ..current(&cluster) };
                cluster.send(1, ToMeta::Settings(Some(Box::new(held.clone()))));
                held
            };
            report(version, ours);
            let held = report(u64::wrapping_add_signed(version, offset), theirs);
            let merged = current(&cluster);
            assert!(merged.format == V2 && has_guard(&cluster), "{ours} {offset}");
            assert!(merged == held || merged.version > held.version, "the server would refuse it");
        }
    }
}
