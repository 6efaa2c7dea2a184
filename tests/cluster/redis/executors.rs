//! Goal: a script in one key set costs one request from any number of sidecars, and runs exactly
//! once in a sandboxed process whose failure affects nothing else (rule 68).
//! Method: the servers' counters, and signals to their executors.

use std::fs;
use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame::{Array, Integer};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use tandem_local::{CLIENT, ClusterSpec, Role, key_in};
use tandem_protocol::types::{KeySet, ServerId};

use super::{Sidecar, assert_error, ok, start_with_metrics, text};
use crate::cluster::harness::{TestCluster, metrics, one_server, wait};
use crate::cluster::monitoring::start_monitored;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Adds a job as a queue library does: it names a key after a counter, and uses collections.
const ADD: &str = "local id = redis.call('incr', KEYS[1]) \
    redis.call('hset', 'job:' .. id, 'data', ARGV[1]) \
    redis.call('xadd', KEYS[3], '*', 'job', id) \
    return redis.call('lpush', KEYS[2], id)";

const INCR: &str = "return redis.call('incr', KEYS[1])";

/// A cluster with one server, its sidecar, and the port of the server's metrics.
fn start(spec: ClusterSpec) -> (TestCluster, Sidecar, u16) {
    start_with_metrics(spec, &["--timeout", "60s"])
}

fn counter(port: u16, name: &str) -> i64 {
    metrics::metric(port, &format!("tandem_{name}")).expect("the server has the counter") as i64
}

fn scripts(port: u16, result: &str) -> i64 {
    counter(port, &format!("scripts_total{{result=\"{result}\"}}"))
}

/// The child processes of the only server.
fn executors(cluster: &TestCluster) -> Vec<i32> {
    let server = cluster.process(Role::Server(ServerId(1))).expect("the server runs").pid;
    let is_child = |pid: &i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains(&format!("\nPPid:\t{server}\n")) && !status.contains("(zombie)")
    };
    let names = fs::read_dir("/proc").expect("/proc is mounted").flatten();
    names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_child).collect()
}

fn signal(processes: &[i32], signal: Signal) {
    for &pid in processes {
        // The server may have killed the process.
        let _ = kill_process(Pid::from_raw(pid).expect("it is positive"), signal);
    }
}

#[test]
fn a_script_takes_one_request_from_any_number_of_sidecars() {
    const JOBS: i64 = 20;
    let (cluster, _, meta) = start_monitored(one_server(4));
    let port = meta + 1;
    let options = ["--timeout", "60s", "--resp-database", "1"];
    let sidecars = ["a", "b", "c"].map(|name| Sidecar::start_named(&cluster, name, &options));
    let mut connections = Vec::from_iter(sidecars.iter().cycle().take(6).map(Sidecar::connect));
    let counts = || {
        let requests = counter(port, "requests_total{operation=\"batch\"}");
        [requests, scripts(port, "finished"), counter(port, "answers_total{outcome=\"mismatch\"}")]
    };
    let (jobs, mut added) = (JOBS * connections.len() as i64, 0);
    // The first round loads the script, and a busy machine can make a primary decline one.
    wait::until("a round with one request for each job", TIMEOUT, || {
        let before = counts();
        std::thread::scope(|scope| {
            for redis in &mut connections {
                let add = ["EVAL", ADD, "3", "id", "wait", "events", "data"];
                scope.spawn(move || (0..JOBS).for_each(|_| drop(redis.ask(&add))));
            }
        });
        added += jobs;
        let used = Vec::from_iter(counts().iter().zip(before).map(|(now, before)| now - before));
        if used == [jobs, jobs, 0] { Ok(()) } else { Err(format!("{used:?}")) }
    });
    let lengths = connections[0].pipeline(&["LLEN wait", "XLEN events", "DBSIZE"]);
    assert_eq!(lengths, [Integer(added), Integer(added), Integer(added + 3)]);
}

#[test]
fn an_executor_has_no_files_and_its_death_loses_no_call() {
    let (cluster, sidecar, port) = start(one_server(1));
    let (mut redis, mut count) = (sidecar.connect(), 0);
    let incr = ["EVAL", INCR, "1", "counter"];
    let server = cluster.process(Role::Server(ServerId(1))).expect("the server runs");
    wait::until("the crash of an executor that has a script", TIMEOUT, || {
        count += 1;
        assert_eq!(redis.ask(&incr), Integer(count));
        let stopped = executors(&cluster);
        signal(&stopped, Signal::STOP);
        let requests = || counter(port, "requests_total{operation=\"batch\"}");
        let before = requests();
        redis.send(&incr);
        wait::until("the request", TIMEOUT, || {
            (requests() > before).then_some(()).ok_or("none".into())
        });
        signal(&stopped, Signal::KILL);
        count += 1;
        assert_eq!(redis.receive(), Integer(count));
        (scripts(port, "crashed") > 0).then_some(()).ok_or("no crash yet".into())
    });
    assert_eq!(cluster.process(Role::Server(ServerId(1))).ok(), Some(server));

    let is_sandboxed = |pid: &i32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains("\nSeccomp:\t2\n") && status.contains("\nNoNewPrivs:\t1\n")
    };
    let finished = scripts(port, "finished");
    let pid = wait::until("a new executor", TIMEOUT, || {
        redis.ask(&incr);
        let has_run = scripts(port, "finished") > finished;
        executors(&cluster).into_iter().find(|it| has_run && is_sandboxed(it)).ok_or("none".into())
    });
    // In a container, the kernel would kill the server together with its executor.
    let oom_score = |pid: i32| fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok();
    assert_eq!(oom_score(pid), oom_score(server.pid));
    assert_eq!(fs::read(format!("/proc/{pid}/environ")).expect("it runs"), b"");
    for file in fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").flatten() {
        let target = fs::read_link(file.path()).expect("it is open").display().to_string();
        assert!(target == "/dev/null" || target.starts_with("socket:"), "{target}");
    }
}

#[test]
fn a_declined_script_takes_effect_once_in_the_sidecar() {
    let (_cluster, sidecar, port) = start(one_server(2));
    let mut redis = sidecar.connect();
    let [own, other] = [0, 1].map(|set| key_in(KeySet(set), 2, "k"));
    let (mut count, mut variant) = (0, 0);
    for (rest, result) in [
        ("redis.call('get', ARGV[1])", "other_key_set"),
        ("redis.call('publish', KEYS[1], 'message')", "unsupported"),
        ("redis.call('dbsize')", "unsupported"),
        ("local large = string.rep('x', 2^25)", "limit"),
        ("while os.clock() - start < 0.2 do end", "limit"),
    ] {
        let before = scripts(port, result);
        wait::until(result, TIMEOUT, || {
            // Each variant is a new script, which the sidecar offers to the primary.
            (count, variant) = (count + 1, variant + 1);
            let script = format!(
                "local n, start = redis.call('incr', KEYS[1]), os.clock() {rest} \
                 return n -- {variant}"
            );
            assert_eq!(redis.ask(&["EVAL", &script, "1", &own, &other]), Integer(count));
            (scripts(port, result) > before).then_some(()).ok_or("not declined".into())
        });
    }
    assert_eq!(redis.ask(&["GET", &own]), text(&count.to_string()));

    // The offers of a script that is always declined become rare.
    let (script, before) = ("return redis.call('get', ARGV[1])", scripts(port, "other_key_set"));
    (0..100).for_each(|_| drop(redis.ask(&["EVAL", script, "1", &own, &other])));
    assert!(scripts(port, "other_key_set") - before <= 7);
}

#[test]
fn a_failed_command_ends_its_script_although_its_reply_is_discarded() {
    const SCRIPT: &str = "redis.call('rpush', KEYS[1], 'first')
        redis.pcall('incr', KEYS[1])
        pcall(function() redis.call('hset', KEYS[1], 'a', 1); redis.call('del', KEYS[1]) end)
        redis.call('rpush', KEYS[1], 'second')
        redis.call('lset', KEYS[1], 7, 'out of range')
        redis.call('del', KEYS[1])";
    let (_cluster, sidecar, port) = start(one_server(1));
    let mut redis = sidecar.connect();
    wait::until("a script that an executor has run twice", TIMEOUT, || {
        let before = [counter(port, "script_mispredictions_total"), scripts(port, "finished")];
        let replies = [redis.ask(&["DEL", "list"]), redis.ask(&["EVAL", SCRIPT, "1", "list"])];
        assert_error(&replies[1], "ERR index out of range script: on @user_script:5.");
        assert_eq!(redis.ask_line("LRANGE list 0 -1"), Array(vec![text("first"), text("second")]));
        let after = [counter(port, "script_mispredictions_total"), scripts(port, "finished")];
        (after == before.map(|count| count + 1)).then_some(()).ok_or(format!("{after:?}"))
    });
}

#[test]
fn time_stands_still_in_an_executor() {
    let (_cluster, sidecar, port) = start(one_server(1));
    let (mut redis, mut variant) = (sidecar.connect(), 0);
    let reply = wait::until("a script that the primary runs", TIMEOUT, || {
        variant += 1;
        let script = format!(
            "local time, start = redis.call('time'), os.clock() \
             local soon = time[1] * 1000 + math.floor(time[2] / 1000) + 5 \
             while os.clock() - start < 0.01 do end \
             redis.call('set', KEYS[1], 1, 'pxat', soon) \
             return {{redis.call('pttl', KEYS[1]), redis.call('pexpiretime', KEYS[1]) - soon}} \
             -- {variant}"
        );
        let (before, reply) = (scripts(port, "finished"), redis.ask(&["EVAL", &script, "1", "k"]));
        (scripts(port, "finished") > before).then_some(reply).ok_or("declined".into())
    });
    assert_eq!(reply, Array(vec![Integer(5), Integer(0)]));
}

#[test]
fn an_empty_result_does_not_change_a_missing_destination() {
    let (_cluster, sidecar, _) = start(one_server(1));
    let (mut watcher, mut writer) = (sidecar.connect(), sidecar.connect());
    for command in ["SINTERSTORE d a b", "ZUNIONSTORE d 1 a", "BITOP OR d a"] {
        assert_eq!(watcher.ask(&["WATCH", "d"]), ok());
        assert_eq!(writer.pipeline(&[command]), [Integer(0)]);
        let replies = watcher.pipeline(&["MULTI", "EXISTS d", "EXEC"]);
        assert_eq!(replies[2], Array(vec![Integer(0)]), "{command}");
    }
}

#[test]
fn an_undeclared_key_needs_its_own_permission() {
    let access = format!("\n[access]\n{CLIENT} = {{ write = [\"app/\"], read = [\"shared/\"] }}");
    let (_cluster, sidecar, _) = start(ClusterSpec { settings: vec![access], ..one_server(1) });
    let mut redis = sidecar.connect();
    assert_eq!(redis.ask(&["SET", "app/n", "0"]), ok());
    let script = "return {redis.call('incr', KEYS[1]), redis.call(unpack(ARGV))}";
    let mut run =
        |command: &[&str]| redis.ask(&[&["EVAL", script, "1", "app/n"], command].concat());
    assert_error(&run(&["get", "secret"]), "NOPERM");
    assert_error(&run(&["set", "shared/a", "1"]), "NOPERM");
    assert_eq!(run(&["exists", "shared/a"]), Array(vec![Integer(1), Integer(0)]));
    let read = ["EVAL", "return redis.call('exists', KEYS[1])", "1", "shared/a"];
    assert_eq!(redis.ask(&read), Integer(0));
}

#[test]
fn the_writes_of_a_script_count_against_the_rate_limit() {
    let access = format!("\n[access]\n{CLIENT} = {{ write = [\"\"], bytes = \"1KiB\" }}");
    let (cluster, sidecar, port) = start(ClusterSpec { settings: vec![access], ..one_server(1) });
    let mut redis = sidecar.connect();
    let script = "return redis.call('set', KEYS[1], string.rep('x', 2^19))";
    assert_eq!(redis.ask(&["EVAL", script, "1", "k"]), ok());
    assert_eq!(scripts(port, "finished"), 1);
    // The client has used its allowance of eight minutes.
    let impatient = Sidecar::start_named(&cluster, "impatient", &["--timeout", "1s"]);
    assert_error(&impatient.connect().ask(&["EXISTS", "k"]), "TRYAGAIN");
}

#[test]
fn a_server_without_executors_starts_no_process() {
    let settings = vec!["script_executors = 0".to_owned()];
    let (cluster, sidecar, port) = start(ClusterSpec { settings, ..one_server(1) });
    let (mut redis, mut count) = (sidecar.connect(), 0);
    wait::until("a declined script", TIMEOUT, || {
        count += 1;
        assert_eq!(redis.ask(&["EVAL", INCR, "1", "counter"]), Integer(count));
        (scripts(port, "unavailable") > 0).then_some(()).ok_or("none".into())
    });
    assert_eq!(executors(&cluster), [0; 0]);
}

#[test]
fn scripts_keep_the_cpu_affinity_that_an_operator_sets() {
    let (cluster, sidecar, _) = start(one_server(1));
    let mut redis = sidecar.connect();
    let server = cluster.process(Role::Server(ServerId(1))).expect("the server runs").pid;
    let threads = || {
        let all = fs::read_dir(format!("/proc/{server}/task")).expect("it runs").flatten();
        all.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
    };
    let (all, mut one) = (sched_getaffinity(None).expect("a mask"), CpuSet::new());
    one.set(sched_getcpu());
    let script = "for _ = 1, 200 do redis.call('get', KEYS[1]) end return 0";
    for cpus in [one, all].iter().cycle().take(20) {
        redis.send(&["EVAL", script, "1", "k"]);
        // As with `taskset -a`, the main thread comes first. A thread may have exited.
        threads().for_each(|thread| sched_setaffinity(Some(thread), cpus).unwrap_or(()));
        assert_eq!(redis.receive(), Integer(0));
        let differs = |thread| sched_getaffinity(Some(thread)).is_ok_and(|own| own != *cpus);
        // A change between the worker's check and its pinning is repaired by its unpinning.
        wait::until("the operator's mask", TIMEOUT, || match threads().find(|&it| differs(it)) {
            Some(thread) => Err(format!("{thread:?} has another mask")),
            None => Ok(()),
        });
    }
}
