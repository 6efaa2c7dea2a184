//! Resolves the names under which a process listens and is advertised.
//!
//! Debian and Ubuntu map a machine's own name to 127.0.1.1 in `/etc/hosts`, while other machines
//! resolve the name to a real address. So if a name resolves to a loopback address here, and the
//! cluster has other hosts, the process listens on all interfaces and advertises the source address
//! of its route to those hosts. IP addresses and `localhost` are always taken literally.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
use tandem_config::{Address, ClusterConfig};
use tandem_os::clock;
use tandem_protocol::time::Span;

/// How long a container's own name may take to become resolvable, and the retry interval.
const RESOLVE_TIMEOUT: Span = Span::from_millis(10_000);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The hosts outside the loopback network, according to `cluster.toml`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RouteToOtherHosts {
    /// Every process is at a loopback address.
    None,
    /// No other host is reachable, and a metaserver is among them.
    MetaserverUnreachable,
    /// Some other host is unresolvable or has no route at the moment.
    Unreachable,
    /// This machine reaches another host from this source address.
    Via(IpAddr),
}

/// Resolves the addresses of one process.
pub(super) struct OwnAddressResolver<'a> {
    config: &'a ClusterConfig,
    /// Only needed, and only looked up, if a name resolves to a loopback address.
    others: OnceCell<RouteToOtherHosts>,
}

impl OwnAddressResolver<'_> {
    pub(super) fn new(config: &ClusterConfig) -> OwnAddressResolver<'_> {
        OwnAddressResolver { config, others: OnceCell::new() }
    }

    /// The socket address to bind for `address`.
    ///
    /// # Errors
    /// The name cannot be resolved.
    pub(super) fn listen(&self, address: &Address) -> Result<SocketAddr> {
        let first = look_up(address)?;
        if !address.may_be_remote_name() || !first.ip().is_loopback() {
            return Ok(first);
        }
        let any = match self.others() {
            RouteToOtherHosts::None => return Ok(first),
            RouteToOtherHosts::Via(source) if source.is_ipv6() => wildcard(source),
            _ => wildcard(first.ip()),
        };
        let any = SocketAddr::new(any, first.port());
        tracing::info!(
            "{address} resolves to {} here, which other hosts cannot reach: listening on {any}",
            first.ip()
        );
        Ok(any)
    }

    /// The socket address to advertise for `address`, for a worker that is bound to `listen`.
    ///
    /// # Errors
    /// The name cannot be resolved.
    pub(super) fn advertise(&self, address: &Address, listen: SocketAddr) -> Result<SocketAddr> {
        let found = resolve(address)?;
        if found.contains(&listen) {
            return Ok(listen);
        }
        let first = found[0];
        if !address.may_be_remote_name() || !first.ip().is_loopback() || listen.ip().is_loopback() {
            return Ok(first);
        }
        let bound = Some(listen.ip()).filter(|it| !it.is_unspecified());
        let ip = match (bound, self.others()) {
            (Some(ip), _) | (None, RouteToOtherHosts::Via(ip)) => ip,
            (None, RouteToOtherHosts::None) => return Ok(first),
            // The advertised address would stay wrong after the network has come up.
            (None, RouteToOtherHosts::MetaserverUnreachable) => bail!(
                "{address} resolves to {} here, and no metaserver on another host can be resolved \
                 and routed to, so this server cannot determine its address; check DNS and the \
                 network, or set `advertise` to an IP address",
                first.ip()
            ),
            (None, RouteToOtherHosts::Unreachable) => {
                tracing::warn!(
                    "{address} resolves to {} here, and no other host of the cluster is reachable: \
                     only peers and clients whose cluster.toml lists this name can connect",
                    first.ip()
                );
                return Ok(first);
            }
        };
        tracing::info!("{address} resolves to {} here: advertising {ip} instead", first.ip());
        Ok(SocketAddr::new(ip, first.port()))
    }

    fn others(&self) -> RouteToOtherHosts {
        *self.others.get_or_init(|| other_hosts(self.config))
    }
}

/// Finds the route to the first host that is not on the loopback network, metaservers first.
fn other_hosts(config: &ClusterConfig) -> RouteToOtherHosts {
    let addresses = config.addresses();
    let standbys = config.standbys().iter().map(|it| &it.addresses.advertise);
    let servers = addresses.servers.values().flat_map(|it| &it.advertise);
    let deadline = clock::now() + RESOLVE_TIMEOUT;
    let mut seen = BTreeSet::new();
    let mut others = RouteToOtherHosts::None;
    let all = std::iter::once(&addresses.meta.advertise).chain(standbys).chain(servers);
    for (index, address) in all.enumerate() {
        let unreachable = match others {
            _ if index <= config.standbys().len() => RouteToOtherHosts::MetaserverUnreachable,
            RouteToOtherHosts::None => RouteToOtherHosts::Unreachable,
            earlier => earlier,
        };
        if !seen.insert(address.at(0)) {
            continue;
        }
        if clock::now() >= deadline {
            return unreachable;
        }
        let Ok(found) = address.to_string().to_socket_addrs() else {
            others = unreachable;
            continue;
        };
        let mut remote: Vec<SocketAddr> = found.filter(|it| !it.ip().is_loopback()).collect();
        remote.sort_by_key(SocketAddr::is_ipv6);
        if let Some(source) = remote.iter().find_map(|&it| source_towards(it)) {
            return RouteToOtherHosts::Via(source);
        }
        if !remote.is_empty() {
            others = unreachable;
        }
    }
    others
}

/// The source address of the route to `remote`. Connecting a UDP socket sends no packet.
fn source_towards(remote: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard(remote.ip()), 0)).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|it| !it.is_loopback() && !it.is_unspecified())
}

/// Whether `address` is known not to belong to this machine.
pub(crate) fn is_foreign(mut address: SocketAddr) -> bool {
    address.set_port(0);
    // Hosts that run keepalived often set `net.ipv4.ip_nonlocal_bind`, and can then bind any
    // address. But only their own address can be the source of a route.
    let routed = UdpSocket::bind(address).and_then(|socket| socket.connect(socket.local_addr()?));
    routed.is_err_and(|error| {
        matches!(error.kind(), ErrorKind::AddrNotAvailable | ErrorKind::NetworkUnreachable)
    })
}

/// The wildcard address of the same IP version as `ip`.
fn wildcard(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The preferred socket address of `address`.
///
/// # Errors
/// The name cannot be resolved.
pub(super) fn look_up(address: &Address) -> Result<SocketAddr> {
    Ok(resolve(address)?[0])
}

/// At least one socket address: IPv4 before IPv6, then those of this machine first. The lookup is
/// retried, because a container's name may be registered only after the container has started.
fn resolve(address: &Address) -> Result<Vec<SocketAddr>> {
    if let Some(ip) = address.ip() {
        return Ok(vec![ip]);
    }
    let name = address.to_string();
    let deadline = clock::now() + RESOLVE_TIMEOUT;
    let mut found: Vec<SocketAddr> = loop {
        match name.to_socket_addrs() {
            Ok(found) => break found.collect(),
            Err(error) if clock::now() >= deadline => {
                bail!("cannot resolve {name}: {error}; check the host name, or use an IP address")
            }
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
    };
    if found.is_empty() {
        bail!("{name} does not resolve to any address");
    }
    found.sort_by_cached_key(|it| (it.is_ipv6(), is_foreign(*it)));
    Ok(found)
}
