//! Redis commands through the sidecar, in its ordered and its unordered mode.

use std::fs::File;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use tandem_local::{Role, on_this_thread, ports, wait};
use tandem_os::clock;
use tandem_protocol::time::Span;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::cluster::{STOP_TIMEOUT, TrainedCluster};
use crate::{KEYS, REQUEST_TIMEOUT, SESSIONS, VALUE_BYTES};

/// The duration of each load.
const LENGTH: Span = Span::from_millis(600);

/// The commands of a load, and how many repetitions of them a connection sends at once. In a
/// command, `#` stands for a random key number, `%` for its last two digits, and `$` for a value.
const LOADS: &[(&[&str], usize)] = &[
    (&["GET key-#"], 1),
    (&["GET key-#"], 16),
    (&["SET key-# $"], 1),
    (&["SET key-# $"], 16),
    (STRINGS, 1),
    (COLLECTIONS, 1),
    (TRANSACTIONS, 1),
];

const STRINGS: &[&str] = &[
    "PING",
    "SET cache-# $ PX 500",
    "GET cache-#",
    "GET missing-#",
    "EXISTS key-#",
    "INCR counter-%",
    "EXPIRE counter-% 60",
    "MGET key-# cache-#",
    "DEL cache-#",
];

const COLLECTIONS: &[&str] = &[
    "LPUSH list-% $ $",
    "RPOP list-%",
    "LRANGE list-% 0 9",
    "HSET hash-% field-# $",
    "HGET hash-% field-#",
    "SADD set-% member-#",
    "SISMEMBER set-% member-#",
    "ZADD sorted-set-% # member-#",
    "ZRANGE sorted-set-% 0 9 WITHSCORES",
    "XADD stream-% * field $",
    "XRANGE stream-% - + COUNT 5",
];

const TRANSACTIONS: &[&str] = &[
    "MULTI",
    "INCR total-#",
    "SET order-# $",
    "EXEC",
    "MSET left-# $ right-# $",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 script-#",
];

pub fn run(cluster: &mut TrainedCluster) -> Result<()> {
    run_mode(cluster, "ordered-sidecar", &[])?;
    run_mode(cluster, "unordered-sidecar", &["--resp-unordered"])
}

fn run_mode(cluster: &mut TrainedCluster, role: &str, options: &[&str]) -> Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports::free(1)?[0]));
    let log = File::create(cluster.testbed.cluster.directory().join(format!("logs/{role}.log")))?;
    let mut command = cluster.command(role);
    command.args(["--resp", &address.to_string()]).args(options);
    // After a failure, the sidecar is killed with the other processes of its cluster.
    let mut sidecar = command.stdout(log.try_clone()?).stderr(log).spawn()?;
    wait::until("the sidecar's port", REQUEST_TIMEOUT, || {
        std::net::TcpStream::connect(address).map_err(|error| error.to_string())
    })?;
    on_this_thread(async {
        for &(commands, depth) in LOADS {
            let connections = (0..SESSIONS as u64).map(|it| send(address, commands, depth, it));
            try_join_all(connections).await.with_context(|| commands.join(", "))?;
        }
        Ok(())
    })?;
    cluster.testbed.cluster.terminate(Role::Client, STOP_TIMEOUT)?;
    let status = sidecar.wait()?;
    ensure!(status.success(), "the {role} exited with {status}");
    Ok(())
}

/// Repeats `commands` on a new connection for `LENGTH`.
async fn send(address: SocketAddr, commands: &[&str], depth: usize, seed: u64) -> Result<()> {
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    stream.get_ref().set_nodelay(true)?;
    let (end, mut random, mut requests) = (clock::now() + LENGTH, seed, Vec::new());
    while clock::now() < end {
        requests.clear();
        for _ in 0..depth {
            // Knuth's linear congruential generator.
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let number = format!("{:012}", (random >> 32) % KEYS);
            commands.iter().try_for_each(|command| encode(command, &number, &mut requests))?;
        }
        stream.write_all(&requests).await?;
        skip_replies(&mut stream, commands.len() * depth).await?;
    }
    Ok(())
}

/// Appends `command` in RESP, with its placeholders filled in from `number`.
fn encode(command: &str, number: &str, to: &mut Vec<u8>) -> std::io::Result<()> {
    write!(to, "*{}\r\n", command.split(' ').count())?;
    for word in command.split(' ') {
        let (fixed, filled) = match word.split_at(word.len() - 1) {
            (fixed, "#") => (fixed, number.as_bytes()),
            (fixed, "%") => (fixed, &number.as_bytes()[number.len() - 2..]),
            (fixed, "$") => (fixed, &[b'v'; VALUE_BYTES][..]),
            _ => (word, &[][..]),
        };
        write!(to, "${}\r\n{fixed}", fixed.len() + filled.len())?;
        to.extend_from_slice(filled);
        to.extend_from_slice(b"\r\n");
    }
    Ok(())
}

/// Reads `count` RESP2 replies. An error reply fails, because it would train the wrong path.
async fn skip_replies(stream: &mut (impl AsyncBufRead + Unpin), mut count: usize) -> Result<()> {
    let (mut line, mut bulk) = (String::new(), Vec::new());
    while count > 0 {
        line.clear();
        stream.read_line(&mut line).await?;
        count -= 1;
        match line.trim_end().split_at_checked(1) {
            Some(("+" | ":", _) | ("$" | "*", "-1")) => {}
            Some(("*", elements)) => count += elements.parse::<usize>()?,
            Some(("$", bytes)) => {
                bulk.resize(bytes.parse::<usize>()? + 2, 0);
                stream.read_exact(&mut bulk).await?;
            }
            Some(_) => bail!("the sidecar replied {}", line.trim_end()),
            None => bail!("the sidecar closed the connection"),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: commands are valid RESP, and no error reply goes unnoticed.
    //! Method: compare with literal requests, and read literal replies.

    use super::*;

    #[test]
    fn placeholders_are_filled_in() {
        let mut request = Vec::new();
        encode("HSET h-% f-# $", "0123", &mut request).expect("writing to memory");
        let value = "v".repeat(VALUE_BYTES);
        let expected =
            format!("*4\r\n$4\r\nHSET\r\n$4\r\nh-23\r\n$6\r\nf-0123\r\n$100\r\n{value}\r\n");
        assert_eq!(request, expected.as_bytes());
    }

    #[test]
    fn nested_replies_are_skipped_and_errors_fail() {
        let skip = |replies: &'static str, count| {
            let mut rest = replies.as_bytes();
            on_this_thread(skip_replies(&mut rest, count)).map(|()| rest)
        };
        let rest = skip("*2\r\n$3\r\n-\r\n\r\n*1\r\n:1\r\n$-1\r\n+next\r\n", 2);
        assert_eq!(rest.expect("two replies"), b"+next\r\n");
        let error = skip("*1\r\n-ERR no\r\n", 1).expect_err("an error in an array");
        assert_eq!(error.to_string(), "the sidecar replied -ERR no");
        assert!(skip("+OK\r\n", 2).is_err(), "a reply is missing");
    }
}
