//! Goal: the status shows every problem, and "ready" requires every key set to be healthy.
//! Method: a small status, healthy and with one defect at a time.

use tandem_protocol::message::{
    BlockedKeySets, ClusterDetails, Installation, MetaserverSpace, NamespaceStatus, Obstacle,
    Overview, ProcessExit, ReplicaShortage, SetLoss, ShortageAction, SlowDisk, UnknownSection,
};
use tandem_protocol::records::{LostOps, Recovery, RecoveryStep};
use tandem_protocol::space::{Resource, SpaceLevel, SpaceUsage};
use tandem_protocol::status::{ServerState, ServerStatus, SetStatus, Status};
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, Op, RecoveryId, ServerId,
};
use tandem_protocol::view::SetState;

use super::exit;
use super::table::metaserver_space_line;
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
fn ready_means_every_key_set_is_open_and_fully_replicated() {
    assert!(is_ready(&healthy()));
    assert!(!is_ready(&Status::default()), "a cluster without key sets");
    let defects: [fn(&mut SetStatus); 3] =
        [|it| it.open = false, |it| it.redundant = false, |it| it.state = SetState::Unavailable];
    for degrade in defects {
        let mut status = healthy();
        degrade(&mut status.sets[1]);
        assert!(!is_ready(&status));
    }
}

#[test]
fn a_moving_key_set_is_under_replicated_only_if_a_replica_is_down() {
    let member = |id| Member { server: ServerId(id), incarnation: Incarnation(1) };
    let server = |id| ServerStatus {
        id: ServerId(id),
        incarnation: Incarnation(1),
        state: ServerState::Up,
        primary_of: 0,
        secondary_of: 0,
        learner_of: 0,
        process: 0,
    };
    let (loss_epoch, secondaries) = (LossEpoch::default(), vec![member(2)]);
    let configuration =
        Some(Configuration { loss_epoch, epoch: Epoch(1), primary: member(1), secondaries });
    let sets = vec![SetStatus { configuration, redundant: false, ..set(0) }];
    let next = ShortageAction::Copied;
    let moving = Overview {
        status: Status { servers: (1..=3).map(server).collect(), sets, ..Status::default() },
        cluster_details: Some(ClusterDetails { replicas: 2, ..ClusterDetails::default() }),
        shortages: vec![ReplicaShortage { server: ServerId(3), sets: vec![KeySet(0)], next }],
        ..Overview::default()
    };
    assert_eq!((health(&moving), is_ready(&moving.status)), (Exit::Success, false));
    let text = table(&moving, true);
    assert!(text.contains("1 fully replicated, 1 moving") && text.contains("(moving)"), "{text}");
    assert!(text.contains("server 3: receiving 1 replica") && !text.contains("rebuild"), "{text}");

    let defects: [fn(&mut Overview); 4] = [
        |it| it.status.servers[1].state = ServerState::Suspected,
        |it| it.status.servers[1].incarnation = Incarnation(2),
        |it| it.cluster_details.iter_mut().for_each(|it| it.replicas = 3),
        |it| it.cluster_details = None,
    ];
    for degrade in defects {
        let mut overview = moving.clone();
        degrade(&mut overview);
        assert_eq!(health(&overview), Exit::UnderReplicated);
        let text = table(&overview, true);
        assert!(text.contains("(under-replicated)") && text.contains("rebuilding"), "{text}");
    }
    let (server, mut hung) = (moving.status.servers[1].id, moving.clone());
    hung.slow_disks.push(SlowDisk { server, latency: SlowDisk::HUNG_AFTER });
    assert_eq!(health(&hung), Exit::UnderReplicated);
}

#[test]
fn a_full_local_disk_is_no_warning_when_the_state_is_in_etcd() {
    let space = SpaceUsage { level: SpaceLevel::Hard, of: Resource::Disk, used: 96, capacity: 100 };
    let own = MetaserverSpace { space, directory: "/state/meta".to_owned(), waits: false };
    let line = metaserver_space_line(&own, Some("1 on node-4"), false);
    assert!(line.contains("1 on node-4); free space on the file system of /state/meta"), "{line}");
    assert_eq!(metaserver_space_line(&own, None, true), "");
}

#[test]
fn an_incomplete_status_fails() {
    let mut overview = Overview { status: healthy(), ..Overview::default() };
    let codes = |it: &Overview| [false, true].map(|checks_health| exit(it, checks_health).code());
    assert_eq!(codes(&overview), [0, 0]);
    let reason = "timeout".to_owned();
    overview.unknown.push(UnknownSection { name: "losses", reason, is_error: true });
    assert_eq!(codes(&overview), [3, 3]);
    overview.status.sets[0].open = false;
    assert_eq!(codes(&overview), [3, 7]);
}

#[test]
fn a_paused_key_set_is_healthy() {
    let mut overview = Overview { status: healthy(), ..Overview::default() };
    overview.status.sets[1].open = false;
    assert_eq!(exit(&overview, true).code(), 7);
    overview.paused_sets = vec![KeySet(1)];
    assert_eq!(exit(&overview, true).code(), 0);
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
        step: RecoveryStep::CopySecondary,
        took_ms: [Some(251), Some(300), None, None],
        dropped: 0,
    });
    let full = SpaceUsage { level: SpaceLevel::Hard, of: Resource::Disk, used: 96, capacity: 100 };
    let directory = "/state/meta".to_owned();
    let metaserver_space = Some(MetaserverSpace { space: full, directory, waits: true });
    let spaces = vec![(ServerId(3), full)];
    let gone = Some(LostOps { after: Op(70), through: Op(90) });
    let (set, lost, committed) = (KeySet(1), false, Op(0));
    let losses = vec![SetLoss { set, lost, committed, copies: Vec::new(), gone }];
    let away =
        |next| ReplicaShortage { server: ServerId(2), sets: vec![KeySet(0), KeySet(1)], next };
    let within = Span::from_millis(47_100);
    let shortages = [
        ShortageAction::Copied,
        ShortageAction::Replaced { within },
        ShortageAction::NoRoom,
        ShortageAction::Waited,
    ];
    let shortages = shortages.map(away).to_vec();
    let process_exits = vec![ProcessExit {
        server: ServerId(3),
        process: 77,
        status: "exit status: 3".to_owned(),
        words: "the address is in use".to_owned(),
        log: "state/server-3/server.log".to_owned(),
    }];
    let failure_timeouts =
        vec![(ServerId(3), Span::from_millis(250)), (ServerId(2), Span::from_millis(1_200))];
    let overview = Overview {
        status,
        spaces,
        metaserver_space,
        losses,
        shortages,
        process_exits,
        failure_timeouts,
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
        "until you free space on the file system of /state/meta",
        "server 2: rebuilding 2 replicas",
        "does not return within 48s",
        "no other running server can take",
        "2 key sets unavailable until",
        "(exit status: 3); its log state/server-3/server.log ends with\n  the address is",
        "server 2: heartbeats are sometimes late; failure timeout raised to 1200 ms",
    ] {
        assert!(table.contains(part), "{part} in\n{table}");
    }
    assert!(!table.contains("under-replicated"), "{table}");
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

#[test]
fn a_server_that_is_down_is_shown_with_the_command_that_starts_it() {
    let mut overview = Overview { status: healthy(), ..Overview::default() };
    overview.deployment.installation = Installation::Setup;
    overview.status.servers = [(1, ServerState::Up), (2, ServerState::Dead)]
        .map(|(id, state)| ServerStatus {
            id: ServerId(id),
            incarnation: Incarnation(1),
            state,
            primary_of: 0,
            secondary_of: 0,
            learner_of: 0,
            process: 4242,
        })
        .into();
    let table = table(&overview, false);
    let remedy = "Server 2 is down. Run `systemctl restart tandem-server@2`.";
    assert!(table.contains(remedy) && !table.contains("tandem-server@1"), "{table}");
}

#[test]
fn a_blocked_repair_is_shown_with_its_obstacle() {
    let (server, sets) = (ServerId(3), vec![KeySet(0), KeySet(1)]);
    let obstacle = Obstacle::CopyStalled { from: ServerId(1), to: server };
    let overview = Overview {
        status: healthy(),
        shortages: vec![ReplicaShortage { server, sets, next: ShortageAction::Copied }],
        obstacles: vec![BlockedKeySets { obstacle, sets: vec![KeySet(1)] }],
        ..Overview::default()
    };
    let table = table(&overview, false);
    assert!(table.contains("server 3: rebuilding 1 replica\n"), "{table}");
    assert!(table.contains("1 key set is blocked: the copy from server 1 to server 3"), "{table}");
    let shown = &json(&overview)["obstacles"][0];
    assert_eq!(shown["obstacle"], "copy-stalled");
    assert_eq!((&shown["servers"], &shown["sets"]), (&vec![1, 3].into(), &vec![1].into()));
}

#[test]
fn an_unavailable_key_set_names_its_namespaces_and_only_its_current_replicas() {
    let mut overview = Overview { status: healthy(), ..Overview::default() };
    let primary = Member { server: ServerId(3), incarnation: Incarnation(1) };
    let (loss_epoch, secondaries) = (LossEpoch::default(), Vec::new());
    let configuration = Some(Configuration { loss_epoch, epoch: Epoch(2), primary, secondaries });
    overview.status.sets[1] = SetStatus { configuration, open: false, ..set(1) };
    for (server, name, set) in [(2, "blog", 0), (3, "shop", 1)] {
        let (server, next) = (ServerId(server), ShortageAction::Waited);
        overview.shortages.push(ReplicaShortage { server, sets: vec![KeySet(1)], next });
        let (name, key_set) = (name.to_owned(), Some(KeySet(set)));
        let (options, size, activity) = Default::default();
        overview.namespaces.push(NamespaceStatus { name, key_set, options, size, activity });
    }
    let table = table(&overview, false);
    assert!(table.contains("server 3: 1 key set unavailable"), "{table}");
    assert!(table.contains("AFFECTED: shop: key set unavailable"), "{table}");
    assert!(!table.contains("server 2:") && !table.contains("AFFECTED: blog"), "{table}");
}
