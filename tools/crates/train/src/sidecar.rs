//! Redis commands through the sidecar, in its ordered and its unordered mode.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use anyhow::{Context, Result, bail, ensure};
use tandem_local::resp::{RespConnection, error_in};
use tandem_local::throughput::SplitMix;
use tandem_local::{Role, ports, wait};
use tandem_os::clock;
use tandem_protocol::time::Span;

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
    (&["SELECT 0", ADD_JOB], 1),
    (&["SELECT 1", ADD_JOB], 1),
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

/// Runs in the sidecar on database 0, and next to the primary on database 1.
const ADD_JOB: &str = "EVAL \
    redis.call('HSET','job-'..redis.call('INCR',KEYS[1]),'data',cjson.encode(ARGV));\
    redis.call('HGET',KEYS[2],'paused');redis.call('LPUSH',KEYS[3],ARGV[1]);\
    redis.call('XADD',KEYS[4],'*','event','added');return(redis.call('ZADD',KEYS[5],0,ARGV[1])) \
    5 last-job settings waiting events done job-# $";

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
        TcpStream::connect(address).map_err(|error| error.to_string())
    })?;
    for &(commands, depth) in LOADS {
        let sent = std::thread::scope(|scope| {
            let spawn = |seed| scope.spawn(move || send(address, commands, depth, seed));
            let threads: Vec<_> = (0..SESSIONS as u64).map(spawn).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
        });
        sent.with_context(|| commands.join(", "))?;
    }
    cluster.testbed.cluster.terminate(Role::Client, STOP_TIMEOUT)?;
    let status = sidecar.wait()?;
    ensure!(status.success(), "the {role} exited with {status}");
    Ok(())
}

/// Repeats `commands` on a new connection for `LENGTH`.
fn send(address: SocketAddr, commands: &[&str], depth: usize, seed: u64) -> Result<()> {
    let mut connection = RespConnection::tcp(TcpStream::connect(address)?)?;
    let end = clock::now() + LENGTH;
    let mut random = SplitMix(seed);
    while clock::now() < end {
        let mut requests = Vec::new();
        for _ in 0..depth {
            let number = format!("{:012}", random.below(KEYS));
            requests.extend(commands.iter().map(|command| fill_in(command, &number)));
        }
        // An error reply would train the wrong path.
        if let Some(error) = connection.pipeline(&requests)?.iter().find_map(error_in) {
            bail!("the sidecar replied {error}");
        }
    }
    Ok(())
}

/// The words of `command`, with its placeholders filled in from `number`.
fn fill_in(command: &str, number: &str) -> Vec<String> {
    let fill = |word: &str| match word.split_at(word.len() - 1) {
        (fixed, "#") => fixed.to_owned() + number,
        (fixed, "%") => fixed.to_owned() + &number[number.len() - 2..],
        (fixed, "$") => fixed.to_owned() + &"v".repeat(VALUE_BYTES),
        _ => word.to_owned(),
    };
    command.split(' ').map(fill).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: every placeholder of a command is replaced.
    //! Method: a command with one of each.

    use super::*;

    #[test]
    fn placeholders_are_filled_in() {
        let value = "v".repeat(VALUE_BYTES);
        assert_eq!(fill_in("HSET h-% f-# $", "0123"), ["HSET", "h-23", "f-0123", &value]);
    }
}
