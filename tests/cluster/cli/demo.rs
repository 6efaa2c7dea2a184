//! `tandem demo`.
//!
//! Goal: the printed instructions work, `--dir` keeps the data, no file of the user is changed, and
//! no process or temporary file remains however the demo ends.
//! Method: run the binary with a private `TMPDIR`, and search /proc for processes that use it.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use rustix::process::{Signal, kill_process_group};
use serde_json::Value;
use tandem_local::ports;
use tempfile::TempDir;

use crate::cluster::harness::background::Background;
use crate::cluster::harness::{BINARY, Finished, RECOVERY_TIMEOUT, metrics, wait};

/// A working directory, which is also `TMPDIR`, and free ports.
struct Workstation {
    directory: TempDir,
    port: u16,
    redis_port: u16,
}

impl Workstation {
    fn new() -> Workstation {
        let port = ports::consecutive(10).expect("free ports");
        let directory = tempfile::tempdir().expect("a directory");
        Workstation { directory, port, redis_port: port + 9 }
    }

    /// Starts a demo as a terminal does: in its own process group, and with SIGHUP not ignored.
    fn demo(&self, arguments: &[&str]) -> Background {
        let (port, redis_port) = (self.port.to_string(), self.redis_port.to_string());
        let mut command = Command::new("env");
        command.args(["--default-signal=HUP", BINARY, "demo", "--port", &port]);
        command.args(["--redis-port", &redis_port]).args(arguments).process_group(0);
        command.current_dir(&self.directory).env("TMPDIR", self.directory.path());
        // The settings of another cluster.
        command.env("TANDEM_CONFIG", "/missing").env("TANDEM_AS", "nobody");
        command.env("TANDEM_STATE", "/dev/null").env("TANDEM_ID", "7");
        Background::start(&mut command)
    }

    /// Runs a script in which `tandem` is the binary, and returns its output.
    fn shell(&self, script: &str) -> String {
        let script = format!("set -e; tandem() {{ \"$0\" --timeout 1m \"$@\"; }}\n{script}");
        let mut command = Command::new("bash");
        command.args(["-c", &script, BINARY]).current_dir(&self.directory);
        Finished::run(&mut command).assert_code(0).stdout
    }

    fn refused(&self, arguments: &[&str], messages: &[&str]) {
        let mut demo = self.demo(arguments);
        for message in messages {
            demo.stderr.until(message);
        }
        assert_eq!(demo.exit_code(), Some(2));
    }

    fn files(&self) -> usize {
        fs::read_dir(&self.directory).expect("it exists").count()
    }

    /// The command lines that mention the directory.
    fn processes(&self) -> Vec<String> {
        let directory = self.directory.path().to_str().expect("text");
        let entries = fs::read_dir("/proc").expect("it is mounted").flatten();
        let lines = entries.filter_map(|it| fs::read_to_string(it.path().join("cmdline")).ok());
        lines.filter(|it| it.contains(directory)).collect()
    }
}

#[test]
fn the_instructions_work_and_ctrl_c_leaves_nothing() {
    let machine = Workstation::new();
    let mut demo = machine.demo(&[]);
    let text = demo.stdout.until("Press Ctrl-C");
    assert!(text.contains(&format!("http://127.0.0.1:{}/", machine.port)), "{text}");
    let password = text.split_once("  Redis    redis://demo:").and_then(|it| it.1.split_once('@'));
    let (password, address) = password.expect("a URL");
    assert!(address.starts_with(&format!("127.0.0.1:{}\n", machine.redis_port)), "{text}");
    assert_eq!(metrics::http(machine.port, "GET", "/").expect("the console").0, 200);

    let starts = ["  unset ", "  export ", "  tandem ", "  kill "];
    let is_command = |it: &&str| starts.map(|start| it.starts_with(start));
    let commands: Vec<&str> = text.lines().filter(|it| is_command(it).contains(&true)).collect();
    // The other terminal has variables that the demo's own environment lacks.
    let other = "export TANDEM_ENDPOINTS=127.0.0.1:1 TANDEM_KEY=missing TANDEM_AS=nobody";
    assert!(machine.shell(&format!("{other}\n{}", commands.join("\n"))).contains("hello"));
    let mut redis = TcpStream::connect((Ipv4Addr::LOCALHOST, machine.redis_port)).expect("open");
    write!(redis, "AUTH {password}\r\nSTRLEN greeting\r\n").expect("it reads");
    assert_eq!(BufReader::new(redis).lines().nth(1).expect("a reply").expect("text"), ":5");
    demo.stderr.until("server-1 exited (signal: 9");
    demo.stderr.until("server-1 restarted");

    kill_process_group(demo.id(), Signal::INT).expect("the group exists");
    assert_eq!(demo.exit_code(), Some(0));
    assert_eq!((machine.files(), machine.processes()), (0, Vec::new()));
}

#[test]
fn the_console_survives_the_active_one_of_three_metaservers() {
    let machine = Workstation::new();
    let mut demo = machine.demo(&["--metaservers", "3"]);
    let text = demo.stdout.until("Press Ctrl-C");
    let command = |start| text.lines().find(|it| it.starts_with(start)).expect("an instruction");
    let active = || {
        wait::until("a console with an active metaserver", RECOVERY_TIMEOUT, || {
            let response = metrics::http(machine.port, "GET", "/console.json");
            let (_, body) = response.map_err(|error| error.to_string())?;
            let shown: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
            let mut all = shown["metaservers"].as_array().into_iter().flatten();
            all.find(|it| it["state"] == "active").map(|it| it["process"].clone()).ok_or(body)
        })
    };
    let before = active();
    machine.shell(&format!("{}\n{}", command("  export "), command("  kill -9 $(")));
    demo.stderr.until("exited (signal: 9");
    assert_ne!(active(), before);
    demo.signal(Signal::TERM);
    assert_eq!(demo.exit_code(), Some(0));
}

#[test]
fn a_directory_keeps_the_data_through_any_stop() {
    let mut machine = Workstation::new();
    let options = ["--dir", "it's kept"];
    let start = |machine: &Workstation| {
        let mut demo = machine.demo(&options);
        demo.stdout.until("  export ");
        let export = format!("export {}", demo.stdout.until("\n"));
        (demo, export)
    };
    let (mut demo, export) = start(&machine);
    assert_eq!(machine.shell(&format!("{export}; tandem incr starts")), "1\n");
    machine.refused(&options, &["another demo is running"]);
    demo.signal(Signal::TERM);
    assert_eq!(demo.exit_code(), Some(0));
    assert_eq!(machine.processes(), [""; 0]);

    let (mut demo, export) = start(&machine);
    assert_eq!(machine.shell(&format!("{export}; tandem incr starts")), "2\n");
    demo.signal(Signal::KILL);
    wait::until("no process", RECOVERY_TIMEOUT, || match machine.processes() {
        left if left.is_empty() => Ok(()),
        left => Err(format!("{left:?}")),
    });
    assert_eq!(demo.exit_code(), None);

    let Workstation { port, redis_port, .. } = Workstation::new();
    (machine.port, machine.redis_port) = (port, redis_port);
    let mut demo = machine.demo(&["--dir", "it's kept", "-o", "json"]);
    let ready: Value = serde_json::from_str(&demo.stdout.until("\n")).expect("JSON");
    assert_eq!(ready["console"], format!("http://127.0.0.1:{port}/"));
    assert_eq!(machine.shell(&format!("{export}; tandem incr starts")), "3\n");
}

#[test]
fn a_hangup_during_the_startup_leaves_nothing() {
    let machine = Workstation::new();
    let mut demo = machine.demo(&[]);
    wait::until("a first process", RECOVERY_TIMEOUT, || {
        machine.processes().pop().ok_or_else(|| demo.stderr.text())
    });
    demo.signal(Signal::HUP);
    assert_eq!(demo.exit_code(), Some(0));
    assert_eq!((machine.files(), machine.processes()), (0, Vec::new()));
}

#[test]
fn all_ports_in_use_are_reported() {
    let machine = Workstation::new();
    let (udp, tcp) = (machine.port + 3, machine.redis_port);
    let _sockets = wait::until("the ports", RECOVERY_TIMEOUT, || {
        let both = UdpSocket::bind((Ipv4Addr::LOCALHOST, udp))
            .and_then(|it| Ok((it, TcpListener::bind((Ipv4Addr::LOCALHOST, tcp))?)));
        both.map_err(|error| error.to_string())
    });
    let (udp, tcp) = (format!("UDP port {udp} is in use"), format!("TCP port {tcp} is in use"));
    machine.refused(&[], &[&udp, &tcp, "--port and --redis-port"]);
    assert_eq!(machine.files(), 0);
}

#[test]
fn the_files_of_the_user_are_never_changed() {
    let machine = Workstation::new();
    let snapshot = || machine.shell("find . -type f -exec cksum {} + | sort");
    let refused = |message| {
        let before = snapshot();
        machine.refused(&["--dir", "."], &[message]);
        assert_eq!(snapshot(), before);
    };
    machine.shell("tandem example-config --port 1000 > cluster.toml");
    refused("not from a demo");
    machine.refused(&["--dir", "cluster.toml"], &["is not a directory"]);
    machine.shell("touch demo.lock");
    refused("the file was edited");
    machine.shell(&format!("tandem example-config --port {} > cluster.toml", machine.port));
    refused("remove `spawn = true`");
    machine.shell("sed -i /^spawn/d cluster.toml");
    refused("needs a [metrics] section");
    machine.shell(r#"printf '[metrics]\nlisten = "0.0.0.0:1000"\n' >> cluster.toml"#);
    refused("only on loopback");
}
