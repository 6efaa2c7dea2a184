//! `tandem lock` and the processes of its command.
//!
//! Goal: no process of a command runs once its lock is free, whichever process is signalled or
//! stopped, and a command at a terminal behaves as it does without the lock.
//! Method: shell scripts print their process ids and wait for input or for a signal. A contender
//! takes the lock and checks that those processes are gone.

use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tandem::client::Session;
use tandem_local::{CLIENT, Role};
use tandem_protocol::types::ServerId;

use crate::cluster::harness::background::Background;
use crate::cluster::harness::{BINARY, TestCluster, one_server, pause, served, wait};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A TTL that outlasts every test, and a TTL that a test waits out.
const LONG: &str = "10m";
const SHORT: &str = "3s";

/// Prints the PIDs of the keeper, the command, a child, and a child in a separate session. `sleep`
/// limits how long the processes of a failed test survive.
const TREE: &str =
    "sh -c 'sleep 100 & a=$!; setsid sleep 100 & echo $0 $a $!; wait' \"$PPID $$\"; :";

struct Fixture {
    cluster: TestCluster,
    session: Session,
}

impl Fixture {
    fn start() -> Fixture {
        let (cluster, client) = TestCluster::start_with_client(&one_server(16));
        Fixture { session: client.session().with_timeout(TIMEOUT), cluster }
    }

    /// Starts `tandem lock` without a terminal and without core dumps, whatever the tests inherit.
    fn lock_with(&self, launcher: &str, options: &[&str], script: &str) -> Background {
        let tandem = self.cluster.client(CLIENT);
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(format!("ulimit -c 0; exec setsid env --default-signal {launcher} \"$@\""));
        command.args(["sh", BINARY]).args(tandem.get_args()).arg("lock").args(options);
        Background::start(command.args(["--", "sh", "-c", script]))
    }

    fn lock(&self, name: &str, ttl: &str, script: &str) -> Background {
        self.lock_with("", &[name, "--ttl", ttl], script)
    }

    fn is_taken(&self, name: &str) -> bool {
        served(self.session.get(name.to_owned())).item.is_some()
    }

    /// Takes the lock as the next holder, and asserts that none of `processes` is running.
    fn succeed(&self, name: &str, processes: &[Pid]) {
        served(self.session.lock(name.to_owned(), "next", TIMEOUT));
        assert_stopped(processes, name);
    }

    fn until_renewed(&self, name: &str, times: usize) {
        let left = || super::ttl(&self.session, name);
        for _ in 0..times {
            let mut last = left();
            wait::until("a renewal", TIMEOUT, || {
                let before = std::mem::replace(&mut last, left());
                if last > before { Ok(()) } else { Err("none yet".to_owned()) }
            });
        }
    }
}

/// The process ids in the next line of output.
fn ids(holder: &mut Background) -> Vec<Pid> {
    let id = |word: &str| word.parse().ok().and_then(Pid::from_raw).expect("a process id");
    holder.stdout.until("\n").split_whitespace().map(id).collect()
}

/// A field of /proc/PID/stat, counted from the state; none if the process is gone.
fn stat(process: Pid, field: usize) -> Option<String> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(field).map(str::to_owned)
}

fn runs(process: Pid) -> bool {
    stat(process, 0).is_some_and(|state| state != "Z")
}

fn assert_stopped(processes: &[Pid], case: &str) {
    let running: Vec<_> = processes.iter().filter(|it| runs(**it)).collect();
    assert!(running.is_empty(), "{case}: {running:?} of {processes:?} still run");
}

#[test]
fn a_signal_stops_every_process_before_the_lock_is_released() {
    let fixture = Fixture::start();
    for (signal, code) in
        [(Signal::TERM, Some(143)), (Signal::HUP, Some(129)), (Signal::KILL, None)]
    {
        let name = format!("signal-{}", signal.as_raw());
        let mut holder = fixture.lock(&name, LONG, TREE);
        let processes = ids(&mut holder);
        let group = stat(processes[1], 2).expect("the command runs");
        for other in [holder.id(), processes[0], processes[1]] {
            assert_ne!(group, other.to_string(), "a separate group with another leader");
        }
        holder.signal(signal);
        fixture.succeed(&name, &processes[1..]);
        assert_eq!(holder.exit_code(), code);
    }
    // Shells start background processes with these signals ignored, so this child runs in the
    // foreground.
    for signal in [Signal::INT, Signal::QUIT] {
        let name = format!("signal-{}", signal.as_raw());
        let mut holder = fixture.lock(&name, LONG, "env sh -c 'echo $$; read line'; :");
        let processes = ids(&mut holder);
        holder.signal(signal);
        fixture.succeed(&name, &processes);
        assert_eq!(holder.exit_code(), Some(128 + signal.as_raw()));
    }
}

#[test]
fn the_lock_is_renewed_until_the_last_process_has_exited() {
    let fixture = Fixture::start();
    let child =
        "trap 'echo stopping; read line <&3; exit' TERM; echo $$; while :; do sleep 0.1; done";
    let mut holder = fixture.lock(
        "job",
        "4s",
        &format!("exec 3<&0; sh -c \"{}\"; :", child.replace('$', "\\$")),
    );
    let processes = ids(&mut holder);
    holder.signal(Signal::TERM);
    holder.stdout.until("stopping");
    fixture.until_renewed("job", 2);
    assert!(runs(processes[0]));
    holder.write("finish\n");
    assert_eq!(holder.exit_code(), Some(143));
    assert!(!fixture.is_taken("job"));
}

#[test]
fn a_background_process_keeps_the_lock_and_a_daemon_does_not() {
    let fixture = Fixture::start();
    let script = "exec 3<&0; setsid sleep 100 & d=$!; (read line <&3) & echo $$ $d; exit 7";
    let mut holder = fixture.lock("job", "4s", script);
    let processes = ids(&mut holder);
    fixture.until_renewed("job", 1);
    holder.write("finish\n");
    assert_eq!(holder.exit_code(), Some(7));
    assert!(!fixture.is_taken("job") && runs(processes[1]));
    kill_process(processes[1], Signal::KILL).expect("the process runs");
}

#[test]
fn a_command_that_ignores_sigterm_is_killed_whichever_process_fails() {
    let fixture = Fixture::start();
    let case = |name: &str, fault: &(dyn Fn(&Background, Pid) + Sync), code: Option<i32>| {
        let mut holder = fixture.lock(name, SHORT, &format!("trap '' TERM; {TREE}"));
        let processes = ids(&mut holder);
        fault(&holder, processes[0]);
        fixture.succeed(name, &processes[1..]);
        assert_eq!(holder.exit_code(), code, "{name}");
    };
    let to_keeper = |signal| {
        move |_: &Background, keeper| kill_process(keeper, signal).expect("the process runs")
    };
    std::thread::scope(|scope| {
        scope.spawn(|| case("supervisor killed", &|it, _| it.signal(Signal::KILL), None));
        scope.spawn(|| case("keeper killed", &to_keeper(Signal::KILL), Some(4)));
        scope.spawn(|| case("keeper stopped", &to_keeper(Signal::STOP), Some(137)));
    });
}

#[test]
fn a_command_is_stopped_when_the_cluster_does_not_answer() {
    let fixture = Fixture::start();
    let polite = "trap 'exit 0' TERM; echo $$; while :; do sleep 0.1; done";
    let mut polite = fixture.lock("polite", "4s", polite);
    let mut deaf = fixture.lock("deaf", SHORT, &format!("trap '' TERM; {TREE}"));
    let processes = [ids(&mut polite), ids(&mut deaf)].concat();
    let config = fixture.cluster.config().path();
    let server = fixture.cluster.process(Role::Server(ServerId(1))).expect("the process runs");
    pause(server, config);
    assert_eq!((polite.exit_code(), deaf.exit_code()), (Some(4), Some(137)));
    polite.stderr.until("could not be renewed");
    wait::until("the exit of all processes", TIMEOUT, || {
        processes.iter().find(|it| runs(**it)).map_or(Ok(()), |it| Err(format!("{it} runs")))
    });
    // An unavailable cluster must not be reported as a held lock.
    let mut late =
        fixture.lock_with("", &["free", "--wait", "0s", "--timeout", "200ms"], "echo ran");
    assert_eq!(late.exit_code(), Some(3));
    server.resume(config).expect("it is paused");
}

#[test]
fn a_command_is_stopped_when_its_key_is_replaced() {
    let fixture = Fixture::start();
    let mut holder = fixture.lock("job", "4s", TREE);
    let processes = ids(&mut holder);
    let value = served(fixture.session.get("job")).item.expect("held").value;
    served(fixture.session.put("job", value));
    assert_eq!(holder.exit_code(), Some(143));
    holder.stderr.until("the lock is lost");
    assert_stopped(&processes, "replaced");
    assert!(fixture.is_taken("job"), "the former holder deleted the key");
}

#[test]
fn a_contender_tries_once_or_reports_why_it_waits() {
    let fixture = Fixture::start();
    let once = |name| fixture.lock_with("", &[name, "--wait", "0s"], "exit 9");
    assert_eq!(once("free").exit_code(), Some(9));
    served(fixture.session.put("deploy", "a secret"));
    let mut refused = once("deploy");
    assert_eq!(refused.exit_code(), Some(1));
    refused.stderr.until("without a TTL");

    let [mut interrupted, mut patient] = [(); 2].map(|()| fixture.lock("deploy", LONG, "exit 9"));
    interrupted.stderr.until("without a TTL");
    interrupted.signal(Signal::TERM);
    assert_eq!(interrupted.exit_code(), Some(3));
    let mut bereft = fixture.lock("deploy", LONG, "exit 9");
    bereft.stderr.until("without a TTL");
    let children = format!("/proc/{0}/task/{0}/children", bereft.id());
    let keeper = std::fs::read_to_string(children).expect("the process runs").trim().parse().ok();
    kill_process(keeper.and_then(Pid::from_raw).expect("a keeper"), Signal::KILL)
        .expect("the process runs");
    assert_eq!(bereft.exit_code(), Some(4));
    bereft.stderr.until("has died");
    patient.stderr.until("without a TTL");
    served(fixture.session.delete("deploy"));
    assert_eq!(patient.exit_code(), Some(9));
    assert!(!patient.stderr.text().contains("secret"));
}

/// A contender that stayed in the queue would be granted the lock for ten minutes.
#[test]
fn a_contender_that_gives_up_leaves_the_queue() {
    let fixture = Fixture::start();
    served(fixture.session.put("job", "data"));
    let mut interrupted = fixture.lock("job", LONG, "exit 9");
    interrupted.stderr.until("waiting");
    let mut impatient = fixture.lock_with("", &["job", "--ttl", LONG, "--wait", "100ms"], "exit 9");
    assert_eq!(impatient.exit_code(), Some(1));
    let mut patient = fixture.lock("job", LONG, "exit 9");
    patient.stderr.until("waiting");
    interrupted.signal(Signal::INT);
    assert_eq!(interrupted.exit_code(), Some(3));
    served(fixture.session.delete("job"));
    assert_eq!(patient.exit_code(), Some(9));
}

#[test]
fn sighup_stays_ignored_under_nohup() {
    let fixture = Fixture::start();
    let script = "trap 'exit 8' INT; kill -HUP $$; echo ready; while :; do sleep 0.1; done";
    let mut holder = fixture.lock_with("nohup", &["job", "--ttl", LONG], script);
    holder.stdout.until("ready");
    holder.signal(Signal::HUP);
    holder.signal(Signal::INT);
    assert_eq!(holder.exit_code(), Some(8));
}

#[test]
fn an_ignored_sigint_stays_ignored() {
    let fixture = Fixture::start();
    let mut holder = fixture.lock_with("env --ignore-signal=INT", &["job"], "kill -INT $$; exit 8");
    assert_eq!(holder.exit_code(), Some(8));
}

#[test]
fn a_command_may_start_a_session_or_signal_its_group() {
    let fixture = Fixture::start();
    let mut holder = fixture.lock("job", "4s", "exec setsid sh -c 'echo ready; read line; exit 7'");
    holder.stdout.until("ready");
    fixture.until_renewed("job", 1);
    holder.write("finish\n");
    assert_eq!(holder.exit_code(), Some(7));
    assert_eq!(fixture.lock("job", LONG, "kill -KILL 0").exit_code(), Some(137));
}

/// A Perl program that prints a line for each SIGTERM, and exits when it has input.
const COUNTER: &str = r#"$| = 1;
$SIG{TERM} = sub { print "TERM\n" };
print "ready\n";
1 until select(my $input = "\x01", undef, undef, 0.1) > 0;
print "end\n";"#;

#[test]
fn a_forwarded_signal_arrives_once() {
    let fixture = Fixture::start();
    let counter = fixture.cluster.directory().join("counter.pl");
    std::fs::write(&counter, COUNTER).expect("the write succeeds");
    let job = format!("perl '{}'", counter.display());
    let config = fixture.cluster.config().path().display();
    let cases = [
        ("plain", format!("exec {job}")),
        ("foreground", format!("{job}; :")),
        ("trap", format!("trap : TERM; {job}; :")),
        ("background", format!("exec 3<&0; {job} <&3 & wait")),
        ("wrapper", format!("exec 3<&0; trap 'sleep 0.1; kill $!' TERM; {job} <&3 & wait; wait")),
        ("nested", format!("exec '{BINARY}' --config '{config}' lock inner -- {job}")),
    ];
    let fixture = &fixture;
    std::thread::scope(|scope| {
        for (name, script) in &cases {
            scope.spawn(move || {
                let mut holder = fixture.lock(name, "4s", script);
                holder.stdout.until("ready");
                holder.signal(Signal::TERM);
                holder.stdout.until("TERM");
                fixture.until_renewed(name, 2);
                holder.write("finish\n");
                assert_eq!(holder.stdout.until("end").trim(), "", "{name}");
                assert!(holder.exit_code().is_some() && !fixture.is_taken(name), "{name}");
            });
        }
    });
}

/// `script` (util-linux) gives an interactive shell a terminal, and types into it.
#[test]
fn job_control_works_at_a_terminal() {
    let fixture = Fixture::start();
    let job = fixture.cluster.directory().join("job");
    let script = "trap 'echo interrupted' INT; echo \"pid=$$.\"\n\
                  while :; do read line && echo \"got $line\"; [ \"$line\" = end ] && exit 7; done";
    std::fs::write(&job, script).expect("the write succeeds");
    let mut command = Command::new("env");
    command.args(["--default-signal", "script", "--quiet", "--return", "--command"]);
    command.args(["bash --norc --noediting +o history -i", "/dev/null"]);
    command.env("TANDEM_CONFIG", fixture.cluster.config().path());
    let mut terminal = Background::start(command.env("BINARY", BINARY).env("JOB", &job));
    let mut type_in = |text: &str, answer: &str| {
        terminal.write(text);
        terminal.stdout.until(answer)
    };
    type_in("\"$BINARY\" lock job --ttl 4s -- sh \"$JOB\"\n", "pid=");
    let process = type_in("", ".").parse().ok().and_then(Pid::from_raw).expect("a process id");
    assert_eq!(stat(process, 2), stat(process, 5), "it is in the foreground process group");
    type_in("one\n", "got one");
    type_in("\x03", "interrupted");
    type_in("\x1a", "Stopped");
    fixture.until_renewed("job", 2);
    assert_eq!(stat(process, 0).as_deref(), Some("T"));
    type_in("fg; echo \"code $?\"\n", "lock job");
    type_in("two\n", "got two");
    type_in("end\n", "code 7");
    // These commands leave the foreground process group.
    for launcher in ["timeout 100", "setsid"] {
        let job = "sh -c 'echo started $((6 * 7)); exec sleep 100'";
        type_in(&format!("\"$BINARY\" lock job -- {launcher} {job}\n"), "started 42");
        type_in("\x03", "^C");
        type_in("echo \"code $?\"\n", "code 130");
    }
    assert_eq!(terminal.stdout.text().matches("interrupted").count(), 1);
    assert!(!fixture.is_taken("job"));
}
