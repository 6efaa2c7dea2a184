//! Tests of state directories, the spawner and service manager notifications.
//!
//! Goal: a directory has one lock holder, and its files survive restarts. A server's exit is
//! reported exactly once, for children and adopted processes. No process is mistaken for another,
//! or declared dead without proof. A service manager receives all notifications.
//! Method: real processes (`sleep`, `sh`) in temporary directories, killed by PID, and real
//! sockets.

use std::collections::BTreeMap;
use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgid, kill_process};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{ClusterId, Epoch, Incarnation, Member, ServerId};
use tempfile::tempdir;

use super::notify::Watchdog;
use super::spawner::LOG_BYTES_MAX;
use super::state_dir::{LOCK, PROCESS, SPAWNED};
use super::*;

const SERVER: ServerId = ServerId(1);

fn spawner(state: &Path, program: &str, arguments: &[&str]) -> ServerSpawner {
    let launch = ServerLaunchSpec {
        state: state.to_owned(),
        executable: program.into(),
        arguments: arguments.iter().map(Into::into).collect(),
    };
    ServerSpawner::new(BTreeMap::from([(SERVER, launch)]))
}

fn sleeper(state: &Path) -> ServerSpawner {
    spawner(state, "/bin/sleep", &["600"])
}

fn pid(process: u32) -> Pid {
    Pid::from_raw(process.cast_signed()).expect("a valid PID")
}

fn kill(process: u32) {
    kill_process(pid(process), Signal::KILL).expect("the process exists");
}

#[test]
fn a_directory_has_one_holder() {
    let scratch = tempdir().expect("a temporary directory");
    let dir = scratch.path().join("made/on/the/way");
    let held = StateDir::lock(&dir).expect("no process has it");
    let error = StateDir::lock(&dir).expect_err("it is taken");
    let own = std::process::id();
    assert!(matches!(error, StateDirError::InUse { holder: Some(holder), .. } if holder == own));
    assert!(error.to_string().contains("stop that process first"), "{error}");
    drop(held);
    StateDir::lock(&dir).expect("it is free again");
}

#[test]
fn files_of_a_state_directory_survive_a_restart() {
    let scratch = tempdir().expect("a temporary directory");
    let member = Member { server: ServerId(3), incarnation: Incarnation(12) };
    let cluster = ClusterId(std::array::from_fn(|index| 0xf0 | index as u8));
    let known = KnownCluster { cluster, highest_epoch: Epoch(41), format: FormatVersion::V2 };
    let state = StateDir::lock(scratch.path()).expect("free");
    assert_eq!(state.cluster().expect("no file is fine"), None);
    assert_eq!(state.identity().expect("no file is fine"), None);
    state.store_cluster(KnownCluster { highest_epoch: Epoch(1), ..known }).expect("writes");
    state.store_cluster(known).expect("writes again");
    let identity = StoredIdentity { member, memory: Incarnation(7) };
    state.store_identity(identity).expect("writes");
    drop(state);
    let state = StateDir::lock(scratch.path()).expect("free");
    assert_eq!(state.cluster().expect("reads"), Some(known));
    assert_eq!(state.identity().expect("reads"), Some(identity));
}

#[test]
fn the_reset_seed_is_generated_once_and_private() {
    let (scratch, other) =
        (tempdir().expect("a temporary directory"), tempdir().expect("a temporary directory"));
    let state = StateDir::lock(scratch.path()).expect("free");
    let seed = state.reset_seed().expect("the seed is generated");
    drop(state);
    let state = StateDir::lock(scratch.path()).expect("free");
    assert_eq!(state.reset_seed().expect("reads"), seed, "it outlives the process");
    let stranger =
        StateDir::lock(other.path()).expect("free").reset_seed().expect("the seed is generated");
    assert_ne!(stranger, seed, "no two directories share one");
    let file = scratch.path().join("reset-seed");
    let mode = || fs::metadata(&file).expect("the file exists").permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    fs::write(&file, "seed 12\n").expect("writes");
    let again = state.reset_seed().expect("a corrupt seed is replaced");
    assert_eq!((state.reset_seed().expect("reads"), mode()), (again, 0o600));
}

#[test]
fn a_corrupt_file_is_reported_with_its_path() {
    let scratch = tempdir().expect("a temporary directory");
    let state = StateDir::lock(scratch.path()).expect("free");
    let uuid = "00112233-4455-6677-8899-aabbccddeeff";
    let good = format!("cluster {uuid}\nhighest_epoch 2\n");
    let file = scratch.path().join("cluster");
    fs::write(&file, &good).expect("writes");
    assert!(state.cluster().expect("intact").is_some());
    let cases = [
        String::new(),
        good.replace("2\n", "x\n"),
        good.replace("ff\n", "\n"),
        good.replace("-4455", "4455"),
        good.replace("00112233", "+0112233"),
        format!("{good}more\n"),
    ];
    for text in cases {
        fs::write(&file, &text).expect("writes");
        let error = state.cluster().expect_err(&text);
        assert!(matches!(&error, StateDirError::Corrupt { path } if *path == file), "{error}");
    }
    fs::write(&file, [0xff, 0xfe]).expect("writes");
    assert!(matches!(state.cluster(), Err(StateDirError::Corrupt { .. })));
}

#[test]
fn a_process_name_may_contain_spaces_and_parentheses() {
    let stat = "7 (a ) S (b) R 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 9 9";
    assert_eq!(parse_stat(stat), Some(("R", 4242)));
    assert_eq!(parse_stat("7 (short) R 1 2"), None);
    let own = UniqueProcessId::of(std::process::id()).expect("reads").expect("alive");
    assert!(own.handle().expect("reads").is_some());
}

#[tokio::test]
async fn a_child_is_started_once_and_its_exit_is_reported() {
    let scratch = tempdir().expect("a temporary directory");
    let mut spawner = sleeper(scratch.path());
    let process = spawner.start(SERVER).expect("starts");
    assert_eq!(spawner.start(SERVER).expect("runs already"), process);
    assert_eq!(getpgid(Some(pid(process))).expect("alive"), pid(process), "its own group");
    kill(process);
    let exited = spawner.exited().await;
    assert_eq!((exited.server, exited.process), (SERVER, process));
    assert_eq!(exited.status.and_then(|status| status.signal()), Some(9));
    assert!(!Path::new(&format!("/proc/{process}")).exists(), "the child is reaped");
    assert_eq!(spawner.adopt(SERVER).expect("reads"), None);
    let second = spawner.start(SERVER).expect("starts again");
    assert_ne!(second, process);
    kill(second);
    assert_eq!(spawner.exited().await.process, second);
}

#[tokio::test]
async fn a_cancelled_wait_loses_no_exit() {
    let scratch = tempdir().expect("a temporary directory");
    let script = "echo out; echo err >&2; cat; exit 3";
    let mut spawner = spawner(scratch.path(), "/bin/sh", &["-c", script]);
    let process = spawner.start(SERVER).expect("starts");
    let early = tokio::select! {
        biased;
        exited = spawner.exited() => Some(exited),
        () = std::future::ready(()) => None,
    };
    let exited = match early {
        Some(exited) => exited,
        None => spawner.exited().await,
    };
    assert_eq!(exited.process, process);
    assert_eq!(exited.status.and_then(|status| status.code()), Some(3));
    let log = fs::read_to_string(scratch.path().join("server.log")).expect("the log exists");
    assert_eq!(log, "out\nerr\n");
}

#[tokio::test]
async fn a_large_log_is_renamed_at_the_next_start() {
    let scratch = tempdir().expect("a temporary directory");
    let (log, before) = (scratch.path().join("server.log"), scratch.path().join("server.log.1"));
    let size = |path: &Path| fs::metadata(path).map(|it| it.len()).ok();
    let mut spawner = spawner(scratch.path(), "/bin/echo", &["word"]);
    for (bytes, expected) in [
        (LOG_BYTES_MAX, (Some(LOG_BYTES_MAX + 5), None)),
        (LOG_BYTES_MAX + 1, (Some(5), Some(LOG_BYTES_MAX + 1))),
        (LOG_BYTES_MAX + 2, (Some(5), Some(LOG_BYTES_MAX + 2))),
    ] {
        // The file is sparse, so it takes no disk space.
        fs::File::create(&log).and_then(|file| file.set_len(bytes)).expect("writes");
        let process = spawner.start(SERVER).expect("starts");
        assert_eq!(spawner.exited().await.process, process);
        assert_eq!((size(&log), size(&before)), expected, "after {bytes} bytes");
    }
}

#[tokio::test]
async fn a_second_spawner_adopts_a_process_and_reports_its_exit() {
    let scratch = tempdir().expect("a temporary directory");
    let mut first = sleeper(scratch.path());
    let process = first.start(SERVER).expect("starts");
    let mut second = sleeper(scratch.path());
    assert_eq!(second.adopt(SERVER).expect("reads"), Some(process));
    assert_eq!(second.start(SERVER).expect("adopted"), process, "never started twice");
    kill(process);
    let exited = second.exited().await;
    assert_eq!(exited, ServerExitEvent { server: SERVER, process, status: None });
    let mut third = sleeper(scratch.path());
    assert_eq!(third.adopt(SERVER).expect("reads"), None, "dead, though not reaped yet");
    assert_eq!(first.exited().await.process, process);
}

#[tokio::test]
async fn a_reused_pid_is_not_adopted() {
    let scratch = tempdir().expect("a temporary directory");
    let own = UniqueProcessId::of(std::process::id()).expect("reads").expect("alive");
    let mut spawner = sleeper(scratch.path());
    let strangers = [
        UniqueProcessId { started: own.started + 1, ..own.clone() },
        UniqueProcessId { boot: "another".to_owned(), ..own.clone() },
        UniqueProcessId { process: 0, ..own.clone() },
        UniqueProcessId { process: u32::MAX, ..own.clone() },
    ];
    for stranger in strangers {
        stranger.write(&scratch.path().join(SPAWNED)).expect("writes");
        assert_eq!(spawner.adopt(SERVER).expect("reads"), None, "{stranger:?}");
    }
    fs::write(scratch.path().join(PROCESS), [0xff]).expect("writes");
    assert_eq!(spawner.adopt(SERVER).expect("a malformed record is ignored"), None);
    own.write(&scratch.path().join(SPAWNED)).expect("writes");
    assert_eq!(spawner.adopt(SERVER).expect("reads"), Some(own.process));
}

#[tokio::test]
async fn no_second_process_starts_while_the_lock_is_held() {
    let scratch = tempdir().expect("a temporary directory");
    let held = StateDir::lock(scratch.path()).expect("free");
    let mut by_record = sleeper(scratch.path());
    assert_eq!(by_record.start(SERVER).expect("adopts"), std::process::id());
    fs::remove_file(scratch.path().join(PROCESS)).expect("removes");
    let error = sleeper(scratch.path()).start(SERVER).expect_err("an unknown process has it");
    assert!(matches!(error, SpawnError::Held { .. }), "{error}");
    drop(held);
}

#[tokio::test]
async fn start_errors_name_the_server_and_the_program() {
    let scratch = tempdir().expect("a temporary directory");
    let mut spawner = spawner(scratch.path(), "/does/not/exist", &[]);
    // The first attempt rotates this log, which must not make the second one refuse the directory.
    let log = fs::File::create(scratch.path().join("server.log"));
    log.and_then(|file| file.set_len(LOG_BYTES_MAX + 1)).expect("writes");
    for _ in 0..2 {
        let error = spawner.start(SERVER).expect_err("no such program").to_string();
        assert!(error.contains("server 1") && error.contains("/does/not/exist"), "{error}");
    }
    let error = spawner.start(ServerId(9)).expect_err("not listed");
    assert!(matches!(error, SpawnError::Unlisted { server: ServerId(9) }), "{error}");
}

/// A process in another container, whose PID is meaningless here.
fn unseen() -> UniqueProcessId {
    UniqueProcessId { process: 7, started: 1, boot: "another".to_owned() }
}

#[tokio::test]
async fn a_process_missing_in_proc_is_adopted_by_its_lock() {
    let scratch = tempdir().expect("a temporary directory");
    let held = StateDir::lock(scratch.path()).expect("free");
    unseen().write(&scratch.path().join(PROCESS)).expect("writes");
    let mut spawner = sleeper(scratch.path());
    assert_eq!(spawner.adopt(SERVER).expect("reads"), Some(7));
    assert_eq!(spawner.start(SERVER).expect("adopted"), 7, "never started twice");
    drop(held);
    assert_eq!(
        spawner.exited().await,
        ServerExitEvent { server: SERVER, process: 7, status: None }
    );
    assert_eq!(spawner.adopt(SERVER).expect("reads"), None);
}

#[tokio::test]
async fn a_free_lock_proves_the_death_of_its_last_holder() {
    let scratch = tempdir().expect("a temporary directory");
    let dir = scratch.path().join("state");
    let spawner = sleeper(&dir);
    let member = |incarnation| Member { server: SERVER, incarnation: Incarnation(incarnation) };
    let own = std::process::id();
    let foreign = |result: Result<StateDir, DeathUnproven>| {
        matches!(result, Err(DeathUnproven::WrongDirectory { .. }))
    };
    assert!(foreign(spawner.prove_dead(member(3), own)), "no server ever existed");
    assert!(!dir.exists(), "a check creates no directory");

    let held = StateDir::lock(&dir).expect("free");
    held.store_identity(StoredIdentity { member: member(3), memory: Incarnation(3) })
        .expect("writes");
    assert!(
        matches!(spawner.prove_dead(member(3), own), Err(DeathUnproven::Held { .. })),
        "it lives"
    );
    drop(held);
    let proof = spawner.prove_dead(member(3), 0).expect("it is the directory of that incarnation");
    assert!(matches!(StateDir::take(&dir), Ok(None)), "no process gets the lock meanwhile");
    drop(proof);
    drop(spawner.prove_dead(member(4), own).expect("it died before it stored its identity"));
    assert!(foreign(spawner.prove_dead(member(4), own + 1)), "that one has another directory");
    let other = Member { server: ServerId(2), incarnation: Incarnation(1) };
    assert!(foreign(proof::prove_dead(&dir, other, own + 1)), "it is another server's");
}

#[test]
fn a_lock_of_another_machine_is_recognised() {
    let scratch = tempdir().expect("a temporary directory");
    drop(StateDir::lock(scratch.path()).expect("free"));
    let lock = scratch.path().join(LOCK);
    let text = fs::read_to_string(&lock).expect("it was written");
    let own = UniqueProcessId::own();
    assert!(proof::is_same_lock_file(scratch.path(), None));
    fs::write(&lock, text.replace("device ", "device 1")).expect("writes");
    assert!(
        !proof::is_same_lock_file(scratch.path(), Some(&own)),
        "it was seen through another mount"
    );
    fs::write(&lock, "").expect("writes");
    assert!(proof::is_same_lock_file(scratch.path(), Some(&own)), "an older version held it");
    assert!(!proof::is_same_lock_file(scratch.path(), Some(&unseen())));
    assert!(!proof::is_same_lock_file(scratch.path(), None));
}

#[test]
fn a_service_manager_is_notified_by_path_and_by_abstract_name() {
    let scratch = tempdir().expect("a temporary directory");
    let path = scratch.path().join("socket");
    let name = format!("tandem-test-{}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name).expect("short");
    let by_path = UnixDatagram::bind(&path).expect("free");
    let by_name = UnixDatagram::bind_addr(&address).expect("free");
    for (socket, target) in [(by_path, path.into_os_string()), (by_name, format!("@{name}").into())]
    {
        notify::send(&target, "READY=1", Duration::ZERO).expect("the socket is open");
        let mut received = [0; 64];
        let length = socket.recv(&mut received).expect("a datagram");
        assert_eq!(&received[..length], b"READY=1");
    }
}

#[test]
fn one_stuck_loop_starves_the_watchdog() {
    let watchdog = Watchdog::every(2, None);
    assert!(watchdog.all_progressed(), "nothing is expected before they begin");
    let (first, second) = (watchdog.enter_loop(0), watchdog.enter_loop(1));
    first.record_progress();
    second.record_progress();
    assert!(watchdog.all_progressed());
    assert!(!watchdog.all_progressed(), "neither loop has made progress");
    first.record_progress();
    assert!(!watchdog.all_progressed(), "the second is stuck");
    drop(second);
    assert!(watchdog.all_progressed(), "an inactive loop is not stuck");
}
