//! Messages that relay the TTL clock through the metaserver.

use super::*;
use crate::message::{ClockOwner, ClockSkew, Overview, ProcessNonce, ProcessReport};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (now, origin, source) = (Expiry(1_795_000_000_000), Incarnation(3), Incarnation(7));
    let report = ProcessReport { nonce: ProcessNonce([5; 16]), unix_ms: now.0 };
    let clock_skews = vec![
        ClockSkew { owner: ClockOwner::Server(ServerId(2)), ahead_ms: 600_000 },
        ClockSkew { owner: ClockOwner::ActiveMetaserver, ahead_ms: -1 },
    ];
    let overview = Box::new(Overview { clock_skews, ..Overview::default() });
    vec![
        ("to_meta.clock", Message::ToMeta(ToMeta::Clock { now, origin })),
        ("to_server.clock", Message::ToServer(ToServer::Clock { now, origin, source })),
        ("to_meta.process", Message::ToMeta(ToMeta::Process(report))),
        ("overview.clock_skews", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
    ]
}
