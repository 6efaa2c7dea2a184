//! The overview: one sample per section, which pins the section's tag.

use super::*;
use crate::message::{
    ActivityInterval, ActivityReport, CausesReport, CertificateValidity, ClusterDetails,
    CredentialsReport, ElasticReport, KeySetLoad, LostWrites, MetaserverSpace, MetaserverState,
    MetaserverStatus, Overview, PlannedWork, ProcessExit, ReplicaShortage, RequestCounts,
    ServerActivity, ServerDetails, SetLoss, ShortageAction, TransactionReport,
};
use crate::records::PlannedCause;
use crate::space::{Resource, SpaceLevel, SpaceUsage};

fn with(fill: impl FnOnce(&mut Overview)) -> Message {
    let mut overview = Overview::default();
    fill(&mut overview);
    Message::ClusterAnswer(ClusterAnswer::Overview(Box::new(overview)))
}

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let server = ServerId(2);
    let space = SpaceUsage { level: SpaceLevel::Soft, of: Resource::Disk, used: 86, capacity: 100 };
    let loss = SetLoss { set: SET, lost: true, committed: Op(7), copies: Vec::new(), gone: None };
    let lost = LostWrites { set: SET, epoch: EPOCH, count: 3 };
    let shortage = ReplicaShortage { server, sets: vec![SET], next: ShortageAction::Copied };
    let own = MetaserverSpace { space, directory: "meta".to_owned(), waits: false };
    let metaserver = CertificateValidity { ends: 9, authority_ends: None, authorities: 1 };
    let credentials = CredentialsReport { metaserver, servers: Vec::new() };
    let [status, words, log] = ["exit status: 3", "why", "log"].map(str::to_owned);
    let ending = ProcessExit { server, process: 77, status, words, log };
    let elastic = ElasticReport { spares: vec![server], ..ElasticReport::default() };
    let (address, state) = (Some("meta-2:4700".to_owned()), MetaserverState::Standby);
    let standby = MetaserverStatus { id: 2, address, state, process: Some(77) };
    let causes = CausesReport {
        failures: 1,
        planned_totals: PlannedCause::ALL.into_iter().zip(2..).collect(),
        planned: vec![PlannedWork {
            cause: PlannedCause::Drain,
            server,
            replicas: 6,
            is_done: false,
        }],
        stopped: vec![server],
    };
    let transactions = TransactionReport {
        commits: 9,
        lock_waiters: 10,
        lock_waits: 1,
        conflict_aborts: 2,
        recovery_aborts: 3,
        expired_keys: 4,
        intents: 5,
        records: 6,
        leases: 7,
        blocked: [(SET, 8)].into(),
    };
    let (version, uptime) = ("0.1.2".to_owned(), Span::from_millis(9));
    let details = ServerDetails {
        id: server,
        workers: vec![([10, 0, 0, 2], 4710).into()],
        zone: Some("b".to_owned()),
        downtime: Span(3),
        is_port_closed: true,
        activity: Some(ServerActivity { version: version.clone(), uptime, requests_per_second: 4 }),
    };
    let sole_metaserver = Some(standby.clone());
    let cluster = ClusterDetails {
        replicas: 3,
        is_everywhere: true,
        is_state_lost: false,
        min_write_copies: 2,
        last_backup: Some(9),
        sole_metaserver,
    };
    let load = KeySetLoad { requests: 5, bytes: 6 };
    let latencies = std::array::from_fn(|bucket| bucket as u64);
    let counts = RequestCounts { reads: 1, writes: 2, errors: 3, latencies };
    let intervals = vec![ActivityInterval { sequence: 4, age: Span(5), duration: Span(6), counts }];
    let activity =
        ActivityReport { version, uptime, instance: 7, requests_per_second: 8, intervals };
    vec![
        ("meta_request.overview", Message::ClusterRequest(ClusterRequest::Overview)),
        ("overview.status", with(|it| it.status.version = ViewVersion(5))),
        ("overview.losses", with(|it| it.losses = vec![loss])),
        ("overview.lost_writes", with(|it| it.lost_writes = vec![lost])),
        ("overview.shortages", with(|it| it.shortages = vec![shortage])),
        ("overview.spaces", with(|it| it.spaces = vec![(server, space)])),
        ("overview.own", with(|it| it.metaserver_space = Some(own))),
        ("overview.certificates", with(|it| it.certificates = Some(credentials))),
        ("overview.endings", with(|it| it.process_exits = vec![ending])),
        (
            "overview.patience",
            with(|it| it.failure_timeouts = vec![(server, Span::from_millis(250))]),
        ),
        ("overview.settings", with(|it| it.settings = Some(Default::default()))),
        ("overview.elastic", with(|it| it.elastic = elastic)),
        ("overview.metaservers", with(|it| it.metaservers = vec![standby])),
        ("overview.causes", with(|it| it.causes = Some(causes))),
        ("overview.transactions", with(|it| it.transactions = Some(transactions.clone()))),
        ("to_meta.transactions", Message::ToMeta(ToMeta::Transactions(Box::new(transactions)))),
        ("overview.server_details", with(|it| it.server_details = vec![details])),
        ("overview.cluster_details", with(|it| it.cluster_details = Some(cluster))),
        ("overview.hottest", with(|it| it.hottest = vec![(SET, load)])),
        ("overview.paused_sets", with(|it| it.paused_sets = vec![SET])),
        ("to_meta.activity", Message::ToMeta(ToMeta::Activity(Box::new(activity)))),
    ]
}
