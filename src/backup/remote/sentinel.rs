//! Asks Sentinels for the primary of a service.

use std::io;
use std::time::Duration;

use super::RedisServer;
use super::connection::{RedisConnection, unexpected_reply};
use super::url::{RedisUrl, SentinelService};

/// What one Sentinel knows.
struct SentinelView {
    epoch: u64,
    is_failing_over: bool,
    primary: RedisUrl,
}

/// A Sentinel that was partitioned may name a former primary, so all are asked.
pub fn primary(
    server: &RedisServer,
    service: &SentinelService,
    timeout: Duration,
) -> io::Result<RedisUrl> {
    let ask = |(host, port): &(String, u16)| {
        view_of(server, service, server.url.at(host, *port), timeout)
            .map_err(|error| io::Error::other(format!("Sentinel {host}:{port}: {error}")))
    };
    let views: Vec<_> = std::thread::scope(|scope| {
        let asked = Vec::from_iter(service.addresses.iter().map(|it| scope.spawn(move || ask(it))));
        asked.into_iter().map(|thread| thread.join().expect("a request does not panic")).collect()
    });
    let rank = |view: &io::Result<SentinelView>| {
        view.as_ref().ok().map(|view| (view.epoch, view.is_failing_over))
    };
    let view = views.into_iter().rev().max_by_key(rank).expect("a URL has an address")?;
    if view.is_failing_over {
        return Err(io::Error::other("Sentinel is failing the primary over"));
    }
    Ok(view.primary)
}

fn view_of(
    server: &RedisServer,
    service: &SentinelService,
    url: RedisUrl,
    timeout: Duration,
) -> io::Result<SentinelView> {
    let mut sentinel = RedisConnection::connect(&url, &server.tls, timeout)?;
    sentinel.set_read_timeout(timeout)?;
    let request: [&[u8]; 3] = [b"SENTINEL", b"MASTER", service.name.as_bytes()];
    let mut reply = sentinel.request(&request)?;
    // Without credentials of its own, a Sentinel that needs some gets those of the servers.
    let has_credentials = service.user.is_some() || service.password.is_some();
    if has_credentials || reply.as_ref().is_err_and(|error| error.starts_with("NOAUTH")) {
        let (user, password) = (service.user.clone(), service.password.clone());
        sentinel.authenticate(&if has_credentials {
            RedisUrl { user, password, ..url }
        } else {
            url
        })?;
        reply = sentinel.request(&request)?;
    }
    let fields = reply.map_err(|error| io::Error::other(format!("it replied: {error}")))?;
    let field = |name| fields.chunks_exact(2).find(|pair| pair[0] == name).map(|pair| &pair[1]);
    let view = || {
        Some(SentinelView {
            epoch: field("config-epoch")?.parse().ok()?,
            is_failing_over: field("flags")?.contains("failover_in_progress"),
            primary: server.url.at(field("ip")?, field("port")?.parse().ok()?),
        })
    };
    view().ok_or_else(unexpected_reply)
}
