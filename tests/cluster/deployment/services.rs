//! Integration with service managers and containers.
//!
//! Goal: the metaserver and servers report readiness and shutdown, and ping the watchdog while they
//! work, but not while they are paused. The systemd units and container files use valid commands
//! and configurations.
//! Method: the test provides the notification socket, and reads the files in `tools/packaging`.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tandem::config::{Address, ClusterConfig};
use tandem_cli as cli;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::types::ServerId;

use super::parent_process::install_wrapper;
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, one_server, pause, until_healthy,
};

/// The watchdog timeout.
const WATCHDOG_TIMEOUT: Duration = Duration::from_millis(600);

/// The next datagram, if one arrives in time.
fn receive(socket: &UnixDatagram, timeout: Duration) -> Option<String> {
    let mut heard = [0; 256];
    socket.set_read_timeout(Some(timeout)).expect("a length of time");
    let length = socket.recv(&mut heard).ok()?;
    Some(String::from_utf8_lossy(&heard[..length]).into_owned())
}

/// Reads datagrams until the expected one arrives.
fn until_received(socket: &UnixDatagram, message: &str) {
    let mut others = Vec::new();
    loop {
        match receive(socket, RECOVERY_TIMEOUT) {
            Some(heard) if heard == message => return,
            Some(heard) => others.push(heard),
            None => panic!("{message} was not sent, but {others:?}"),
        }
    }
}

fn check_notifications(role: Role) {
    let plan = ClusterSpec { spawn: false, ..one_server(4) };
    let mut cluster = TestCluster::create(&plan);
    let name = format!("tandem-{role:?}-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a free name");
    let reported =
        format!("NOTIFY_SOCKET='@{name}' WATCHDOG_USEC={}", WATCHDOG_TIMEOUT.as_micros());
    let start = |cluster: &mut TestCluster, one| match one {
        Role::Server(id) => cluster.start_server(id).expect("the process starts"),
        _ => cluster.start_meta().expect("the process starts"),
    };
    install_wrapper(&mut cluster, "", &format!("env {reported} WATCHDOG_PID=$$"), "");
    start(&mut cluster, role);
    until_received(&socket, "READY=1");
    // The other role reports nothing to this socket.
    install_wrapper(&mut cluster, "", "", "");
    start(&mut cluster, if role == Role::Meta { Role::Server(ServerId(1)) } else { Role::Meta });
    until_healthy(&client(&cluster));
    until_received(&socket, "WATCHDOG=1");
    let process = cluster.process(role).expect("the process runs");
    pause(process, cluster.config().path());
    while receive(&socket, 3 * WATCHDOG_TIMEOUT).is_some() {}
    process.resume(cluster.config().path()).expect("the process can be resumed");
    until_received(&socket, "WATCHDOG=1");
    // The only server keeps serving, but still reports that it was asked to stop.
    let _ = process.terminate(cluster.config().path(), WATCHDOG_TIMEOUT);
    until_received(&socket, "STOPPING=1");
}

#[test]
fn the_metaserver_notifies_its_service_manager() {
    check_notifications(Role::Meta);
}

#[test]
fn a_server_notifies_its_service_manager() {
    check_notifications(Role::Server(ServerId(1)));
}

fn packaged(name: &str) -> String {
    super::packaging::read(&format!("tools/packaging/{name}"))
}

#[test]
fn systemd_units_have_valid_commands() {
    for name in ["tandem-meta.service", "tandem-server@.service"] {
        let unit = packaged(name);
        let command = unit.lines().find_map(|it| it.strip_prefix("ExecStart=")).expect("a command");
        let arguments = command.split(' ').map(|it| OsString::from(it.replace("%i", "2")));
        cli::check(arguments).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(unit.contains("Type=notify") && unit.contains("WatchdogSec="), "{name}");
    }
}

#[test]
fn the_compose_file_matches_its_cluster_configuration() {
    let config = ClusterConfig::parse(&packaged("cluster.toml"), "cluster.toml").expect("good");
    let compose = packaged("compose.yaml");
    let service = |address: &Address| {
        let address = address.to_string();
        let (name, _) = address.split_once(':').expect("a name and a port");
        let begun = compose.split_once(&format!("\n  {name}:\n")).expect("a service").1;
        begun.split("\n\n").next().expect("a block").to_owned()
    };
    let addresses = config.addresses();
    service(&addresses.meta.advertise);
    for server in config.servers() {
        assert!(!server.spawn, "it would exit with the metaserver's container");
        let ours = service(&addresses.servers[&server.id].advertise[0]);
        assert!(ours.contains(&format!("\"--id\", \"{}\"", server.id.0)), "{ours}");
    }
}
