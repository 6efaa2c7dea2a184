//! Checks that all ports of the demo are free, so that a conflict is reported before any process
//! starts, together with the option that resolves it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use anyhow::{Result, ensure};
use tandem_config::ClusterConfig;

use super::cluster_file;

/// The default port of Redis.
pub const REDIS: u16 = 6379;

pub fn redis_address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// Binds every port once. The error lists all ports that are unavailable.
pub fn check(config: &ClusterConfig, redis_port: u16) -> Result<()> {
    let console = cluster_file::console(config);
    let metrics = config.servers().iter().filter_map(|it| console.port().checked_add(it.id.0));
    let http: Vec<u16> = [console.port()].into_iter().chain(metrics).collect();
    ensure!(
        !http.contains(&redis_port),
        "the cluster itself uses port {redis_port}; choose another --redis-port or --port"
    );
    let tcp = http.into_iter().map(|port| SocketAddr::new(console.ip(), port));
    let tcp = tcp.map(|it| (it.port(), TcpListener::bind(it).err()));
    let udp = cluster_file::udp_addresses(config).map(|it| (it.port(), UdpSocket::bind(it).err()));
    let mut problems: Vec<String> = tcp.filter_map(|it| describe("TCP", it)).collect();
    problems.extend(udp.filter_map(|it| describe("UDP", it)));
    let mut options = Vec::new();
    if !problems.is_empty() {
        options.push("--port");
    }
    let redis = TcpListener::bind(redis_address(redis_port)).err();
    if let Some(problem) = describe("TCP", (redis_port, redis)) {
        problems.push(format!("{problem} (the Redis sidecar needs it)"));
        options.push("--redis-port");
    }
    ensure!(
        problems.is_empty(),
        "cannot start the demo:\n  {}\nSelect other ports with {}.",
        problems.join("\n  "),
        options.join(" and ")
    );
    Ok(())
}

fn describe(protocol: &str, (port, error): (u16, Option<io::Error>)) -> Option<String> {
    error.map(|error| match error.kind() {
        io::ErrorKind::AddrInUse => format!("{protocol} port {port} is in use by another program"),
        _ => format!("{protocol} port {port} is unavailable: {error}"),
    })
}
