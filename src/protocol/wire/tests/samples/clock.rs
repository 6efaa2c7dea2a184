//! Messages that relay the TTL clock through the metaserver.

use super::*;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (now, origin, source) = (Expiry(1_795_000_000_000), Incarnation(3), Incarnation(7));
    vec![
        ("to_meta.clock", Message::ToMeta(ToMeta::Clock { now, origin })),
        ("to_server.clock", Message::ToServer(ToServer::Clock { now, origin, source })),
    ]
}
