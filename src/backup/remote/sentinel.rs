//! Asks Sentinels for the primary of a service, and checks the server at that address.

use std::io;
use std::time::Duration;

use super::RedisServer;
use super::connection::{RedisConnection, unexpected_reply};
use super::info::InfoReport;
use super::url::{RedisUrl, SentinelService};

/// Sentinel asks a server for its run ID every 10 s, and forgets it in a failover.
const RUN_ID_ATTEMPTS: usize = 60;
const RUN_ID_INTERVAL: Duration = Duration::from_millis(200);

/// The primary in the newest view of any Sentinel.
pub struct ReportedPrimary {
    pub url: RedisUrl,
    /// The run IDs that Sentinels have seen at this address.
    run_ids: Vec<String>,
}

/// What one Sentinel knows.
struct SentinelView {
    epoch: u64,
    is_failing_over: bool,
    primary: RedisUrl,
    /// Identifies the primary's process. It is empty until the Sentinel has reached the primary.
    run_id: String,
}

/// Behind NAT or a tunnel, the address may lead to another server than it does for Sentinel. A user
/// who may not send `INFO` cannot check that.
pub fn confirmed_primary(
    server: &RedisServer,
    service: &SentinelService,
    timeout: Duration,
) -> io::Result<RedisUrl> {
    for _ in 0..RUN_ID_ATTEMPTS {
        let ReportedPrimary { url, run_ids } = primary(server, service, timeout)?;
        let failure = |error: io::Error| {
            let message = format!("Sentinel's primary {}:{}: {error}", url.host, url.port);
            io::Error::new(error.kind(), message)
        };
        if run_id_of(server, &url, timeout).map_err(failure)?.is_none_or(|id| run_ids.contains(&id))
        {
            return Ok(url);
        }
        if !run_ids.is_empty() {
            return Err(failure(io::Error::other(
                "the server at this address is not the one that Sentinel monitors, or has just \
                 restarted; try again, or use the URL at which this machine reaches the primary",
            )));
        }
        std::thread::sleep(RUN_ID_INTERVAL);
    }
    Err(io::Error::other("no Sentinel has reached the primary; use the URL of the primary"))
}

/// A Sentinel that was partitioned may name a former primary, so all are asked.
pub fn primary(
    server: &RedisServer,
    service: &SentinelService,
    timeout: Duration,
) -> io::Result<ReportedPrimary> {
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
    let seen = views.iter().flatten().map(|view| (view.primary.clone(), view.run_id.clone()));
    let seen = Vec::from_iter(seen);
    let view = views.into_iter().rev().max_by_key(rank).expect("a URL has an address")?;
    if view.is_failing_over {
        return Err(io::Error::other("Sentinel is failing the primary over"));
    }
    let seen = seen.into_iter().filter(|(url, id)| *url == view.primary && !id.is_empty());
    Ok(ReportedPrimary { run_ids: seen.map(|(_, id)| id).collect(), url: view.primary })
}

/// Returns none for a user who may not send `INFO`.
fn run_id_of(
    server: &RedisServer,
    url: &RedisUrl,
    timeout: Duration,
) -> io::Result<Option<String>> {
    let mut connection = server.open(url, timeout)?;
    connection.set_read_timeout(timeout)?;
    let report = connection.request(&[b"INFO", b"server"])?.unwrap_or_default();
    Ok(InfoReport(report.concat()).field("run_id").map(str::to_owned))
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
    let (pairs, _) = fields.as_chunks();
    let field = |name| pairs.iter().find(|[key, _]| key == name).map(|[_, value]| value);
    let view = || {
        Some(SentinelView {
            epoch: field("config-epoch")?.parse().ok()?,
            is_failing_over: field("flags")?.contains("failover_in_progress"),
            primary: server.url.at(field("ip")?, field("port")?.parse().ok()?),
            run_id: field("runid")?.clone(),
        })
    };
    view().ok_or_else(unexpected_reply)
}
