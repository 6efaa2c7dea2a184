//! How the product works with service managers and containers.
//!
//! Goal: metaserver and servers report that they are ready, feed the watchdog while they work, and
//! report that they stop. A paused process does not feed the watchdog. The units and the container
//! recipe name commands and files that the product accepts.
//! Method: a socket of the test takes the place of systemd's; the files are those in
//! `tools/packaging`.

use std::ffi::OsString;
use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use tandem::config::{Address, ClusterConfig};
use tandem_cli as cli;
use tandem_local::{Plan, Role};
use tandem_protocol::types::ServerId;

use super::parent_process::start_by;
use crate::cluster::harness::{TestCluster, WHOLE, client, until_whole};

/// The watchdog has to be fed within this time.
const WITHIN: Duration = Duration::from_millis(600);

/// The next datagram, if one arrives in time.
fn hear(socket: &UnixDatagram, patience: Duration) -> Option<String> {
    let mut heard = [0; 256];
    socket.set_read_timeout(Some(patience)).expect("a length of time");
    let length = socket.recv(&mut heard).ok()?;
    Some(String::from_utf8_lossy(&heard[..length]).into_owned())
}

/// Reads datagrams until one is `words`.
fn until_heard(socket: &UnixDatagram, words: &str) {
    let mut others = Vec::new();
    loop {
        match hear(socket, WHOLE) {
            Some(heard) if heard == words => return,
            Some(heard) => others.push(heard),
            None => panic!("{words} was not sent, but {others:?}"),
        }
    }
}

fn is_heard_of(role: Role) {
    let plan = Plan { servers: 1, replicas: 1, key_sets: 4, spawn: false, ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let name = format!("tandem-{role:?}-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("a short name");
    let socket = UnixDatagram::bind_addr(&address).expect("a free name");
    let told = format!("NOTIFY_SOCKET='@{name}' WATCHDOG_USEC={}", WITHIN.as_micros());
    let start = |made: &mut TestCluster, one| match one {
        Role::Server(id) => made.cluster.start_server(id).expect("it starts"),
        _ => made.cluster.start_meta().expect("it starts"),
    };
    start_by(&mut made, "", &format!("env {told} WATCHDOG_PID=$$"), "");
    start(&mut made, role);
    until_heard(&socket, "READY=1");
    // The other role reports nothing to this socket.
    start_by(&mut made, "", "", "");
    start(&mut made, if role == Role::Meta { Role::Server(ServerId(1)) } else { Role::Meta });
    until_whole(&client(&made));
    until_heard(&socket, "WATCHDOG=1");
    let process = made.cluster.process(role).expect("it runs");
    process.pause(made.cluster.config().path()).expect("it may be stopped");
    while hear(&socket, 3 * WITHIN).is_some() {}
    process.resume(made.cluster.config().path()).expect("it may go on");
    until_heard(&socket, "WATCHDOG=1");
    // The only server continues to serve, and still reports that it is asked to stop.
    let _ = process.terminate(made.cluster.config().path(), WITHIN);
    until_heard(&socket, "STOPPING=1");
}

#[test]
fn the_metaserver_notifies_its_service_manager() {
    is_heard_of(Role::Meta);
}

#[test]
fn a_server_notifies_its_service_manager() {
    is_heard_of(Role::Server(ServerId(1)));
}

fn packaged(name: &str) -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/packaging");
    fs::read_to_string(folder.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

#[test]
fn systemd_units_have_valid_commands() {
    for name in ["tandem-meta.service", "tandem-server@.service"] {
        let unit = packaged(name);
        let command = unit.lines().find_map(|it| it.strip_prefix("ExecStart=")).expect("a command");
        let words = command.split(' ').map(|it| OsString::from(it.replace("%i", "2")));
        cli::check(words).unwrap_or_else(|error| panic!("{name}: {error}"));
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
        assert!(!server.spawn, "it would end with the metaserver's container");
        let ours = service(&addresses.servers[&server.id].advertise[0]);
        assert!(ours.contains(&format!("\"--id\", \"{}\"", server.id.0)), "{ours}");
    }
}
