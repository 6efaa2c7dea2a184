//! Closes the connections that a pause has left stalled.
//!
//! When a pause ends, Valkey 9.1 executes the commands that it has already parsed. If these are
//! followed by a partial command, it ignores the rest of its input buffer until the client sends
//! more. A client that has sent a whole pipeline then waits forever. No command resumes it.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use tandem_backup::remote::connection::{RedisConnection, unexpected_reply};

/// A client that is sending a large command makes progress within this time.
const STALL_TIME: Duration = Duration::from_millis(250);

/// A client that is not blocked, although the server has input from it that it has not executed.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct BufferedClient {
    id: u64,
    received_bytes: u64,
    executed_commands: u64,
}

impl BufferedClient {
    /// Parses a line of `CLIENT LIST`. Servers without these counters do not have the fault.
    fn parse(line: &str) -> Option<BufferedClient> {
        let field = |name| line.split(' ').find_map(|it| it.strip_prefix(name));
        let number = |name| field(name)?.parse::<u64>().ok();
        // The links of primaries and replicas, and blocked clients, are left alone.
        if field("flags=")?.contains(['M', 'S', 'b']) || number("qbuf=")? == 0 {
            return None;
        }
        Some(BufferedClient {
            id: number("id=")?,
            received_bytes: number("tot-net-in=")?,
            executed_commands: number("tot-cmds=")?,
        })
    }
}

/// Returns the number of connections that were closed.
pub fn close_stalled(connection: &mut RedisConnection) -> io::Result<usize> {
    let before = buffered_clients(connection)?;
    if before.is_empty() {
        return Ok(0);
    }
    std::thread::sleep(STALL_TIME);
    let after = buffered_clients(connection)?;
    for client in before.intersection(&after) {
        connection.call(&format!("CLIENT KILL ID {}", client.id))?;
    }
    Ok(before.intersection(&after).count())
}

fn buffered_clients(connection: &mut RedisConnection) -> io::Result<BTreeSet<BufferedClient>> {
    connection.send(&[b"CLIENT", b"LIST"])?;
    // With thousands of clients, the list exceeds the limit of other replies.
    let list = connection.payload()?.ok_or_else(unexpected_reply)?;
    Ok(String::from_utf8_lossy(&list).lines().filter_map(BufferedClient::parse).collect())
}

#[cfg(test)]
mod tests {
    //! Goal: only a client with input that the server neither executes nor extends is closed.
    //! Method: a scripted server on loopback, which lists its clients twice.

    use std::io::{Read, Write};
    use std::net::TcpListener;

    use tandem_backup::remote::RedisTlsFiles;
    use tandem_backup::remote::url::RedisUrl;

    use super::*;

    /// Client 2 is sending, and the commands of client 3 are being executed.
    fn list(progress: u64) -> String {
        let list = format!(
            "id=1 name=qbuf=0 flags=N qbuf=33526 qbuf-free=0 tot-net-in=54000 tot-cmds=758\n\
             id=2 flags=N qbuf=100 tot-net-in={progress} tot-cmds=0\n\
             id=3 flags=N qbuf=100 tot-net-in=900 tot-cmds={progress}\n\
             id=4 flags=N qbuf=0 qbuf-free=20474 tot-net-in=27 tot-cmds=1\n\
             id=5 flags=b qbuf=27 tot-net-in=56 tot-cmds=0\n\
             id=6 flags=M qbuf=27 tot-net-in=56 tot-cmds=1\n\
             id=7 flags=N qbuf=27\n"
        );
        format!("${}\r\n{list}\r\n", list.len())
    }

    #[test]
    fn only_a_stalled_client_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("redis://{}", listener.local_addr().expect("it is bound"));
        let url = RedisUrl::parse(&url).ok().flatten().expect("a valid URL");
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("a connection");
            write!(stream, "+PONG\r\n{}{}:1\r\n", list(100), list(200)).expect("writable");
            let mut requests = String::new();
            stream.read_to_string(&mut requests).expect("readable");
            requests
        });
        let opened =
            RedisConnection::open(&url, &RedisTlsFiles::default(), Duration::from_secs(60));
        assert_eq!(close_stalled(&mut opened.expect("it listens")).expect("valid replies"), 1);
        let requests = server.join().expect("the server does not panic");
        assert!(requests.ends_with("KILL\r\n$2\r\nID\r\n$1\r\n1\r\n"), "{requests}");
    }
}
