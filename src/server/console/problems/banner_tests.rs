//! Goal: the health, the headline and the tiles agree with each other and with the problems, and
//! each problem names a section of the runbook.
//! Method: a cluster of three hosts, with a fault for each kind of problem, alone and in pairs.

use tandem_protocol::message::{
    BlockedKeySets, ChannelMismatch, ClusterDetails, Installation, MajorityStatus, MetaserverSpace,
    MetaserverStatus, NamespaceStatus, Obstacle, ProcessLocation, SettingsStatus, ShortageAction,
    SidecarReport, SidecarStatus, SlowDisk, TransactionReport, UnreachableServer, WorkerAddress,
};
use tandem_protocol::records::LostOps;
use tandem_protocol::settings::NamespaceOptions;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Op, ServerId};
use tandem_replication::worker::harness::{configuration, member};

use super::ProblemSeverity::{Critical, Risk, Warning};
use super::tests::{NOW, backup, certificate, damage, healthy, kill, lack, loss, scrubbed, usage};
use super::*;
use crate::console::banner::{Banner, Tile};
use crate::console::events::EventLog;

/// Server 2 is listed first, because the shared faults change the first server.
pub(super) fn three_hosts() -> Overview {
    let mut overview = healthy();
    let server = |id| {
        let (template, incarnation) = (overview.status.servers[0].clone(), member(id).incarnation);
        ServerStatus { id: ServerId(id), incarnation, ..template }
    };
    overview.status.servers = Vec::from([2, 1, 3].map(server));
    overview.status.sets[0].configuration = Some(configuration(1, 2, &[3]));
    for id in 1..=3 {
        let (host, process) = (format!("node-{id}"), None);
        let state = if id == 1 { MetaserverState::Active } else { MetaserverState::Standby };
        let address = Some(format!("{host}:4700"));
        overview.metaservers.push(MetaserverStatus { id, address, state, process });
        overview.deployment.server_addresses.push((ServerId(id), format!("{host}:4702")));
        overview.server_hosts.push((ServerId(id), host.clone()));
        overview.metaserver_locations.push((id, ProcessLocation { host: Some(host), zone: None }));
    }
    overview.deployment.installation = Installation::Setup;
    overview.majority = Some(MajorityStatus { voters: vec![1, 2, 3], witnesses: Vec::new() });
    overview.cluster_details = backup(0);
    details(&mut overview).replicas = 2;
    overview
}

fn details(overview: &mut Overview) -> &mut ClusterDetails {
    overview.cluster_details.as_mut().expect("the cluster has details")
}

fn lose_replica(overview: &mut Overview) {
    overview.status.sets[0].redundant = false;
    overview.status.sets[0].configuration = Some(configuration(2, 3, &[]));
}

fn add_namespace(overview: &mut Overview, options: NamespaceOptions) {
    let (name, key_set, (size, activity)) = ("shop".to_owned(), None, Default::default());
    overview.namespaces.push(NamespaceStatus { name, key_set, options, size, activity });
}

fn sidecar(host: &str, is_silent: bool) -> SidecarStatus {
    let report = SidecarReport { host: host.to_owned(), ..SidecarReport::default() };
    SidecarStatus { identity: "client/app".to_owned(), report, is_silent }
}

/// Causes a problem of this kind. `is_severe` selects the worse form, if there are two.
pub(super) fn cause(overview: &mut Overview, kind: ProblemKind, is_severe: bool) {
    let level = if is_severe { SpaceLevel::Hard } else { SpaceLevel::Soft };
    match kind {
        ProblemKind::StateLost => details(overview).is_state_lost = true,
        ProblemKind::NotInitialized | ProblemKind::KeySetsLost => {
            let is_lost = kind == ProblemKind::KeySetsLost;
            overview.status.sets[0].state = if is_lost { SetState::Lost } else { SetState::Unborn };
            overview.status.sets[0].open = false;
            // The section about losses may be missing.
            overview.losses = if is_lost && is_severe { loss(true, None) } else { Vec::new() };
        }
        ProblemKind::KeySetsUnavailable => overview.status.sets[0].open = false,
        ProblemKind::KeySetsReadOnly => {
            lose_replica(overview);
            details(overview).min_write_copies = 2;
        }
        ProblemKind::WritesLost => {
            overview.losses = loss(false, Some(LostOps { after: Op(1), through: Op(2) }));
        }
        ProblemKind::KeysDamaged => scrubbed(overview).damage = damage(false),
        ProblemKind::HostDown => {
            kill(overview, ShortageAction::NoRoom);
            overview.metaservers[1].state = MetaserverState::Missing;
        }
        ProblemKind::ServerDown => kill(overview, ShortageAction::NoRoom),
        ProblemKind::MetaserverSpace => {
            let (space, directory) = (usage(level), "/meta".to_owned());
            overview.metaserver_space =
                Some(MetaserverSpace { space, directory, waits: is_severe });
        }
        ProblemKind::ServerSpace => overview.spaces = vec![(ServerId(3), usage(level))],
        ProblemKind::ServerUnreachable => {
            let address = ([10, 0, 0, 2], 4_702).into();
            overview.unreachable_servers = vec![UnreachableServer {
                worker: WorkerAddress { server: ServerId(2), address },
                sidecars: if is_severe { 3 } else { 1 },
                sidecars_total: 3,
                hosts: vec!["web-1".to_owned()],
            }];
        }
        ProblemKind::SidecarsSilent => {
            overview.sidecars = vec![sidecar("node-2", true), sidecar("web-1", is_severe)];
        }
        ProblemKind::NamespaceFull => {
            add_namespace(overview, NamespaceOptions { bytes_max: Some(0), ..Default::default() });
        }
        ProblemKind::NamespaceOffline => {
            add_namespace(overview, NamespaceOptions { is_offline: true, ..Default::default() });
        }
        ProblemKind::RepairBlocked => {
            lose_replica(overview);
            let obstacle = Obstacle::NoReceiver;
            overview.obstacles = vec![BlockedKeySets { obstacle, sets: vec![KeySet(0)] }];
        }
        ProblemKind::Rebuilding => {
            lose_replica(overview);
            lack(overview, ShortageAction::Copied);
        }
        ProblemKind::UnderReplicated => lose_replica(overview),
        ProblemKind::TransactionsBlocked => {
            let blocked = [(KeySet(0), 1)].into();
            overview.transactions = Some(TransactionReport { blocked, ..Default::default() });
        }
        ProblemKind::MetaserverMissing => overview.metaservers[2].state = MetaserverState::Missing,
        ProblemKind::StandbysUnknown => overview.metaservers[2].state = MetaserverState::Unknown,
        ProblemKind::DamageFound => scrubbed(overview).damage = damage(true),
        ProblemKind::Certificate => {
            overview.certificates = certificate(if is_severe { -3 } else { 3 });
        }
        ProblemKind::SlowDisk => {
            let latency = if is_severe { SlowDisk::HUNG_AFTER } else { Span::from_millis(120) };
            overview.slow_disks = vec![SlowDisk { server: ServerId(2), latency }];
        }
        ProblemKind::ClockSkew => {
            let owner = ClockOwner::ActiveMetaserver;
            overview.clock_skews = vec![ClockSkew { owner, ahead_ms: 600_000 }];
        }
        ProblemKind::Settings => {
            let file_error = is_severe.then(|| "line 1".to_owned());
            overview.settings =
                Some(SettingsStatus { version: 1, file_differences: 1, file_error });
        }
        ProblemKind::BackupOld => {
            details(overview).last_backup = backup(3).and_then(|it| it.last_backup);
        }
        ProblemKind::ScrubOverdue => scrubbed(overview).last_scrub = Some(NOW - 4),
        ProblemKind::Placement => overview.server_hosts[2].1 = "node-2".to_owned(),
        ProblemKind::NoFailureTolerated => details(overview).min_write_copies = 2,
        ProblemKind::ChannelMismatch => {
            let (identity, hosts) = ("client/app".to_owned(), vec![(0, "web-1".to_owned())]);
            overview.channel_mismatches = vec![ChannelMismatch { identity, hosts }];
        }
        ProblemKind::NoBackup => details(overview).last_backup = None,
    }
}

fn faults() -> impl Iterator<Item = (ProblemKind, bool)> {
    ProblemKind::ALL.iter().flat_map(|&kind| [(kind, false), (kind, true)])
}

/// Checks what must hold in every state.
fn examine(overview: &Overview) -> (Banner, Vec<Problem>) {
    let (problems, sets) = (find(overview, NOW), KeySetCondition::of_all(overview));
    let banner = Banner::new(overview, &problems, &sets);
    let state = format!("{banner:#?} {problems:#?}");
    assert_eq!(banner.health, problems.iter().map(|it| it.severity).max(), "{state}");
    let is_named = |it: &Problem| {
        Some(it.severity) == banner.health && it.summary.starts_with(&banner.headline)
    };
    assert!(banner.headline.ends_with('.'), "{state}");
    assert!(problems.is_empty() || problems.iter().any(is_named), "{state}");

    let text = format!("{} {:?}", banner.headline, banner.reassurance);
    if text.contains(" available, ") {
        assert!(banner.health < Some(Critical), "{state}");
        assert_eq!(text.contains("in sync"), banner.key_sets.note == "all healthy", "{state}");
    }
    for tile in [&banner.servers, &banner.metaservers, &banner.key_sets, &banner.tolerance] {
        assert!(tile.severity <= banner.health, "{state}");
        let is_good = ["all up", "all healthy", "1 active, 2 standby", "at a time", "not known"]
            .contains(&tile.note.as_str());
        assert_eq!(is_good, tile.severity.is_none(), "{state}");
    }
    (banner, problems)
}

/// The tile that must show a problem of this kind.
fn tile_of(banner: &Banner, kind: ProblemKind) -> Option<&Tile> {
    use ProblemKind as Kind;
    match kind {
        Kind::NotInitialized
        | Kind::KeySetsLost
        | Kind::KeySetsUnavailable
        | Kind::KeySetsReadOnly
        | Kind::WritesLost
        | Kind::KeysDamaged
        | Kind::RepairBlocked
        | Kind::Rebuilding
        | Kind::UnderReplicated => Some(&banner.key_sets),
        Kind::HostDown
        | Kind::ServerDown
        | Kind::ServerSpace
        | Kind::ServerUnreachable
        | Kind::SlowDisk => Some(&banner.servers),
        Kind::StateLost
        | Kind::MetaserverSpace
        | Kind::MetaserverMissing
        | Kind::StandbysUnknown => Some(&banner.metaservers),
        Kind::Placement | Kind::NoFailureTolerated => Some(&banner.tolerance),
        _ => None,
    }
}

#[test]
fn a_healthy_cluster_says_so() {
    let (banner, problems) = examine(&three_hosts());
    assert!(problems.is_empty(), "{problems:?}");
    assert_eq!(banner.headline, "1 key set available, with all replicas in sync.");
    assert_eq!(banner.tolerance.value, "1 host");
}

#[test]
fn each_kind_of_problem_is_the_headline_and_marks_its_tile() {
    for (kind, is_severe) in faults() {
        let mut overview = three_hosts();
        cause(&mut overview, kind, is_severe);
        let (banner, problems) = examine(&overview);
        assert_eq!(Vec::from_iter(problems.iter().map(|it| it.kind)), [kind]);
        if let Some(tile) = tile_of(&banner, kind) {
            assert_eq!(tile.severity, banner.health, "{kind:?}: {banner:#?}");
        }
        let is_served = matches!(banner.health, Some(Risk | Warning));
        let is_served = is_served && kind != ProblemKind::NotInitialized;
        let is_reassured = banner.reassurance.as_ref().is_some_and(|it| it.contains(" available"));
        assert_eq!(is_reassured, is_served, "{kind:?}: {banner:#?}");
    }
}

#[test]
fn two_faults_cause_no_contradiction() {
    for (first, second) in faults().flat_map(|first| faults().map(move |second| (first, second))) {
        let mut overview = three_hosts();
        cause(&mut overview, first.0, first.1);
        cause(&mut overview, second.0, second.1);
        examine(&overview);
    }
}

#[test]
fn key_sets_on_a_full_server_are_not_healthy() {
    let mut overview = three_hosts();
    cause(&mut overview, ProblemKind::ServerSpace, true);
    let (banner, _) = examine(&overview);
    let headline = "Server 3 on node-3 is full, and rejects writes that add data.";
    assert_eq!((banner.headline.as_str(), banner.key_sets.note.as_str()), (headline, "1 full"));
    assert_eq!(banner.tolerance.value, "0 hosts");
}

#[test]
fn the_rows_show_the_faults_of_their_key_sets() {
    for (kind, fault) in [
        (ProblemKind::KeySetsLost, Some("key set lost")),
        (ProblemKind::KeySetsUnavailable, Some("key set unavailable")),
        (ProblemKind::ServerSpace, Some("key set full")),
        (ProblemKind::UnderReplicated, None),
    ] {
        let mut overview = three_hosts();
        add_namespace(&mut overview, NamespaceOptions::default());
        cause(&mut overview, kind, true);
        let shown = crate::console::json::active("shop", &overview, &EventLog::default(), NOW);
        assert_eq!(shown["namespaces"][0]["fault"].as_str(), fault);
        let is_full = shown["servers"][2]["remark"]["word"] == "full";
        assert_eq!(is_full, kind == ProblemKind::ServerSpace);
    }
}

#[test]
fn a_sidecar_whose_commands_fail_is_critical() {
    let mut overview = three_hosts();
    cause(&mut overview, ProblemKind::ServerUnreachable, false);
    let (banner, _) = examine(&overview);
    assert_eq!(banner.health, Some(Critical));
    assert!(banner.headline.contains("server 2 on node-2 at 10.0.0.2:4702"), "{banner:?}");
}

#[test]
fn hung_disks_are_critical_once_a_key_set_has_no_other() {
    let mut overview = three_hosts();
    for (id, health) in [(1, Warning), (2, Warning), (3, Critical)] {
        overview.slow_disks.push(SlowDisk { server: ServerId(id), latency: SlowDisk::HUNG_AFTER });
        assert_eq!(examine(&overview).0.health, Some(health), "up to server {id}");
    }
    let (banner, _) = examine(&overview);
    assert_eq!(banner.headline, "The disk of server 2 on node-2 does not respond.");
    assert_eq!(banner.servers.severity, Some(Critical));
    assert_eq!(banner.servers.note, "3 with a hung disk");
}

#[test]
fn a_drain_is_suggested_only_if_other_servers_can_take_the_replicas() {
    let (up, dead, drained) = ((ServerState::Up, 1), (ServerState::Dead, 1), (ServerState::Up, 0));
    for (replicas, primary_of, third, is_suggested) in [
        (2, 1, up, true),
        (3, 1, up, false),
        (2, 0, up, false),
        (2, 1, dead, false),
        (2, 1, drained, false),
    ] {
        let mut overview = three_hosts();
        details(&mut overview).replicas = replicas;
        let server = &mut overview.status.servers[2];
        ((server.state, server.primary_of), server.secondary_of) = (third, 0);
        let server = &mut overview.status.servers[0];
        (server.primary_of, server.secondary_of) = (primary_of, 0);
        let disk = SlowDisk { server: server.id, latency: SlowDisk::HUNG_AFTER };
        let remedy = crate::status::slow_disks::remedy(&overview, &disk);
        assert_eq!(remedy.contains("admin drain 2"), is_suggested, "{remedy}");
    }
}

#[test]
fn a_witness_is_no_standby() {
    let mut overview = three_hosts();
    overview.majority = Some(MajorityStatus { voters: vec![1, 2, 3], witnesses: vec![3] });
    let shown = crate::console::json::active("shop", &overview, &EventLog::default(), NOW);
    assert_eq!(shown["tiles"]["metaservers"]["note"], "1 active, 1 standby, 1 witness");
    assert_eq!(shown["metaservers"][2]["witness"], true);
}

#[test]
fn missing_sidecars_are_reported() {
    let mut overview = three_hosts();
    add_namespace(&mut overview, NamespaceOptions::default());
    assert_eq!(examine(&overview).0.reassurance.as_deref(), Some("No Redis sidecar is reporting."));
    cause(&mut overview, ProblemKind::SidecarsSilent, true);
    assert_eq!(examine(&overview).0.health, Some(Critical));
    cause(&mut overview, ProblemKind::SidecarsSilent, false);
    cause(&mut overview, ProblemKind::HostDown, false);
    assert_eq!(examine(&overview).1.len(), 1, "a host that is down is one problem");
}

#[test]
fn the_headline_counts_only_missing_replicas_and_prefers_a_server_that_has_some() {
    let mut overview = three_hosts();
    cause(&mut overview, ProblemKind::ServerDown, false);
    overview.status.servers[1].state = ServerState::Dead;
    overview.status.servers.swap(0, 1);
    assert_eq!(examine(&overview).0.headline, "Server 2 on node-2 is dead: 1 replica missing.");
    overview.status.sets[0].redundant = true;
    assert_eq!(examine(&overview).0.headline, "Server 2 on node-2 is dead.");
}

#[test]
fn a_host_that_is_listed_by_its_address_is_named_too() {
    let mut overview = three_hosts();
    overview.deployment.server_addresses[1].1 = "10.0.0.2:4702".to_owned();
    overview.metaservers[1].address = Some("10.0.0.2:4700".to_owned());
    cause(&mut overview, ProblemKind::HostDown, false);
    let (banner, problems) = examine(&overview);
    assert!(banner.headline.starts_with("Host node-2 at 10.0.0.2 (server 2, metaserver 2)"));
    assert!(problems[0].remedy.contains("--replace 10.0.0.2=NEW_HOST"), "{problems:?}");
}

#[test]
fn the_runbook_has_a_section_for_each_kind() {
    let runbook = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/runbook.md");
    let runbook = std::fs::read_to_string(runbook).expect("the manual is in the repository");
    let anchor = |heading: &str| heading.to_lowercase().replace('\'', "").replace(' ', "-");
    let anchors =
        Vec::from_iter(runbook.lines().filter_map(|it| it.strip_prefix("## ")).map(anchor));
    for kind in ProblemKind::ALL {
        assert!(anchors.iter().any(|it| it == kind.runbook_section()), "{kind:?}");
    }
}
