//! Goal: URLs are parsed and printed without secrets, and a snapshot is copied exactly or refused.
//! Method: a table of URLs, and a scripted server on the loopback interface.

use std::io::{Read, Seek, Write};
use std::net::{Shutdown, TcpListener};
use std::time::Duration;

use indicatif::ProgressBar;

use super::url::RedisUrl;
use super::{LiveCopyMethod, copy};

fn url(text: &str) -> RedisUrl {
    RedisUrl::parse(text).expect("the URL is valid").expect("it is a URL")
}

/// The result of a copy from a server that sends `replies` after those to AUTH and PING.
fn copied(method: LiveCopyMethod, replies: &[u8]) -> Result<Vec<u8>, String> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let url = url(&format!("redis://:a@{}", listener.local_addr().expect("it is bound")));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut stream, _) = listener.accept().expect("the client connects");
            stream.write_all(&[b"+OK\r\n+PONG\r\n", replies].concat()).expect("it is open");
            stream.shutdown(Shutdown::Write).expect("it is open");
            let _ = stream.read_to_end(&mut Vec::new());
        });
        let file = copy(&url, method, Duration::from_secs(60), &ProgressBar::hidden());
        let (mut file, mut bytes) = (file.map_err(|it| it.to_string())?, Vec::new());
        file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("the file is readable");
        Ok(bytes)
    })
}

#[test]
fn urls_are_parsed_and_printed_without_credentials() {
    let full = url("valkey://me:p%40ss@[::1]:7000/3");
    assert_eq!(
        (full.user.as_deref(), full.password.as_deref()),
        (Some(&b"me"[..]), Some(&b"p@ss"[..]))
    );
    assert_eq!(format!("{full:?}"), "redis://[::1]:7000/3");
    assert_eq!(url("redis://secret@[::1]/").to_string(), "redis://[::1]:6379");
    assert_eq!(RedisUrl::parse("dump.rdb"), Ok(None));
    for invalid in ["redis://", "redis://:secret@a:b", "redis://a/b", "rediss://:secret@a"] {
        assert!(RedisUrl::parse(invalid).is_err_and(|it| !it.contains("secret")), "{invalid}");
    }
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
        ("HTTP/1.1 400\r\n", "invalid reply"),
    ] {
        assert!(synced(reply).is_err_and(|it| it.contains(error)), "{reply}");
    }
}
