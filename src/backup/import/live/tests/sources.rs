//! Goal: a copy has the current data of all shards, or it fails with a remedy.
//! Method: mock servers on the loopback interface, whose keys pass through the RDB parser.

use std::io::{BufRead, BufReader, Seek, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::super::{LiveCopyMethod, LiveSource, copy};
use super::url;
use crate::context::testing::Silent;
use crate::import::rdb::plan::{self, RdbImportOptions};
use crate::import::tests::{rdb_options, shown};
use crate::remote::RedisServer;
use crate::{Frontend, Stage};

const METHODS: [LiveCopyMethod; 2] = [LiveCopyMethod::Replication, LiveCopyMethod::Scan];

const CLUSTER_INFO: &str = "role:master\r\ncluster_enabled:1";

/// The slots of `bar` and `foo` are 5,061 and 12,182.
const NODES: &str = "a 127.0.0.1:PORT0@1 master - 0 0 1 connected 0-8191\n\
                     b 127.0.0.1:PORT1@1,name master - 0 0 2 connected 8192 8193-16383\n\
                     c 127.0.0.1:PORT2@1 slave a 0 0 1 connected\n\
                     d :0@0 master,fail,noaddr - 0 0 0 disconnected\n";

/// The replies of a server. Node 0 has the ID `a`, and so on.
#[derive(Clone, Default)]
struct MockRedis {
    /// `None` refuses `INFO`.
    info: Option<&'static str>,
    /// The mode and the role. `None` refuses `HELLO`.
    hello: Option<[&'static str; 2]>,
    nodes: String,
    /// A text in the replies, and its replacement once any keys have been read.
    change: Option<[&'static str; 2]>,
    /// The value of each key is the node's ID. The key `array` has an unknown type.
    keys: &'static [&'static str],
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

impl MockRedis {
    fn reply(&self, id: char, request: &[String], has_copied: &AtomicBool) -> Vec<u8> {
        let current = |text: &str| match self.change {
            Some([from, to]) if has_copied.load(Ordering::SeqCst) => text.replace(from, to),
            _ => text.to_owned(),
        };
        let reply = match (&request[0][..], self.info, self.hello) {
            ("INFO", Some(info), _) => bulk(&current(&format!("{info}\r\n# Keyspace\r\ndb0:"))),
            ("HELLO", _, Some([mode, role])) => {
                let fields = ["mode", mode, "role", role, "modules"].map(bulk).concat();
                format!("*8\r\n{}:2\r\n{fields}*0\r\n", bulk("proto"))
            }
            ("CLUSTER", ..) => {
                let mark = |line: &str| match line.split_once(' ').filter(|_| line.starts_with(id))
                {
                    Some((_, rest)) => format!("{id} {}\n", rest.replacen(' ', " myself,", 1)),
                    None => format!("{line}\n"),
                };
                bulk(&current(&self.nodes).lines().map(mark).collect::<String>())
            }
            ("SYNC", ..) => {
                has_copied.store(true, Ordering::SeqCst);
                let record = |key: &&str| format!("\0{}{key}\x01{id}", char::from(key.len() as u8));
                let file = format!("REDIS0004{}", self.keys.iter().map(record).collect::<String>());
                return [format!("${}\r\n{file}", file.len() + 1).as_bytes(), b"\xff"].concat();
            }
            ("SCAN", ..) => {
                has_copied.store(true, Ordering::SeqCst);
                let keys: String = self.keys.iter().copied().map(bulk).collect();
                format!("*2\r\n{}*{}\r\n{keys}", bulk("0"), self.keys.len())
            }
            ("AUTH", ..) => "+OK\r\n".to_owned(),
            ("PTTL", ..) => ":-1\r\n".to_owned(),
            ("DUMP", ..) => {
                let kind = if request[1] == "array" { 'c' } else { '\0' };
                bulk(&format!("{kind}\x01{id}{}", "\0".repeat(10)))
            }
            _ => "-NOPERM no\r\n".to_owned(),
        };
        reply.into_bytes()
    }

    /// Returns when the client has closed the connection.
    fn serve(&self, id: char, mut stream: &TcpStream, has_copied: &AtomicBool) -> Option<()> {
        let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
        loop {
            let count: usize = lines.next()?[1..].parse().ok()?;
            let request: Vec<_> = (0..count).map(|_| lines.nth(1)).collect::<Option<_>>()?;
            stream.write_all(&self.reply(id, &request, has_copied)).ok()?;
        }
    }
}

/// Copies from the last server, and returns the sorted items and warnings.
fn import(servers: &[MockRedis], path: &str, method: LiveCopyMethod) -> Result<String, String> {
    let bind = |_| TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let listeners: Vec<_> = servers.iter().map(bind).collect();
    let addresses = Vec::from_iter(listeners.iter().map(|it| it.local_addr().expect("an address")));
    let mut servers = servers.to_vec();
    for server in &mut servers {
        for (index, address) in addresses.iter().enumerate() {
            server.nodes =
                server.nodes.replace(&format!("PORT{index}"), &address.port().to_string());
        }
    }
    let (has_copied, is_over) = (&AtomicBool::new(false), &AtomicBool::new(false));
    let url = url(&format!("redis://a:@{}{path}", addresses[addresses.len() - 1]));
    let source = LiveSource { server: RedisServer { url, tls: Default::default() }, method };
    let copied = std::thread::scope(|scope| {
        for ((server, listener), id) in servers.iter().zip(&listeners).zip('a'..) {
            scope.spawn(move || {
                let streams = listener.incoming().map_while(Result::ok);
                for stream in streams.take_while(|_| !is_over.load(Ordering::SeqCst)) {
                    scope.spawn(move || server.serve(id, &stream, has_copied));
                }
            });
        }
        let copied = copy(&source, Duration::from_secs(60), &Silent.start(Stage::CopyRedis, None));
        is_over.store(true, Ordering::SeqCst);
        for address in &addresses {
            TcpStream::connect(address).expect("the listener is open");
        }
        copied.map_err(|error| error.to_string())
    })?;
    let mut items = Vec::from_iter(copied.warnings.into_iter().map(str::to_owned));
    for mut part in copied.files {
        part.file.rewind().expect("it is a file");
        let options = RdbImportOptions { slots: part.slots, clock: part.clock, ..rdb_options(32) };
        items.extend(plan::items(part.file, options)?.map(shown));
    }
    items.retain(|it| !it.starts_with("note: "));
    items.sort();
    Ok(items.join(" "))
}

#[track_caller]
fn assert_refused(servers: &[MockRedis], methods: &[LiveCopyMethod], part: &str) {
    for &method in methods {
        let result = import(servers, "", method);
        assert!(result.as_ref().is_err_and(|it| it.contains(part)), "{method:?}: {result:?}");
    }
}

fn standalone(info: &'static str) -> MockRedis {
    MockRedis { info: Some(info), keys: &["k"], ..MockRedis::default() }
}

/// Two primaries, and a disconnected replica. The second has a leftover key of the first.
fn cluster(nodes: &str) -> [MockRedis; 3] {
    let node = |info, keys| MockRedis { nodes: nodes.to_owned(), keys, ..standalone(info) };
    [
        node(CLUSTER_INFO, &["bar", "x{bar}"]),
        node(CLUSTER_INFO, &["foo", "bar"]),
        node("role:slave\r\nmaster_link_status:down\r\ncluster_enabled:1", &[]),
    ]
}

#[test]
fn every_shard_of_a_cluster_is_copied() {
    let without_info = |node| MockRedis { info: None, hello: Some(["cluster", "master"]), ..node };
    for method in METHODS {
        let expected = Ok("bar=a foo=b x{bar}=a".to_owned());
        assert_eq!(import(&cluster(NODES), "", method), expected);
        assert_eq!(import(&cluster(NODES).map(without_info), "/0", method), expected);
    }
}

#[test]
fn an_incomplete_or_changing_cluster_is_refused() {
    let uncovered = NODES.replace("8192 ", "");
    assert_refused(&cluster(&uncovered), &METHODS, "only 16383 of the cluster's 16384 slots");
    let failed = NODES.replace("name master", "name master,fail");
    assert_refused(&cluster(&failed), &METHODS, "it has failed");

    let mut servers = cluster(NODES);
    servers[0].nodes = NODES.replace("0-8191", "0-8191 [7->-b]");
    assert_refused(&servers, &METHODS, "it is migrating slots");
    servers[0].nodes = NODES.replace("8192 ", "").replace("0-8191", "0-8192");
    assert_refused(&servers, &METHODS, "it disagrees");

    for change in [["1 connected 0-", "3 connected 0-"], ["0-8191", "0-8191 [7->-b]"]] {
        let mut servers = cluster(NODES);
        servers[0].change = Some(change);
        assert_refused(&servers, &METHODS, "changed during the copy");
    }
}

#[test]
fn a_server_without_current_data_is_refused() {
    for (info, remedy) in [
        ("redis_mode:sentinel\r\nmaster0:name=m,address=db:6379,slaves=1", "monitors (db:6379)"),
        ("server_mode:sentinel", "is a Sentinel"),
        ("role:slave\r\nmaster_link_status:down", "REPLICAOF NO ONE"),
        ("role:master\r\nloading:1", "still loading"),
    ] {
        assert_refused(&[standalone(info)], &METHODS, remedy);
    }
    assert_refused(&[MockRedis::default()], &METHODS, "allow INFO");
}

#[test]
fn a_replica_is_copied_only_while_it_is_connected() {
    let replica = standalone("role:slave\r\nmaster_link_status:up");
    for method in METHODS {
        let items = import(std::slice::from_ref(&replica), "", method).expect("it is connected");
        assert!(items.starts_with("k=a the server is a replica"), "{items}");
    }
    let disconnecting = MockRedis { change: Some([":up", ":down"]), ..replica };
    assert_refused(&[disconnecting], &[LiveCopyMethod::Scan], "not synchronized");
}

#[test]
fn a_scan_warns_that_it_omits_functions() {
    let server = standalone("role:master\r\nnumber_of_libraries:1");
    let items = import(&[server], "", LiveCopyMethod::Scan).expect("the replies are valid");
    assert!(items.contains("omits the server's functions"), "{items}");
}

#[test]
fn a_user_without_info_can_copy_a_primary() {
    let server =
        |role| [MockRedis { info: None, hello: Some(["standalone", role]), ..standalone("") }];
    assert_eq!(import(&server("master"), "", LiveCopyMethod::Replication), Ok("k=a".to_owned()));
    assert_eq!(import(&server("master"), "/0", LiveCopyMethod::Scan), Ok("k=a".to_owned()));
    assert_refused(&server("master"), &[LiveCopyMethod::Scan], "such as /0");
    assert_refused(&server("replica"), &[LiveCopyMethod::Scan], "import from its primary");
}

#[test]
fn a_scan_names_a_key_of_an_unknown_type_and_continues() {
    let server = MockRedis { keys: &["array", "k"], ..standalone("role:master") };
    let items = import(&[server], "", LiveCopyMethod::Scan).expect("the replies are valid");
    assert!(items.starts_with("k=a missing: the key \"array\" in database 0"), "{items}");
}
