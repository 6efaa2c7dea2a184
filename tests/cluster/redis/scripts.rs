//! Lua scripts in the sidecar.
//!
//! Goal: scripts get Redis's replies, cannot escape their limits, and cannot affect each other.
//! Method: real processes. Replies are compared with a transcript of Valkey, and the replaced
//! library functions with those of an unmodified Lua 5.1.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use tandem_local::Plan;

use crate::cluster::harness::{TestCluster, client, until_whole, wait};

const PATIENCE: Duration = Duration::from_secs(60);

/// A sidecar in front of a cluster with one key set.
struct Sidecar {
    process: Child,
    made: TestCluster,
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // If it has crashed, the test has failed already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Sidecar {
    fn start() -> Sidecar {
        let plan = Plan { servers: 1, replicas: 1, key_sets: 1, durable: false, ..Plan::default() };
        let made = TestCluster::start(&plan);
        until_whole(&client(&made));
        let mut command = made.cluster.client("app");
        let socket = format!("unix:{}", made.folder.join("redis.sock").display());
        command.args(["--resp", &socket, "--timeout", "60s"]).stderr(Stdio::null());
        Sidecar { process: command.spawn().expect("the binary starts"), made }
    }

    fn connect(&self) -> Connection {
        let stream = wait::until("the sidecar", PATIENCE, || {
            UnixStream::connect(self.made.folder.join("redis.sock")).map_err(|it| it.to_string())
        });
        stream.set_read_timeout(Some(PATIENCE)).expect("the stream is open");
        Connection(BufReader::new(stream))
    }
}

struct Connection(BufReader<UnixStream>);

impl Connection {
    /// The bytes of the reply.
    fn raw(&mut self, words: &[&str]) -> Vec<u8> {
        let mut request = format!("*{}\r\n", words.len());
        request.extend(words.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
        self.0.get_mut().write_all(request.as_bytes()).expect("the sidecar reads");
        let (mut reply, mut pending) = (Vec::new(), 1);
        while pending > 0 {
            let start = reply.len();
            let length = self.0.read_until(b'\n', &mut reply).expect("the sidecar replies");
            assert!(length > 0, "the sidecar closed the connection");
            let count = String::from_utf8_lossy(&reply[start + 1..]).trim().parse::<u64>();
            pending -= 1;
            match (reply[start], count) {
                (b'*' | b'~', Ok(count)) => pending += count,
                (b'%', Ok(count)) => pending += 2 * count,
                (b'$' | b'=', Ok(count)) => {
                    (&mut self.0).take(count + 2).read_to_end(&mut reply).expect("it is complete");
                }
                _ => {}
            }
        }
        reply
    }

    /// The reply as text, with `¶` for each line end.
    fn ask(&mut self, words: &[&str]) -> String {
        String::from_utf8_lossy(&self.raw(words)).replace("\r\n", "¶")
    }

    fn eval(&mut self, script: &str) -> String {
        self.ask(&["EVAL", script, "1", "key"])
    }
}

#[test]
fn replies_are_those_of_valkey() {
    let sidecar = Sidecar::start();
    let mut redis = sidecar.connect();
    let transcript = include_str!("scripts/valkey.txt");
    let lines: Vec<&str> = transcript.lines().filter(|it| !it.starts_with("//")).collect();
    assert!(lines.len() > 300 && lines.len().is_multiple_of(2));
    for pair in lines.chunks(2) {
        let command = pair[0].replace('¶', "\n");
        let reply = redis.ask(&command.split(" | ").collect::<Vec<_>>());
        match pair[1].trim_start() {
            "(any)" => assert!(!reply.starts_with('-'), "{command}: {reply}"),
            expected => assert_eq!(reply, expected, "{command}"),
        }
    }
}

#[test]
fn replaced_library_functions_agree_with_lua() {
    let sidecar = Sidecar::start();
    let mut redis = sidecar.connect();
    let script = include_str!("scripts/library.lua");
    let lua = mlua::Lua::new();
    for seed in 1..=30 {
        let seed = (seed * 7_919).to_string();
        lua.globals().set("ARGV", [seed.as_str()]).expect("there is memory");
        let lines: Vec<mlua::BString> =
            lua.load(script).set_name("@user_script").call(()).expect("the script succeeds");
        let reply = redis.raw(&["EVAL", script, "0", &seed]);
        let mut rest = reply.strip_prefix(b"*100\r\n").unwrap_or(&reply);
        assert_eq!(lines.len(), 100);
        for line in lines {
            let expected = [format!("${}\r\n", line.len()).as_bytes(), &line, b"\r\n"].concat();
            let found;
            (found, rest) = rest.split_at(expected.len().min(rest.len()));
            let show = |bytes: &[u8]| bytes.escape_ascii().to_string();
            assert_eq!(show(found), show(&expected), "seed {seed}");
        }
    }
}

/// `tools/script-fuzz` has many more of these, and measures their time and memory.
#[test]
fn a_script_that_exceeds_a_limit_fails_and_writes_nothing() {
    const TIME: &str = "ran for too long";
    const MEMORY: &str = "64 MiB of memory";
    let sidecar = Sidecar::start();
    let (mut redis, mut other) = (sidecar.connect(), sidecar.connect());
    let comparisons = format!(
        "local a, b = ('\\0'):rep(2e7), ('\\0'):rep(2e7 + 1) {}",
        "if a < b then end ".repeat(800)
    );
    for (script, cause) in [
        ("while true do pcall(function() while true do end end) end", TIME),
        ("local function f() while true do end end xpcall(f, f)", TIME),
        ("coroutine.resume(coroutine.create(function() while true do end end))", TIME),
        ("pcall(string.find, ('a'):rep(60), ('.-'):rep(20) .. 'b')", TIME),
        ("table.insert({}, -2^31, 1)", TIME),
        (&comparisons, TIME),
        ("pcall(string.rep, 'a', 2^30)", MEMORY),
        ("pcall(function() local s = 'a' while true do s = s .. s end end)", MEMORY),
        ("local s = ('0'):rep(3e7) return ('%d%d%d'):format(s, s, s)", MEMORY),
        ("local s = ('a'):rep(3e7) redis.pcall('mget', s, s, s)", MEMORY),
        ("local s, t = ('a'):rep(1e6), {} for i = 1, 1100 do t[i] = s end return t", "a reply of"),
        ("local t = {} t[1] = t return t", "128 levels"),
        ("for i = 1, 99 do redis.call('setrange', 'large' .. i, 1e6, 'a') end", "wrote over"),
        ("for i = 1, 1e9 do redis.call('get', 'other' .. i) end", "not in KEYS"),
    ] {
        let reply = redis.eval(&format!("redis.call('set', KEYS[1], 'written') {script}"));
        assert!(reply.starts_with("-ERR the script") && reply.contains(cause), "{script}: {reply}");
        assert_eq!(other.eval("return redis.call('get', KEYS[1])"), "$-1¶", "{script}");
    }
    for (script, cause) in [
        ("return {unpack({1, 2, 3}, 0, 2147483647)}".to_owned(), "too many results"),
        ("return ('a'):rep(300000):find(('a?'):rep(300000))".to_owned(), "too complex"),
        ("newproxy(true)".to_owned(), "nonexistent global"),
        ("loadstring('return 1')".to_owned(), "nonexistent global"),
        ("\x1bLuaQ".to_owned(), "unexpected symbol"),
        (format!("return {}", "(".repeat(10_000)), "too many syntax levels"),
        (format!("return {}1", "1 and ".repeat(100_000)), "over 20000 uses"),
    ] {
        let reply = redis.eval(&script);
        assert!(reply.starts_with("-ERR") && reply.contains(cause), "{script:.80}: {reply}");
    }
    // Lua hashes every second byte of these constants, so compiling takes quadratic time.
    let spread = |number| format!("{number:016}").chars().flat_map(|it| [it, 'x']).collect();
    let constants = (0..28_000).map(spread).collect::<Vec<String>>().join("','");
    let reply = redis.eval(&format!("local t = {{'{constants}'}}"));
    assert!(reply.contains("compiling took too long"), "{reply:.200}");
    assert_eq!(other.eval("return 1"), ":1¶");
}

#[test]
fn a_script_may_use_undeclared_keys_and_large_inputs() {
    let sidecar = Sidecar::start();
    let mut redis = sidecar.connect();

    // Each restart has to compute the same key. The next script gets other random numbers.
    let unique = "local key = table.concat(redis.call('time')) .. math.random() \
                  redis.call('set', key, 1) return redis.call('incr', key)";
    assert_eq!(redis.eval(unique), ":2¶");
    let random = "return tostring(math.random())";
    assert_ne!(redis.eval(random), redis.eval(random));

    // With a restart for each key, this would exceed the time limit.
    let many = "local sum = 0 for i = 1, 1000 do sum = sum + redis.call('incr', 'n' .. i) end \
                return sum";
    assert_eq!(redis.eval(many), ":1000¶");
    // Inside pcall a script cannot be suspended.
    let caught = "local sum = 0 for i = 1, 20 do \
                  sum = sum + select(2, pcall(redis.call, 'incr', 'n' .. i)) end return sum";
    assert_eq!(redis.eval(caught), ":40¶");

    // A restart with a larger heap does not repeat writes.
    assert_eq!(redis.eval("return redis.call('incr', KEYS[1]) + #('a'):rep(5e7)"), ":50000001¶");
    assert_eq!(redis.ask(&["GET", "key"]), "$1¶1¶");

    let mut words = vec!["EVAL", "return #ARGV + redis.call('exists', unpack(ARGV, 1, 7980))", "0"];
    words.extend(["key"; 10_000]);
    assert_eq!(redis.ask(&words), ":17980¶");

    let long = format!("local sum = 0 {} return sum", "sum = sum + 1 ".repeat(2_000));
    assert_eq!(redis.eval(&long), ":2000¶");
}
