//! What operators and their tools need from the sidecar.
//!
//! Goal: `INFO`, `CLIENT` and `CONFIG` describe the real state; with TLS, only clients with a
//! trusted certificate are served; the metrics are documented, and readiness follows the cluster.
//! Method: real processes, with certificates that the test issues.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;

use redis_protocol::resp2::types::OwnedFrame;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tandem_local::{Role, ports};

use super::{TIMEOUT, assert_error, ok, start_sidecar, text, until_clients_info};
use crate::cluster::harness::metrics::{assert_documented, metric};
use crate::cluster::harness::{small_cluster, wait};
use crate::cluster::monitoring::until_probe;

#[test]
fn wait_accepts_any_number_of_replicas_but_no_negative_timeout() {
    let (_cluster, sidecar) = start_sidecar(1, &["--timeout", "30s"]);
    let replies = sidecar.connect().pipeline(&["WAIT 0 0", "WAIT -1 0", "WAIT 0 -1"]);
    assert_eq!(replies[..2], [OwnedFrame::Integer(0), OwnedFrame::Integer(0)]);
    assert_error(&replies[2], "ERR timeout is negative");
}

#[test]
fn tools_see_keys_clients_and_statistics() {
    let (_cluster, sidecar) = start_sidecar(4, &["--timeout", "30s"]);
    let (mut admin, mut worker) = (sidecar.connect(), sidecar.connect());
    worker.pipeline(&["CLIENT SETNAME worker", "MSET a 1 b x", "MGET a c d", "INCR b", "GET"]);
    assert_eq!(worker.pipeline(&["SELECT 3", "SET a 1"]), [ok(), ok()]);
    // A process that another test is starting can keep the probe of `Sidecar::start` connected.
    wait::until("the counts of keys and clients", TIMEOUT, || {
        let info = admin.ask_text(&["INFO"]);
        let counts = ["db0:keys=2,", "db3:keys=1,", "connected_clients:2\r"];
        if counts.into_iter().all(|it| info.contains(it)) { Ok(()) } else { Err(info) }
    });
    let info = admin.ask_text(&["INFO", "all"]);
    for line in [
        "connected_clients:2\r",
        "keyspace_hits:1\r\nkeyspace_misses:2\r",
        "errorstat_ERR:count=2\r",
        "cmdstat_get:calls=0,usec=0,usec_per_call=0.00,rejected_calls=1,",
        "cmdstat_mset:calls=1,",
    ] {
        assert!(info.contains(line), "{line} in {info}");
    }

    // A refused parameter also prevents the other changes.
    let replies = admin.pipeline(&[
        "CONFIG SET hash-max-ziplist-entries 7 slowlog-log-slower-than 0",
        "CONFIG SET hash-max-listpack-entries 8 maxmemory-policy allkeys-lru",
        "CONFIG GET hash-max-listpack-e*",
        "SET a 1",
    ]);
    assert_error(&replies[1], "ERR CONFIG SET failed");
    assert_eq!(replies[2], OwnedFrame::Array(vec![text("hash-max-listpack-entries"), text("7")]));

    let muted = "CLIENT REPLY OFF\r\nINCR n\r\nCLIENT REPLY ON\r\nCLIENT REPLY SKIP\r\nINCR n\r\n";
    worker.stream().write_all(muted.as_bytes()).expect("the sidecar reads");
    assert_eq!((worker.receive(), worker.ask(&["INCR", "n"])), (ok(), OwnedFrame::Integer(3)));

    worker.send(&["BLPOP", "one", "two", "0"]);
    until_clients_info(&mut admin, "total_blocking_keys:2");
    assert_eq!(admin.pipeline(&["SELECT 3", "RPUSH two job"]), [ok(), OwnedFrame::Integer(1)]);
    assert_eq!(worker.receive(), OwnedFrame::Array(vec![text("two"), text("job")]));

    assert!(admin.ask_text(&["CLIENT", "LIST"]).contains(" name=worker "));
    assert_eq!(admin.ask(&["CLIENT", "KILL", "TYPE", "normal"]), OwnedFrame::Integer(1));
    assert_eq!(worker.stream().read(&mut [0]).ok(), Some(0));
    assert!(!admin.ask_text(&["CLIENT", "LIST"]).contains("worker"));
}

#[test]
fn a_tls_sidecar_checks_clients_and_reports_its_health() {
    let mut cluster = small_cluster(1);
    let issue =
        |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
    let [server, trusted, stranger] = ["localhost", "app", "app"].map(issue);
    let port = ports::consecutive(2).expect("free ports");
    let mut command = cluster.client("app");
    command.args(["--resp", &port.to_string(), "--resp-metrics", &(port + 1).to_string()]);
    command.args(["--timeout", "30s", "--resp-threads", "2"]);
    for (name, pem) in [
        ("resp-tls-cert", server.cert.pem()),
        ("resp-tls-key", server.signing_key.serialize_pem()),
        ("resp-tls-client-ca", trusted.cert.pem()),
    ] {
        let path = cluster.directory().join(name);
        fs::write(&path, pem).expect("the directory is writable");
        command.arg(format!("--{name}")).arg(path);
    }
    let process = command.spawn().expect("the binary starts");
    let _sidecar = tandem_local::Sidecar { process, socket: Default::default() };
    until_probe(port + 1, "/readyz", 200);

    // The replies exceed the socket's buffers, so they arrive only if the sidecar flushes them.
    let (value, gets) = ("v".repeat(60_000), 100);
    let request = format!("SET k {value}\r\n{}", "GET k\r\n".repeat(gets));
    let expected = format!("+OK\r\n{}", format!("$60000\r\n{value}\r\n").repeat(gets));
    let exchange = |own: &rcgen::CertifiedKey<rcgen::KeyPair>| -> io::Result<bool> {
        let mut roots = RootCertStore::empty();
        roots.add(server.cert.der().clone()).expect("a valid certificate");
        let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("the provider supports them")
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![own.cert.der().clone()], key)
            .expect("a matching key");
        let name = "localhost".try_into().expect("a host name");
        let connection = ClientConnection::new(Arc::new(config), name).expect("a valid config");
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let mut stream = StreamOwned::new(connection, socket);
        stream.write_all(request.as_bytes())?;
        let mut replies = vec![0; expected.len()];
        stream.read_exact(&mut replies).map(|()| replies == expected.as_bytes())
    };
    assert!(exchange(&stranger).is_err());
    assert!(exchange(&trusted).expect("the certificate is trusted"));

    assert_eq!(metric(port + 1, "tandem_sidecar_commands_total{command=\"get\"}"), Ok(100.0));
    assert_eq!(metric(port + 1, "tandem_sidecar_failed_handshakes_total"), Ok(1.0));
    assert_documented(port + 1);

    // One thread loads a renewed file, and both keep it when the file becomes invalid.
    let authority = cluster.directory().join("resp-tls-client-ca");
    fs::write(&authority, stranger.cert.pem()).expect("the directory is writable");
    assert!(exchange(&stranger).expect("the new certificate is trusted"));
    fs::remove_file(&authority).expect("the file exists");
    for _ in 0..2 {
        assert!(exchange(&stranger).expect("the certificate is still trusted"));
    }

    let is_serving = |role| matches!(role, Role::Meta | Role::Server(_));
    cluster.kill_matching(is_serving).expect("the processes run");
    until_probe(port + 1, "/readyz", 503);
}
