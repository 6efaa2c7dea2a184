//! Goal: URLs are parsed and printed without secrets, a server is verified before it gets a
//! password, and a snapshot is copied exactly or refused.
//! Method: a table of URLs, and a scripted server on the loopback interface.

mod sources;

use std::io::{Read, Seek, Write};
use std::net::{Shutdown, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use tandem_net::crypto_provider;

use super::{LiveCopyMethod, LiveSource, copy};
use crate::context::testing::Silent;
use crate::import::rdb::OPCODE_EXPIRY_MS;
use crate::remote::RedisServer;
use crate::remote::url::RedisUrl;
use crate::{Frontend, Stage};

/// The replies to AUTH, PING and INFO.
const GREETING: &str = "+OK\r\n+PONG\r\n$15\r\n# Keyspace\ndb0:\r\n";

/// The replies to the three REPLCONF and to SYNC.
const SNAPSHOT: &str = "+OK\r\n+OK\r\n+OK\r\n$4\r\ndata";

fn url(text: &str) -> RedisUrl {
    RedisUrl::parse(text).expect("the URL is valid").expect("it is a URL")
}

/// A listener, and its URL, which starts with `start`.
fn listen(start: &str, method: LiveCopyMethod) -> (TcpListener, LiveSource) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let url = url(&format!("{start}{}", listener.local_addr().expect("it is bound")));
    (listener, LiveSource { server: RedisServer { url, tls: Default::default() }, method })
}

fn content(source: &LiveSource) -> Result<Vec<u8>, String> {
    let copied = copy(source, Duration::from_secs(60), &Silent.start(Stage::CopyRedis, None));
    let mut file = copied.map_err(|it| it.to_string())?.files.remove(0).file;
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("the file is readable");
    Ok(bytes)
}

/// Sends `replies` after `GREETING` to one client, and returns its requests.
fn serve(listener: &TcpListener, replies: &[u8]) -> String {
    let (mut stream, _) = listener.accept().expect("the client connects");
    stream.write_all(&[GREETING.as_bytes(), replies].concat()).expect("it is open");
    stream.shutdown(Shutdown::Write).expect("it is open");
    let mut requests = Vec::new();
    let _ = stream.read_to_end(&mut requests);
    String::from_utf8_lossy(&requests).into_owned()
}

fn copied(method: LiveCopyMethod, replies: &[u8]) -> Result<Vec<u8>, String> {
    let (listener, source) = listen("redis://:a@", method);
    std::thread::scope(|scope| {
        scope.spawn(|| serve(&listener, replies));
        content(&source)
    })
}

#[test]
fn urls_are_parsed_and_printed_without_credentials() {
    let full = url("valkey://me:p%40ss@[::1]:7000/3");
    assert_eq!(full.user.as_deref(), Some(&b"me"[..]));
    assert_eq!(full.password.as_deref(), Some(&b"p@ss"[..]));
    assert_eq!(format!("{full:?}"), "redis://[::1]:7000/3");
    assert_eq!(url("redis://[::1]:7000?db=3&username=me&password=p%40ss"), full);
    for (text, printed) in [
        ("redis://secret@[::1]/", "redis://[::1]:6379"),
        ("REDIS://:secret@a", "redis://a:6379"),
        ("rediss://:secret@a/0?protocol=3", "rediss://a:6379/0"),
        ("redis+sentinel://:secret@a,b:7/main/2", "redis+sentinel://a:26379,b:7/main/2"),
        ("rediss+sentinel://a/main?sentinel_password=secret", "rediss+sentinel://a:26379/main"),
        ("redis://a?ssl=true&password=secret", "rediss://a:6379"),
    ] {
        assert_eq!(url(text).to_string(), printed);
    }
    assert_eq!(RedisUrl::parse("dump.rdb"), Ok(None));
    for invalid in [
        "redis://",
        "redis://:secret@a:b",
        "redis://a/b",
        "redis://:secret@a/255",
        "redis://secret?more@a",
        "redis+sentinel://:secret@a",
    ] {
        let error = RedisUrl::parse(invalid).expect_err(invalid);
        assert!(!error.message.contains("secret"), "{invalid}");
    }
}

#[test]
fn a_user_without_a_password_authenticates() {
    let (listener, source) = listen("redis://me:@", LiveCopyMethod::Replication);
    let requests = std::thread::scope(|scope| {
        let server = scope.spawn(|| serve(&listener, SNAPSHOT.as_bytes()));
        assert_eq!(content(&source), Ok(b"data".to_vec()));
        server.join().expect("the server does not panic")
    });
    assert!(requests.starts_with("*3\r\n$4\r\nAUTH\r\n$2\r\nme\r\n"), "{requests}");
}

#[test]
fn a_tls_server_needs_a_trusted_certificate() {
    let issue = |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]);
    let [own, other] = ["127.0.0.1", "other"].map(|it| issue(it).expect("a certificate"));
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|it| it.with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key))
        .expect("the key matches");
    let config = Arc::new(config);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let ca_file = directory.path().join("ca.pem");
    let (listener, mut source) = listen("rediss://:a@", LiveCopyMethod::Replication);
    source.server.tls.ca = Some(ca_file.clone());
    let copied_with = |ca: String| {
        std::fs::write(&ca_file, ca).expect("the directory is writable");
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (socket, _) = listener.accept().expect("the client connects");
                let connection = ServerConnection::new(config.clone()).expect("it is valid");
                let mut stream = StreamOwned::new(connection, socket);
                // Both fail if the client rejects the certificate.
                let _ = stream.write_all([GREETING, SNAPSHOT].concat().as_bytes());
                let _ = stream.read_to_end(&mut Vec::new());
            });
            content(&source)
        })
    };
    assert_eq!(copied_with(own.cert.pem()), Ok(b"data".to_vec()));
    assert!(copied_with(other.cert.pem()).is_err_and(|it| it.contains("TLS handshake failed")));
}

#[test]
fn the_largest_ttl_does_not_overflow_the_expiry_time() {
    let replies = format!(
        "*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n:{}\r\n$13\r\n\0\x01v{}\r\n$0\r\n\r\n",
        i64::MAX,
        "\0".repeat(10)
    );
    let file = copied(LiveCopyMethod::Scan, replies.as_bytes()).expect("the replies are valid");
    let expiry = [&[OPCODE_EXPIRY_MS][..], &i64::MAX.to_le_bytes()[..]].concat();
    assert!(file.windows(expiry.len()).any(|it| it == expiry), "{file:?}");
}

#[test]
fn a_snapshot_is_copied_completely_or_not_at_all() {
    let synced = |reply: &str| {
        copied(LiveCopyMethod::Replication, format!("+OK\r\n-ERR\r\n+OK\r\n{reply}").as_bytes())
    };
    let mark = "m".repeat(40);
    assert_eq!(synced("\n\n$4\r\ndata*1\r\n"), Ok(b"data".to_vec()));
    assert_eq!(synced(&format!("$EOF:{mark}\r\ndata{mark}")), Ok(b"data".to_vec()));
    for (reply, error) in [
        ("$5\r\ndata", "closed"),
        (&format!("$EOF:{mark}\r\ndata"), "closed"),
        ("-NOPERM no\r\n", "(NOPERM no); allow SYNC"),
        ("-NOMASTERLINK no\r\n", "import from the primary"),
        ("HTTP/1.1 400\r\n", "invalid reply"),
    ] {
        assert!(synced(reply).is_err_and(|it| it.contains(error)), "{reply}");
    }
}
