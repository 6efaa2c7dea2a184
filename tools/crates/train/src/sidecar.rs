//! Redis commands through the sidecar, in its ordered and its unordered mode, and in a namespace.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

use anyhow::{Context, Result, bail, ensure};
use tandem_local::resp::{RespConnection, error_in};
use tandem_local::throughput::SplitMix;
use tandem_local::{Role, command, ports, wait};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::cluster::{STOP_TIMEOUT, TrainedCluster};
use crate::{KEYS, REQUEST_TIMEOUT, SESSIONS, VALUE_BYTES};

const NAMESPACE: &str = "train";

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

/// Scripts like BullMQ's. They run in the sidecar in the shared keyspace, and next to the primary
/// in a namespace. An executor does not wait for the calls of a line that uses no result.
const JOB: &[&str] = &[
    "EVAL \
    local\nid,options=redis.call('INCR',KEYS[1]),cmsgpack.unpack(cmsgpack.pack({name='work'}))\n\
    redis.call('HSET','job-'..id,'data',ARGV[1],'options',cjson.encode(options))\n\
    local\nlimit=redis.call('HGET',KEYS[2],'limit')or(1000)\n\
    redis.call('LPUSH',KEYS[3],id)\n\
    redis.call('XADD',KEYS[4],'MAXLEN','~',limit,'*','event','added','job',id)\n\
    return(id) 4 last-job settings waiting events $",
    "EVAL \
    local\nid=redis.call('RPOPLPUSH',KEYS[1],KEYS[2])\n\
    redis.call('SET','job-'..id..'-lock',ARGV[1],'PX',30000)\n\
    redis.call('HINCRBY','job-'..id,'attempts',1)\n\
    return{redis.call('HGETALL','job-'..id),redis.call('ZRANGEBYSCORE',KEYS[3],0,9,'LIMIT',0,9)} \
    3 waiting active delayed token-#",
    "EVAL \
    local\nid=redis.call('LINDEX',KEYS[1],-1)\n\
    assert(redis.call('EXISTS','job-'..id)==1)\n\
    local\nlock,fields=redis.call('GET','job-'..id..'-lock'),redis.call('HMGET','job-'..id,'a')\n\
    redis.call('DEL','job-'..id..'-lock')\n\
    assert(redis.call('LREM',KEYS[1],-1,id)==1)\n\
    redis.call('ZADD',KEYS[2],id,id)\n\
    redis.call('XTRIM',KEYS[3],'MAXLEN','~',1000)\n\
    return(redis.call('LLEN',KEYS[1])) 3 active done events",
];

/// Only for a namespace. Sidekiq's commands for one job.
const PUSH_AND_POP: &[&str] =
    &["MULTI", "SADD queues default", "LPUSH queue $", "EXEC", "BRPOP queue 1"];

pub fn run(cluster: &mut TrainedCluster) -> Result<()> {
    run_mode(cluster, "ordered-sidecar", &[], &[], &[LOADS, &[(JOB, 1)]].concat())?;
    run_mode(cluster, "unordered-sidecar", &["--resp-unordered"], &[], LOADS)?;
    let url = command::run(cluster.administrator().args(["namespace", "create", NAMESPACE]))?;
    let password = url.split([':', '@']).nth(2).context("the URL has no password")?;
    let login = [["AUTH", NAMESPACE, password]];
    let loads = [LOADS, &[(JOB, 1), (JOB, 4), (PUSH_AND_POP, 1)]].concat();
    run_mode(cluster, "ordered-sidecar", &[], &login, &loads)
}

fn run_mode(
    cluster: &mut TrainedCluster,
    role: &str,
    options: &[&str],
    login: &[[&str; 3]],
    loads: &[(&[&str], usize)],
) -> Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports::free(1)?[0]));
    let log = File::create(cluster.testbed.cluster.directory().join(format!("logs/{role}.log")))?;
    let mut command = cluster.command(role);
    command.args(["--resp", &address.to_string()]).args(options);
    // After a failure, the sidecar is killed with the other processes of its cluster.
    let mut sidecar = command.stdout(log.try_clone()?).stderr(log).spawn()?;
    wait::until("the sidecar's port", REQUEST_TIMEOUT, || {
        TcpStream::connect(address).map_err(|error| error.to_string())
    })?;
    for &(commands, depth) in loads {
        let sent = std::thread::scope(|scope| {
            let spawn = |seed| scope.spawn(move || send(address, login, commands, depth, seed));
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
fn send(
    address: SocketAddr,
    login: &[[&str; 3]],
    commands: &[&str],
    depth: usize,
    seed: u64,
) -> Result<()> {
    let mut connection = RespConnection::tcp(TcpStream::connect(address)?)?;
    let replies = connection.pipeline(login)?;
    ensure!(replies.iter().find_map(error_in).is_none(), "AUTH replied {replies:?}");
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
