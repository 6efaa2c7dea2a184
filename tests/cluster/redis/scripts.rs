//! Lua scripts in the sidecar.
//!
//! Goal: scripts get Redis's replies, cannot escape their limits, and cannot affect each other.
//! Method: real processes. Replies are compared with a transcript of Valkey, and the replaced
//! library functions with those of an unmodified Lua 5.1.

use super::{Redis, Sidecar, start_connected};
use crate::cluster::harness::small_cluster;

/// Time limits that no script reaches, even on a slow machine.
const OPTIONS: &[&str] = &[
    "--timeout",
    "60s",
    "--resp-script-time",
    "40s",
    "--resp-script-memory",
    "64MiB",
    "--resp-transaction-size",
    "64MiB",
];

/// Sends a command, and returns its reply as text, with `¶` for each line ending.
fn ask(redis: &mut Redis, arguments: &[&str]) -> String {
    String::from_utf8_lossy(&redis.ask_raw(arguments)).replace("\r\n", "¶")
}

fn eval(redis: &mut Redis, script: &str) -> String {
    ask(redis, &["EVAL", script, "1", "key"])
}

#[test]
fn replies_match_valkey() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, OPTIONS);
    let transcript = include_str!("scripts/valkey.txt");
    let lines: Vec<&str> = transcript.lines().filter(|it| !it.starts_with("//")).collect();
    assert!(lines.len() > 300 && lines.len().is_multiple_of(2));
    for pair in lines.chunks(2) {
        let command = pair[0].replace('¶', "\n");
        let reply = ask(&mut redis, &command.split(" | ").collect::<Vec<_>>());
        match pair[1].trim_start() {
            "(any)" => assert!(!reply.starts_with('-'), "{command}: {reply}"),
            expected => assert_eq!(reply, expected, "{command}"),
        }
    }
}

#[test]
fn replaced_library_functions_agree_with_lua() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, OPTIONS);
    let script = include_str!("scripts/library.lua");
    let lua = mlua::Lua::new();
    for seed in 1..=30 {
        let seed = (seed * 7_919).to_string();
        lua.globals().set("ARGV", [seed.as_str()]).expect("there is memory");
        let lines: Vec<mlua::BString> =
            lua.load(script).set_name("@user_script").call(()).expect("the script succeeds");
        let reply = redis.ask_raw(&["EVAL", script, "0", &seed]);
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
    const TIME: &str = "ran for too long (over 400 ms";
    const SIZE: &str = "8388608 bytes (--resp-transaction-size)";
    const MEMORY: &str = "64 MiB of memory";
    let cluster = small_cluster(1);
    let options =
        ["--timeout", "60s", "--resp-script-time", "400ms", "--resp-script-memory", "64MiB"];
    let short_time = Sidecar::start_named(&cluster, "short-time", &options);
    let mut timed = short_time.connect();
    let options = ["--timeout", "60s", "--resp-transaction-size", "8MiB"];
    let small_size = Sidecar::start_named(&cluster, "small-size", &options);
    let mut sized = small_size.connect();
    let sidecar = Sidecar::start(&cluster, OPTIONS);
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
        ("local t = {} for i = 1, 99 do t = {t, t} end pcall(cjson.encode, t)", TIME),
        ("local s = ('a'):rep(3e7) pcall(cmsgpack.pack, s, s, s)", MEMORY),
        ("pcall(string.rep, 'a', 2^30)", MEMORY),
        ("pcall(function() local s = 'a' while true do s = s .. s end end)", MEMORY),
        ("local s = ('0'):rep(3e7) return ('%d%d%d'):format(s, s, s)", MEMORY),
        ("local s = ('a'):rep(3e7) redis.pcall('mget', s, s, s)", MEMORY),
        ("local s, t = ('a'):rep(1e6), {} for i = 1, 1100 do t[i] = s end return t", "a reply of"),
        ("local t = {} t[1] = t return t", "128 levels"),
        ("for i = 1, 99 do redis.call('setrange', 'large' .. i, 1e6, 'a') end", SIZE),
        (
            "local t = {} for i = 1, 1e9 do t[i % 999 + 1] = ('k'):rep(1e3) .. i \
          if i % 999 == 0 then redis.call('exists', unpack(t)) end end",
            SIZE,
        ),
    ] {
        println!("{script:.80}");
        let redis = match cause {
            TIME => &mut timed,
            SIZE => &mut sized,
            _ => &mut redis,
        };
        let reply = eval(redis, &format!("redis.call('set', KEYS[1], 'written') {script}"));
        assert!(reply.starts_with("-ERR the ") && reply.contains(cause), "{script}: {reply}");
        assert_eq!(eval(&mut other, "return redis.call('get', KEYS[1])"), "$-1¶", "{script}");
    }
    for (script, cause) in [
        ("return {unpack({1, 2, 3}, 0, 2147483647)}".to_owned(), "too many results"),
        ("return ('a'):rep(300000):find(('a?'):rep(300000))".to_owned(), "too complex"),
        ("cmsgpack.unpack(('\\145'):rep(1e6))".to_owned(), "nested too deeply"),
        ("cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e6))".to_owned(), "too many nested"),
        ("newproxy(true)".to_owned(), "nonexistent global"),
        ("loadstring('return 1')".to_owned(), "nonexistent global"),
        ("\x1bLuaQ".to_owned(), "unexpected symbol"),
        (format!("return {}", "(".repeat(10_000)), "too many syntax levels"),
        (format!("return {}1", "1 and ".repeat(100_000)), "over 20000 uses"),
    ] {
        let reply = eval(&mut redis, &script);
        assert!(reply.starts_with("-ERR") && reply.contains(cause), "{script:.80}: {reply}");
    }
    // Lua hashes every second byte of these constants, so compiling takes quadratic time.
    let spread = |number| format!("{number:016}").chars().flat_map(|it| [it, 'x']).collect();
    let constants = (0..28_000).map(spread).collect::<Vec<String>>().join("','");
    let reply = eval(&mut timed, &format!("local t = {{'{constants}'}}"));
    assert!(reply.contains("compiling took too long"), "{reply:.200}");
    assert_eq!(eval(&mut timed, "return 1"), ":1¶");
}

#[test]
fn a_script_may_use_undeclared_keys_and_large_inputs() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, OPTIONS);

    // The clock stands still while a script waits. The next script gets other random numbers.
    let time = "local before = table.concat(redis.call('time')) redis.call('get', 'other') \
                return before == table.concat(redis.call('time'))";
    assert_eq!(eval(&mut redis, time), ":1¶");
    let random = "return tostring(math.random())";
    assert_ne!(eval(&mut redis, random), eval(&mut redis, random));

    let many = "local sum = 0 for i = 1, 2000 do \
                sum = sum + select(2, pcall(redis.call, 'incr', 'n' .. i)) end return sum";
    assert_eq!(eval(&mut redis, many), ":2000¶");
    let in_coroutine = "return coroutine.wrap(function() return redis.call('incr', 'n7') end)()";
    assert_eq!(eval(&mut redis, in_coroutine), ":2¶");

    assert_eq!(
        eval(&mut redis, "return redis.call('incr', KEYS[1]) + #('a'):rep(5e7)"),
        ":50000001¶"
    );
    assert_eq!(ask(&mut redis, &["GET", "key"]), "$1¶1¶");

    let mut arguments =
        vec!["EVAL", "return #ARGV + redis.call('exists', unpack(ARGV, 1, 7980))", "0"];
    arguments.extend(["key"; 10_000]);
    assert_eq!(ask(&mut redis, &arguments), ":17980¶");

    let long = format!("local sum = 0 {} return sum", "sum = sum + 1 ".repeat(2_000));
    assert_eq!(eval(&mut redis, &long), ":2000¶");
}

#[test]
fn each_script_of_a_pipeline_has_its_own_time() {
    let (_cluster, _sidecar, mut redis) = start_connected(1, &[]);
    let limiter = "EVAL \"local now = redis.call('time') \
                   return redis.call('sadd', KEYS[1], now[1] .. now[2])\" 1 calls";
    assert_eq!(
        redis.pipeline(&[limiter; 100]),
        vec![redis_protocol::resp2::types::OwnedFrame::Integer(1); 100]
    );
}
