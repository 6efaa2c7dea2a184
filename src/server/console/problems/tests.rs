//! Goal: a healthy cluster has no problem, and each fault has one with the right remedy.
//! Method: a healthy overview, with one fault at a time.

use tandem_protocol::message::{
    BlockedKeySets, CertificateValidity, ClusterDetails, CredentialsReport, DamagedReplica,
    Deployment, Installation, IntegrityReport, MetaserverSpace, MetaserverStatus, Obstacle,
    ReplicaShortage, SettingsStatus, ShortageAction, TransactionReport,
};
use tandem_protocol::records::LostOps;
use tandem_protocol::space::{Resource, SpaceUsage};
use tandem_protocol::status::{ServerStatus, SetStatus, Status};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Incarnation, Op, ServerId};
use tandem_replication::worker::harness::configuration;

use super::ProblemSeverity::{Critical, Warning};
use super::*;

pub(super) const NOW: i64 = 1_800_000_000;

pub(super) fn healthy() -> Overview {
    let server = ServerStatus {
        id: ServerId(2),
        incarnation: Incarnation(1),
        state: ServerState::Up,
        primary_of: 1,
        secondary_of: 0,
        learner_of: 0,
        process: 0,
    };
    let state = SetState::Available;
    let set = SetStatus { set: KeySet(0), configuration: None, state, redundant: true, open: true };
    let status = Status { servers: vec![server], sets: vec![set], ..Status::default() };
    Overview { status, ..Overview::default() }
}

pub(super) fn lack(overview: &mut Overview, next: ShortageAction) {
    overview.shortages = vec![ReplicaShortage { server: ServerId(2), sets: vec![KeySet(0)], next }];
}

pub(super) fn kill(overview: &mut Overview, next: ShortageAction) {
    overview.status.servers[0].state = ServerState::Dead;
    overview.status.sets[0].redundant = false;
    overview.status.sets[0].open = next != ShortageAction::Waited;
    lack(overview, next);
}

pub(super) fn usage(level: SpaceLevel) -> SpaceUsage {
    SpaceUsage { level, of: Resource::Disk, used: 96, capacity: 100 }
}

pub(super) fn loss(lost: bool, gone: Option<LostOps>) -> Vec<SetLoss> {
    vec![SetLoss { set: KeySet(0), lost, committed: Op(0), copies: Vec::new(), gone }]
}

pub(super) fn certificate(days: i64) -> Option<CredentialsReport> {
    let ends = NOW + days * 86_400;
    let metaserver = CertificateValidity { ends, authority_ends: None, authorities: 1 };
    Some(CredentialsReport { metaserver, servers: Vec::new() })
}

pub(super) fn backup(days_ago: i64) -> Option<ClusterDetails> {
    let last_backup = (NOW - days_ago * DAY_SECONDS).try_into().ok();
    Some(ClusterDetails { replicas: 1, last_backup, ..ClusterDetails::default() })
}

pub(super) fn scrubbed(overview: &mut Overview) -> &mut IntegrityReport {
    let (interval, last_scrub) = (Span::from_millis(1_000), Some(NOW));
    overview.integrity =
        vec![(ServerId(2), IntegrityReport { interval, last_scrub, ..Default::default() })];
    &mut overview.integrity[0].1
}

pub(super) fn damage(is_repairing: bool) -> Vec<DamagedReplica> {
    let (set, ranges) = (KeySet(0), Vec::new());
    vec![DamagedReplica { set, is_primary: true, is_repairing, range_count: 1, ranges }]
}

#[test]
fn a_healthy_cluster_and_planned_moves_are_no_problem() {
    let mut overview = healthy();
    overview.certificates = certificate(300);
    lack(&mut overview, ShortageAction::Copied);
    overview.cluster_details = backup(1);
    scrubbed(&mut overview);
    let found = find(&overview, NOW);
    assert!(found.is_empty(), "{found:?}");
}

#[test]
fn each_fault_has_its_remedy() {
    type Fault = fn(&mut Overview);
    let cases: [(Fault, ProblemSeverity, &str); 22] = [
        (|it| scrubbed(it).damage = damage(false), Critical, "--discard-damaged"),
        (|it| scrubbed(it).damage = damage(true), Warning, "`tandem admin drain 2`"),
        (|it| scrubbed(it).last_repair = Some(NOW - 60), Warning, "Check the disk"),
        (|it| scrubbed(it).last_scrub = Some(NOW - 4), Warning, "`tandem admin scrub`"),
        (
            |it| {
                it.status.sets[0].configuration = Some(configuration(1, 2, &[]));
                it.cluster_details =
                    Some(ClusterDetails { min_write_copies: 2, ..Default::default() });
            },
            Critical,
            "`tandem admin set min_write_copies=1`",
        ),
        (|it| it.status.sets.clear(), Warning, "Start the servers"),
        (|it| kill(it, ShortageAction::Waited), Critical, "Start server 2 with its state"),
        (|it| kill(it, ShortageAction::NoRoom), Warning, "add a server"),
        (
            |it| kill(it, ShortageAction::Replaced { within: Span::from_millis(500) }),
            Warning,
            "`tandem admin replace 2`",
        ),
        (
            |it| {
                it.status.sets[0].redundant = false;
                lack(it, ShortageAction::Copied);
            },
            Warning,
            "No action",
        ),
        (|it| it.losses = loss(true, None), Critical, "`tandem admin revive`"),
        (
            |it| {
                it.losses = loss(true, None);
                let obstacle = Obstacle::Restoring { server: ServerId(2) };
                it.obstacles = vec![BlockedKeySets { obstacle, sets: vec![KeySet(0)] }];
            },
            Critical,
            "Wait until a stale replica",
        ),
        (
            |it| it.losses = loss(false, Some(LostOps { after: Op(1), through: Op(2) })),
            Critical,
            "`tandem admin accept-loss --all`",
        ),
        (|it| it.spaces = vec![(ServerId(2), usage(SpaceLevel::Soft))], Warning, "disk space"),
        (|it| it.spaces = vec![(ServerId(2), usage(SpaceLevel::Hard))], Critical, "disk space"),
        (
            |it| {
                let (space, directory) = (usage(SpaceLevel::Hard), "/meta".to_owned());
                it.metaserver_space = Some(MetaserverSpace { space, directory, waits: true });
            },
            Critical,
            "on the file system of /meta",
        ),
        (
            |it| {
                let state = MetaserverState::Missing;
                it.metaservers =
                    vec![MetaserverStatus { id: 3, address: None, state, process: None }];
            },
            Warning,
            "`tandem --role meta --id 3`",
        ),
        (
            |it| {
                let blocked = [(KeySet(0), 1)].into();
                it.transactions = Some(TransactionReport { blocked, ..Default::default() });
            },
            Warning,
            "locks are then released",
        ),
        (|it| it.certificates = certificate(3), Warning, "tandem-certs"),
        (
            |it| {
                it.certificates = certificate(3);
                it.deployment.installation = Installation::Setup;
            },
            Warning,
            "`tandem setup --renew`",
        ),
        (|it| it.certificates = certificate(-3), Critical, "tandem-certs"),
        (
            |it| {
                it.settings =
                    Some(SettingsStatus { version: 1, file_differences: 1, file_error: None });
            },
            Warning,
            "`tandem admin config diff FILE`",
        ),
    ];
    for (fault, severity, remedy) in cases {
        let mut overview = healthy();
        fault(&mut overview);
        let found = find(&overview, NOW);
        let is_expected = |it: &Problem| it.severity == severity && it.remedy.contains(remedy);
        assert!(found.first().is_some_and(is_expected), "{remedy}: {found:?}");
    }
}

#[test]
fn only_a_large_clock_skew_is_a_problem() {
    let skew = |id, ahead_ms| ClockSkew { owner: ClockOwner::Server(ServerId(id)), ahead_ms };
    let clock_skews = vec![skew(1, 900), skew(2, -599_998)];
    let found = find(&Overview { clock_skews, ..healthy() }, NOW);
    let expected = "The clocks disagree: server 2 has a wall clock that is 600 s behind the \
                    cluster's median.";
    assert_eq!(Vec::from_iter(found.iter().map(|it| &it.summary)), [expected]);
}

#[test]
fn a_backup_is_old_after_two_days() {
    let found = find(&Overview { cluster_details: backup(3), ..healthy() }, NOW);
    assert_eq!(found[0].summary, "The last backup is 3 days old.");
}

#[test]
fn a_paused_key_set_is_no_problem() {
    let mut overview = healthy();
    overview.status.sets[0].open = false;
    assert_eq!(find(&overview, NOW)[0].severity, Critical);
    overview.paused_sets = vec![KeySet(0)];
    assert!(find(&overview, NOW).is_empty());
}

#[test]
fn a_running_server_need_not_be_started() {
    let mut overview = healthy();
    kill(&mut overview, ShortageAction::Waited);
    overview.status.servers[0].state = ServerState::Up;
    let problem = unavailable(&overview).expect("the key set is closed");
    assert!(!problem.remedy.contains("Start server 2"), "{problem:?}");
}

#[test]
fn a_blocked_repair_is_not_shown_as_in_progress() {
    let mut overview = healthy();
    overview.status.sets[0].redundant = false;
    lack(&mut overview, ShortageAction::Copied);
    let obstacle = Obstacle::CopyStalled { from: ServerId(1), to: ServerId(2) };
    overview.obstacles = vec![BlockedKeySets { obstacle, sets: vec![KeySet(0)] }];
    let expected = "1 key set is blocked: the copy from server 1 to server 2 makes no progress.";
    let found = find(&overview, NOW);
    assert_eq!(Vec::from_iter(found.iter().map(|it| &it.summary)), [expected]);
}

#[test]
fn the_remedy_for_a_rebuild_is_a_complete_command() {
    let mut overview = healthy();
    overview.status.sets[0].redundant = false;
    lack(&mut overview, ShortageAction::Copied);
    let found = find(&overview, NOW);
    assert!(found.iter().any(|it| it.remedy.contains("`tandem wait --ready`")), "{found:?}");
}

#[test]
fn a_dead_host_is_one_problem_with_the_remedy_of_its_installation() {
    let mut overview = healthy();
    kill(&mut overview, ShortageAction::NoRoom);
    let (address, state) = (Some("node-2:4700".to_owned()), MetaserverState::Missing);
    overview.metaservers = vec![MetaserverStatus { id: 2, address, state, process: None }];
    for (installation, remedy) in [
        (Installation::Setup, "`tandem setup --replace node-2=NEW_HOST`"),
        (Installation::Systemd, "`systemctl status"),
        (Installation::Kubernetes, "`kubectl get pods"),
        (Installation::Manual, "add a server in place of server 2, and move metaserver 2"),
    ] {
        let server_addresses = vec![(ServerId(2), "node-2:4710".to_owned())];
        overview.deployment = Deployment { installation, server_addresses };
        let found = find(&overview, NOW);
        let [problem] = &found[..] else { panic!("{found:?}") };
        let summary = "Host node-2 (server 2, metaserver 2) does not respond: 1 replica missing.";
        assert!(problem.summary.starts_with(summary), "{problem:?}");
        assert!(problem.remedy.contains(remedy), "{problem:?}");
    }

    // A host with a running process is not dead.
    overview.deployment.installation = Installation::Setup;
    overview.metaservers[0].state = MetaserverState::Standby;
    let remedy = &find(&overview, NOW)[0].remedy;
    assert!(remedy.starts_with("Run `systemctl restart tandem-server@2` on node-2"), "{remedy}");
    overview.metaservers[0].state = MetaserverState::Missing;
    overview.status = healthy().status;
    let remedy = &find(&overview, NOW)[0].remedy;
    assert!(remedy.starts_with("Run `systemctl start tandem-meta` on node-2"), "{remedy}");
}
