//! Goal: the Sentinel port names its sidecar exactly while that reaches the cluster, and serves no
//! data.
//! Method: the commands that libraries send, while all servers are stopped and resumed.

use std::io::Read as _;
use std::net::TcpStream;

use redis_protocol::resp2::types::OwnedFrame::{self, Array, Integer};
use tandem_local::resp::RespConnection;
use tandem_local::{ClusterSpec, Role, ports};
use tandem_protocol::types::ServerId;

use super::super::users::printed;
use super::super::{TIMEOUT, assert_error, text, texts};
use super::create;
use crate::cluster::harness::background::Background;
use crate::cluster::harness::sidecar::ok;
use crate::cluster::harness::{TestCluster, pause, wait};

fn ask(connection: &mut RespConnection<TcpStream>, line: &str) -> OwnedFrame {
    let command = Vec::from_iter(line.split(' '));
    connection.pipeline(&[command]).expect("a reply").remove(0)
}

#[test]
fn a_sidecar_names_itself_until_it_is_cut_off() {
    let cluster = TestCluster::start_healthy(&ClusterSpec::default());
    let password = create(&cluster, "shop");
    let port = ports::consecutive(2).expect("free ports");
    let sentinel_port = port + 1;
    let options = format!("--resp {port} --resp-sentinel {sentinel_port} --resp-announce node-1");
    let _sidecar = Background::start(cluster.client("app").args(options.split(' ')));
    let connect = |port: u16| {
        wait::until("the sidecar", TIMEOUT, || {
            TcpStream::connect(("127.0.0.1", port)).map_err(|it| it.to_string())
        })
    };
    let until_served = || {
        wait::until("an answer", TIMEOUT, || {
            let mut sentinel = RespConnection::tcp(connect(sentinel_port)).expect("a connection");
            sentinel.pipeline(&[["PING"]]).map(|_| sentinel).map_err(|error| error.to_string())
        })
    };
    let mut sentinel = until_served();
    let address = ask(&mut sentinel, "SENTINEL get-master-addr-by-name any");
    assert_eq!(address, texts(&["node-1", &port.to_string()]));
    let services = printed(&ask(&mut sentinel, "SENTINEL MASTERS"));
    assert!(services.contains("mymaster") && !services.contains("any"), "{services}");
    assert_eq!(ask(&mut sentinel, "SENTINEL SENTINELS mymaster"), Array(Vec::new()));
    assert_eq!(ask(&mut sentinel, &format!("AUTH {password}")), ok());
    assert_error(&ask(&mut sentinel, "GET key"), "ERR unknown command 'get'");

    let mut socket = connect(port);
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let shared = socket.try_clone().expect("a socket");
    let mut redis = RespConnection::tcp(shared).expect("a connection");
    assert_eq!(ask(&mut redis, &format!("AUTH {password}")), ok());
    assert_eq!(ask(&mut redis, "INCR n"), Integer(1));
    let servers = [1, 2, 3].map(|id| cluster.process(Role::Server(ServerId(id))).expect("it runs"));
    let config = cluster.config().path();
    servers.into_iter().for_each(|server| pause(server, config));
    assert_eq!(socket.read(&mut [0]).ok(), Some(0));
    let another = RespConnection::tcp(connect(sentinel_port)).expect("a connection");
    assert!([sentinel, another].iter_mut().all(|it| it.pipeline(&[["PING"]]).is_err()));

    servers.into_iter().for_each(|server| server.resume(config).expect("it runs"));
    assert_eq!(ask(&mut until_served(), "ECHO done"), text("done"));
}
