//! Goal: an edit of the active metaserver's file applies, and no stale file or outdated state
//! reverts a change (rule 34).
//! Method: handwritten files and server reports, with restarts in between.

use tandem_protocol::message::{CertificateId, Revocations, RevokedCertificate, SettingsRequest};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::{SettingsError, SettingsFile, SettingsFileOrigin};

use super::format::current;
use super::*;

const SETTLED: Span = Span::from_millis(5_000);

fn file(cluster: &MetaHarness, origin: (u64, u64), clients: &[&str]) -> SettingsFile {
    let mut file = cluster.file(&[1, 2]);
    file.origin = SettingsFileOrigin { metaserver: origin.0, modified_ms: origin.1 };
    file.settings.identities = clients.iter().map(ToString::to_string).collect();
    file
}

/// Version 2 lists `a` and `c`; `b` was removed from the file of metaserver 1 at time 20.
fn edited() -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
    cluster.read_file(file(&cluster, (1, 10), &["a", "b"]));
    cluster.read_file(file(&cluster, (1, 20), &["a", "c"]));
    // These servers have registered before there were settings that could hold the format.
    for record in &mut cluster.disk {
        if let MetaRecord::Settings(row) = record {
            row.current.format = FormatVersion::LATEST;
        }
    }
    let held = VersionedSettings { format: FormatVersion::LATEST, ..current(&cluster) };
    restart(&mut cluster, (1, 20), &["a", "c"]);
    (1..=2).for_each(|server| report(&mut cluster, server, &held));
    cluster.run(SETTLED);
    assert_eq!(clients(&cluster), (2, "a c".to_owned()));
    cluster
}

fn restart(cluster: &mut MetaHarness, origin: (u64, u64), listed: &[&str]) {
    cluster.restart_meta();
    cluster.read_file(file(cluster, origin, listed));
}

fn clients(cluster: &MetaHarness) -> (u64, String) {
    let VersionedSettings { version, settings, .. } = current(cluster);
    (version, Vec::from_iter(settings.identities).join(" "))
}

fn report(cluster: &mut MetaHarness, server: u16, held: &VersionedSettings) {
    cluster.send(server, ToMeta::Settings(Some(Box::new(held.clone()))));
}

fn revoke(cluster: &mut MetaHarness, number: u16, expires: Option<i64>) -> ClusterAnswer {
    let mut id = CertificateId([0; 32]);
    id.0[..2].copy_from_slice(&number.to_le_bytes());
    let details = RevokedCertificate { holder: None, expires };
    cluster.ask(ClusterRequest::Settings(SettingsRequest::Revoke { id, details }))
}

#[test]
fn only_a_later_file_of_the_same_metaserver_applies_at_startup() {
    for (origin, expected) in [((1, 30), (3, "a b")), ((2, 30), (2, "a c")), ((1, 10), (2, "a c"))]
    {
        let mut cluster = edited();
        restart(&mut cluster, origin, &["a", "b"]);
        cluster.run(SETTLED);
        assert_eq!(clients(&cluster), (expected.0, expected.1.to_owned()), "{origin:?}");
        let differences = if expected.0 == 2 { 2 } else { 0 };
        assert_eq!(cluster.meta.settings_status().file_differences, differences);
    }
}

#[test]
fn an_edit_of_a_stale_file_applies_alone() {
    let mut cluster = edited();
    restart(&mut cluster, (2, 10), &["a", "b"]);
    cluster.read_file(file(&cluster, (2, 40), &["b", "d"]));
    cluster.run(SETTLED);
    assert_eq!(clients(&cluster), (3, "c d".to_owned()));
    assert_eq!(Vec::from_iter(current(&cluster).revocations.removed), ["a", "b"]);
}

#[test]
fn a_restored_file_is_not_an_edit_but_new_content_with_an_old_time_is() {
    let mut cluster = edited();
    cluster.read_file(file(&cluster, (1, 10), &["a", "b"]));
    assert_eq!(clients(&cluster), (2, "a c".to_owned()));
    assert_eq!(cluster.meta.settings_status().file_differences, 2);
    cluster.read_file(file(&cluster, (1, 5), &["a", "b", "d"]));
    assert_eq!(clients(&cluster), (3, "a c d".to_owned()));
    cluster.read_file(file(&cluster, (1, 30), &["a", "b"]));
    assert_eq!(clients(&cluster), (4, "a c".to_owned()), "an edit may revert a change");
}

#[test]
fn repairing_a_file_that_was_invalid_at_the_takeover_applies_nothing() {
    let mut cluster = edited();
    cluster.restart_meta();
    cluster.input(MetaInput::SettingsFile(Err("a typo".to_owned())));
    cluster.run(SETTLED);
    cluster.read_file(file(&cluster, (2, 30), &["a", "b"]));
    assert_eq!(clients(&cluster), (2, "a c".to_owned()));
}

#[test]
fn a_server_is_sent_a_version_only_once_it_is_durable() {
    let mut cluster = edited();
    cluster.send(1, ToMeta::Settings(None));
    cluster.slow_disk = true;
    cluster.sent.clear();
    cluster.read_file(file(&cluster, (1, 30), &["a"]));
    let is_sent = |cluster: &MetaHarness| {
        cluster.sent.iter().any(|it| matches!(&it.1, ToServer::Settings(it) if it.version == 3))
    };
    assert!(!is_sent(&cluster));
    cluster.finish_writing();
    assert!(is_sent(&cluster));
}

#[test]
fn an_old_state_adopts_the_servers_version_and_does_not_replay_its_file() {
    let mut cluster = edited();
    let old = cluster.disk.clone();
    cluster.read_file(file(&cluster, (1, 30), &["a", "c", "d"]));
    let settings = Box::new(file(&cluster, (1, 0), &["a"]).settings);
    cluster.ask(ClusterRequest::Settings(SettingsRequest::Apply { expected: 3, settings }));
    let newest = current(&cluster);
    cluster.disk = old;
    restart(&mut cluster, (1, 30), &["a", "c", "d"]);
    assert_eq!(revoke(&mut cluster, 1, None), ClusterAnswer::Refused(ClusterRefusal::Busy));
    let shown = cluster.ask(ClusterRequest::Settings(SettingsRequest::Show));
    assert_eq!(shown, ClusterAnswer::Refused(ClusterRefusal::Busy));
    assert_eq!(cluster.meta.overview(cluster.now).settings, None);
    report(&mut cluster, 1, &newest);
    cluster.run(SETTLED);
    assert_eq!((current(&cluster), newest.version), (newest.clone(), 4));
}

#[test]
fn a_late_server_with_a_forked_version_loses_no_revocation() {
    let mut cluster = edited();
    let old = cluster.disk.clone();
    revoke(&mut cluster, 1, None);
    let forked = current(&cluster);
    cluster.disk = old;
    restart(&mut cluster, (1, 20), &["a", "c"]);
    cluster.run(SETTLED);
    revoke(&mut cluster, 2, None);
    report(&mut cluster, 2, &forked);
    let merged = current(&cluster);
    assert_eq!((forked.version, merged.version, merged.revocations.certificates.len()), (3, 4, 2));
}

#[test]
fn a_state_without_settings_prefers_the_servers_to_its_file() {
    for held in [None, Some(1)] {
        let mut cluster = MetaHarness::initialized(settings(2, 2, 2));
        restart(&mut cluster, (1, 10), &["stale"]);
        assert_eq!(clients(&cluster), (0, "stale".to_owned()));
        if let Some(version) = held {
            let settings = file(&cluster, (1, 0), &["a"]).settings;
            let format = FormatVersion::LATEST;
            let held = VersionedSettings { version, settings, format, ..current(&cluster) };
            report(&mut cluster, 1, &held);
        }
        cluster.run(SETTLED);
        assert_eq!(clients(&cluster), (1, if held.is_some() { "a" } else { "stale" }.to_owned()));
    }
}

#[test]
fn apply_is_an_idempotent_compare_and_swap() {
    let mut cluster = edited();
    let mut apply = |expected, listed: &[&str]| {
        let settings = Box::new(file(&cluster, (1, 0), listed).settings);
        match cluster.ask(ClusterRequest::Settings(SettingsRequest::Apply { expected, settings })) {
            ClusterAnswer::Settings(report) => Ok(report.current.version),
            other => Err(other),
        }
    };
    assert_eq!((apply(2, &["x"]), apply(2, &["x"])), (Ok(3), Ok(3)));
    let conflict = ClusterRefusal::Settings(SettingsError::Conflict { version: 3 });
    assert_eq!(apply(2, &["y"]), Err(ClusterAnswer::Refused(conflict)));
}

#[test]
fn a_rejected_file_changes_nothing_and_is_reported_until_it_is_fixed() {
    let mut cluster = edited();
    cluster.input(MetaInput::SettingsFile(Err("line 3".to_owned())));
    assert_eq!(cluster.meta.settings_status().file_error.as_deref(), Some("line 3"));
    let mut empty = file(&cluster, (1, 30), &["a"]);
    empty.settings.servers.clear();
    cluster.read_file(empty);
    assert_eq!(
        cluster.meta.settings_status().file_error,
        Some(SettingsError::NoServers.to_string())
    );
    assert_eq!(clients(&cluster), (2, "a c".to_owned()));
    cluster.read_file(file(&cluster, (1, 40), &["a"]));
    assert_eq!((cluster.meta.settings_status().file_error, clients(&cluster).0), (None, 3));
}

#[test]
fn only_expired_certificates_make_room_in_a_full_revocation_list() {
    let mut cluster = edited();
    let mut full = VersionedSettings { version: 9, ..current(&cluster) };
    for number in 0..Revocations::CERTIFICATES_MAX {
        let id = format!("{:064}", number + 1).parse().expect("an ID");
        let expires = (number == 0).then_some(1);
        full.revocations.revoke(id, RevokedCertificate { holder: None, expires });
    }
    report(&mut cluster, 1, &full);
    assert!(matches!(revoke(&mut cluster, 1, None), ClusterAnswer::Settings(_)));
    let refused = ClusterRefusal::Settings(SettingsError::TooManyRevocations);
    assert_eq!(revoke(&mut cluster, 2, None), ClusterAnswer::Refused(refused));
}

#[test]
fn an_empty_metaserver_promises_nothing_before_a_server_has_registered() {
    let mut cluster = MetaHarness::empty(settings(3, 4, 2));
    let refused = ClusterAnswer::Refused(ClusterRefusal::Unborn);
    assert_eq!(revoke(&mut cluster, 1, None), refused);
    assert_eq!(cluster.ask(ClusterRequest::Drain { server: ServerId(2), drained: true }), refused);
    assert_eq!(cluster.ask(ClusterRequest::SetCopies { copies: 1 }), refused);
}
