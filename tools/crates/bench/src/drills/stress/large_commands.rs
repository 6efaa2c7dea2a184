//! Runs large Redis commands, while other clients use another key of the same key set: one reads it
//! through the same sidecar, and through a second sidecar one reads and one writes it.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::BytesMut;
use clap::Args;
use serde_json::json;
use tandem_local::resp::{self, RespConnection};
use tandem_local::stats::ms;
use tandem_local::testbed::epochs;
use tandem_local::{CLIENT, ClusterSpec, Sidecar, Testbed, key_in};
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;

use crate::harness::background::{StopSignal, alongside_each};
use crate::harness::fixture::logs;
use crate::harness::{BenchContext, Report};

const KEY_SETS: u16 = 64;
const GET_INTERVAL: Duration = Duration::from_millis(1);

/// The reads continue for this long after the reply, while the secondary applies the entry.
const AFTERMATH: Duration = Duration::from_millis(300);

/// The commands of a pipeline that are in flight at once.
const PIPELINE_DEPTH: usize = 200;

type Connection = RespConnection<UnixStream>;

/// A log has one of these words if a server was suspected or has lost a lease.
const ALARMS: [&str; 3] = ["suspected", "promoted", "paused"];

/// Run Redis commands with up to a million elements or 64 MiB: no server is suspected, and GETs
/// of another key in the same key set stay under 50 ms. For large transactions, that applies to the
/// p99 of GETs and SETs.
#[derive(Args, Debug)]
pub struct Options {
    /// The longest time that a GET may take, in milliseconds.
    #[arg(long, default_value_t = 50)]
    get_ms_max: u64,
    /// Use the memory engine instead of the durable engine.
    #[arg(long)]
    in_memory: bool,
    /// Multiplies the number of keys and elements of the large transactions.
    #[arg(long, default_value_t = 1)]
    scale: usize,
    /// Run only the commands whose names contain this text.
    #[arg(long, default_value = "")]
    only: String,
}

/// A command to measure, and the small commands that prepare its key.
struct LargeCommand {
    name: String,
    setup: Vec<Vec<u8>>,
    request: Vec<u8>,
    /// The command reads or changes more than one log entry can hold.
    is_staged: bool,
}

/// The latencies of one client of the other key, in milliseconds.
#[derive(Clone, Copy)]
struct Latencies {
    p99: f64,
    longest: f64,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(540 * self.scale as u64)
    }
}

/// # Errors
/// A sidecar does not start, or a small command fails.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let durable = !options.in_memory;
    let plan = ClusterSpec { key_sets: KEY_SETS, durable, spawn: false, ..ClusterSpec::default() };
    let testbed = bench.start(&plan.with_paged_values("1MiB", "64MiB"))?;
    let start = |name| {
        Sidecar::start(&mut testbed.cluster.client(CLIENT), testbed.cluster.directory().join(name))
    };
    let sidecars = [start("redis-1.sock")?, start("redis-2.sock")?];
    let (mut client, mut report) = (sidecars[0].connect()?, Report::default());
    let mut readers = [sidecars[0].connect()?, sidecars[1].connect()?, sidecars[1].connect()?];
    for reader in &mut readers {
        prepare(reader, &[encode(["SET", &key("other"), "value"])])?;
    }
    println!(
        "| Command | Reply | ms | GET, same sidecar: p99, longest | Other sidecar | SET | Alarms |"
    );
    println!("|---|---|---|---|---|---|---|");
    let all = commands().into_iter().chain(large_transactions(options.scale));
    for LargeCommand { name, setup, request, is_staged } in
        all.filter(|it| it.name.contains(&options.only))
    {
        prepare(&mut client, &setup)?;
        let before = (epochs(&testbed.until_healthy()?), alarms(&testbed)?);
        let (reply, took, [same, other, set]) = measure(&mut client, &request, &mut readers)?;
        let has_failed_over = epochs(&testbed.until_healthy()?) != before.0;
        let (alarms, took) = (alarms(&testbed)? - before.1, ms(took));
        let cells =
            [same, other, set].map(|it| format!("{:.1}, {:.1}", it.p99, it.longest)).join(" | ");
        println!("| {name} | {reply:.24} | {took:.0} | {cells} | {alarms} |");
        report.check(!reply.starts_with('-'), format!("{name}: {reply}"));
        report.check(alarms == 0 && !has_failed_over, format!("{name}: a server was suspected"));
        let (what, latency) = match is_staged {
            true => ("the p99 is", same.p99.max(other.p99).max(set.p99)),
            false => ("a GET took", same.longest.max(other.longest)),
        };
        report.check(latency < options.get_ms_max as f64, format!("{name}: {what} {latency} ms"));
        let figures = json!({
            "reply_ms": took, "get_ms_max": same.longest, "other_sidecar_get_ms_max": other.longest,
            "get_ms_p99": same.p99.max(other.p99), "set_ms_p99": set.p99, "alarms": alarms,
        });
        report.metric(&name, figures);
    }
    Ok(report)
}

/// Returns the first line of the reply, its latency, and the latencies of the other clients.
fn measure(
    client: &mut Connection,
    request: &[u8],
    others: &mut [Connection; 3],
) -> Result<(String, Span, [Latencies; 3])> {
    let repeat = |(connection, request): (&mut Connection, Vec<u8>),
                  stop: &StopSignal|
     -> Result<Latencies> {
        let mut spans = Vec::new();
        while spans.is_empty() || !stop.is_set() {
            let begun = clock::now();
            let reply = call(connection, &request)?;
            spans.push(clock::now().since(begun));
            ensure!(!reply.starts_with('-'), "a command on the other key has failed: {reply}");
            std::thread::sleep(GET_INTERVAL);
        }
        spans.sort_unstable();
        Ok(Latencies {
            p99: ms(spans[spans.len() * 99 / 100]),
            longest: ms(spans[spans.len() - 1]),
        })
    };
    let get = || encode(["GET", &key("other")]);
    let requests = [get(), get(), encode(["SET", &key("written"), "value"])];
    let (found, (reply, took)) = alongside_each(others.iter_mut().zip(requests), repeat, || {
        let begun = clock::now();
        let reply = call(client, request)?;
        let took = clock::now().since(begun);
        std::thread::sleep(AFTERMATH);
        Ok((reply, took))
    })?;
    Ok((reply, took, [found[0], found[1], found[2]]))
}

/// Returns the first line of the reply. Decoding a large reply would compete with the readers.
fn call(connection: &mut Connection, request: &[u8]) -> Result<String> {
    connection.stream.write_all(request)?;
    let reply = connection.receive_raw()?;
    let line = reply[..].split(|&byte| byte == b'\r').next().unwrap_or_default();
    Ok(String::from_utf8_lossy(line).into_owned())
}

/// Sends commands that must all succeed.
fn prepare(connection: &mut Connection, requests: &[Vec<u8>]) -> Result<()> {
    for requests in requests.chunks(PIPELINE_DEPTH) {
        connection.stream.write_all(&requests.concat())?;
        for _ in requests {
            let reply = connection.receive_raw()?;
            ensure!(!reply.starts_with(b"-"), "the sidecar replied {}", reply.escape_ascii());
        }
    }
    Ok(())
}

fn encode<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let mut request = BytesMut::new();
    resp::encode(&mut request, &Vec::from_iter(words));
    request.into()
}

fn alarms(testbed: &Testbed) -> Result<usize> {
    Ok(logs(testbed)?.lines().filter(|line| ALARMS.iter().any(|it| line.contains(it))).count())
}

/// All keys are in one key set.
fn key(name: &str) -> String {
    key_in(KeySet(0), KEY_SETS, name)
}

/// `words`, followed by the words of `count` elements.
fn command(
    name: &str,
    words: &[&str],
    count: usize,
    element: impl Fn(usize) -> String,
) -> LargeCommand {
    let elements = Vec::from_iter((0..count).map(element));
    let request = encode(words.iter().copied().chain(elements.iter().flat_map(|it| it.split(' '))));
    LargeCommand { name: name.to_owned(), setup: Vec::new(), request, is_staged: false }
}

fn commands() -> Vec<LargeCommand> {
    let short = |name, words: &[&str]| command(name, words, 0, |_| String::new());
    let zadd = |count: usize| {
        let (name, key) = (format!("ZADD {count}"), key(&format!("scores{count}")));
        command(&name, &["ZADD", &key], count, |it| format!("{it} u{it}"))
    };
    let (stream, hash, set) = (key("stream"), key("hash"), key("set"));
    let add_entry = |it: usize| encode(["XADD", &stream, &format!("{it}-1"), "job", "1"]);
    let mut setup = vec![encode(["XGROUP", "CREATE", &stream, "group", "0", "MKSTREAM"])];
    setup.extend((0..20_000).map(add_entry));
    let read =
        ["XREADGROUP", "GROUP", "group", "worker", "COUNT", "10000", "STREAMS", &stream, ">"];
    let info = ["XINFO", "STREAM", &stream, "FULL", "COUNT", "0"];
    let integers =
        command("SADD 300000", &["SADD", &key("integers")], 300_000, |it| it.to_string());
    vec![
        zadd(10_000),
        LargeCommand { setup, ..short("XREADGROUP COUNT 10000", &read) },
        LargeCommand { setup: vec![encode(read)], ..short("XINFO STREAM FULL 20000", &info) },
        command("XACK 20000", &["XACK", &stream, "group"], 20_000, |it| format!("{it}-1")),
        zadd(30_000),
        command("HSET 50000", &["HSET", &hash], 50_000, |it| format!("f{it} {it}")),
        command("HMGET 50000", &["HMGET", &hash], 50_000, |it| format!("f{it}")),
        command("SADD 100000", &["SADD", &set], 100_000, |it| format!("u{it}")),
        short("SUNIONSTORE 100000", &["SUNIONSTORE", &key("union"), &set]),
        LargeCommand { is_staged: true, ..zadd(100_000) },
        LargeCommand { is_staged: true, ..integers },
    ]
}

fn large_transactions(scale: usize) -> Vec<LargeCommand> {
    let staged = |name: &str, setup, words: &[&str]| LargeCommand {
        name: name.to_owned(),
        setup,
        request: encode(words.iter().copied()),
        is_staged: true,
    };
    let (list, string, value) = (key("list"), key("string"), "v".repeat(64 << 20));
    let push = |name: &str, count| {
        command("", &["RPUSH", name], count, |it| format!("element{it}")).request
    };
    let elsewhere = key_in(KeySet(1), KEY_SETS, "list");
    let keys = 100_000 * scale;
    let fill = (0..keys / 1_000).map(|round| {
        command("", &["MSET"], 1_000, |it| format!("job:{} value", 1_000 * round + it)).request
    });
    let delete = "for i = 0, ARGV[1] - 1 do redis.call('del', 'job:' .. i) end return 0";
    vec![
        staged(
            &format!("RENAME {}, across key sets", 1_000_000 * scale),
            vec![push(&elsewhere, 1_000); 1_000 * scale],
            &["RENAME", &elsewhere, &list],
        ),
        staged(
            &format!("EVAL that deletes {keys} keys"),
            fill.collect(),
            &["EVAL", delete, "0", &keys.to_string()],
        ),
        staged("SET 64 MiB", Vec::new(), &["SET", &string, &value]),
        staged("GET 64 MiB", Vec::new(), &["GET", &string]),
        staged("SETBIT in 64 MiB", Vec::new(), &["SETBIT", &string, "100000000", "1"]),
        staged("LPUSH 64 MiB", Vec::new(), &["LPUSH", &key("jobs"), &value]),
        staged("RPOP 64 MiB", Vec::new(), &["RPOP", &key("jobs")]),
    ]
}
