//! The reports of sidecars, the discovery of metaservers, and caches.

use super::*;
use crate::settings::{CacheRule, CacheRules, ClusterSettings};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (id, cursor) = (SidecarId(7), SubscribersCursor { generation: 8, version: 9 });
    let [host, address, user, version] = ["a", "b", "c", "d"].map(str::to_owned);
    let report = SidecarReport {
        host,
        address,
        user,
        version,
        uptime: Span(1),
        connections: 2,
        commands_per_second: 3,
        errors_per_minute: 4,
        errors: 5,
        certificate: Some(CREDENTIALS),
    };
    let profile = Box::new(SidecarProfile {
        slow_commands: vec![SlowCommand { unix_seconds: 1, latency: Span(2), text: "GET".into() }],
        hottest: vec![(bytes("hot"), 3)],
        largest: vec![(bytes("large"), 4)],
    });
    let kinds =
        [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::ShardChannel];
    let counts =
        Vec::from(kinds.map(|kind| SubscriberCount { kind, name: bytes("news"), count: 2 }));
    let status =
        SidecarStatus { identity: "client/app".into(), report: report.clone(), is_silent: true };
    let reported = SidecarAnswer::Reported {
        registration: 6,
        client: "app".into(),
        grant: Some(Grant::default()),
        profiling: Profiling::CommandsAndKeys,
    };
    let cache =
        CacheRule { bytes_max: Some(9), except: vec![bytes("page:lock")], ..CacheRule::default() };
    let settings = ClusterSettings {
        caches: CacheRules([(bytes("page:"), cache)].into()),
        ..Default::default()
    };
    let apply = SettingsRequest::Apply { expected: 2, settings: settings.into() };

    let worker = WorkerAddress { server: ServerId(3), address: ([10, 0, 0, 3], 4_702).into() };
    let unreachable_servers =
        vec![UnreachableServer { worker, sidecars: 1, sidecars_total: 2, hosts: vec!["a".into()] }];
    let database = crate::database::Database::ALL[1];
    let channel_mismatches =
        vec![ChannelMismatch { identity: "client/app".into(), hosts: vec![(1, "a".into())] }];
    let metaservers = vec!["meta-1:4701".to_owned()];

    let request = |it| Message::ClusterRequest(ClusterRequest::Sidecar(it));
    let answer = |it| Message::ClusterAnswer(ClusterAnswer::Sidecar(Box::new(it)));
    let overview = |it| Message::ClusterAnswer(ClusterAnswer::Overview(Box::new(it)));
    vec![
        ("sidecar.report", request(SidecarRequest::Report { id, report: report.into(), profile })),
        (
            "sidecar.subscribers",
            request(SidecarRequest::Subscribers { id, counts: counts.clone() }),
        ),
        (
            "sidecar.await_subscribers",
            request(SidecarRequest::AwaitSubscribers { id, after: cursor }),
        ),
        ("sidecar.leave", request(SidecarRequest::Leave { id })),
        ("sidecar.console_token", request(SidecarRequest::ConsoleToken)),
        ("sidecar.unreachable", request(SidecarRequest::Unreachable { id, workers: vec![worker] })),
        (
            "overview.unreachable_servers",
            overview(Overview { unreachable_servers, ..Overview::default() }),
        ),
        ("sidecar.channel_database", request(SidecarRequest::ChannelDatabase { id, database })),
        (
            "overview.channel_mismatches",
            overview(Overview { channel_mismatches, ..Overview::default() }),
        ),
        ("refused.standby", Message::HelloRefused(HelloRefusal::standby(metaservers.clone()))),
        ("meta_request.metaservers", Message::ClusterRequest(ClusterRequest::Metaservers)),
        (
            "meta_answer.metaservers",
            Message::ClusterAnswer(ClusterAnswer::Metaservers(metaservers)),
        ),
        ("sidecar_answer.reported", answer(reported)),
        (
            "sidecar_answer.subscribers",
            answer(SidecarAnswer::Subscribers { counts, through: cursor }),
        ),
        (
            "sidecar_answer.console_token",
            answer(SidecarAnswer::ConsoleToken { token: "t".into(), lifetime: Span(1) }),
        ),
        ("overview.sidecars", overview(Overview { sidecars: vec![status], ..Overview::default() })),
        ("overview.evicted_keys", overview(Overview { evicted_keys: 3, ..Overview::default() })),
        ("to_meta.evicted_keys", Message::ToMeta(ToMeta::EvictedKeys(3))),
        ("peer.evict", Message::Peer(PeerMessage::Evict { set: SET, bytes: 4 })),
        ("peer.exhausted", Message::Peer(PeerMessage::Exhausted { set: SET, is_exhausted: true })),
        (
            "peer.free_space",
            Message::Peer(PeerMessage::FreeSpace {
                set: SET,
                free: crate::space::FreeSpace { for_writes: 5, with_reserve: 6 },
            }),
        ),
        (
            "meta_request.settings_with_caches",
            Message::ClusterRequest(ClusterRequest::Settings(apply)),
        ),
    ]
}
