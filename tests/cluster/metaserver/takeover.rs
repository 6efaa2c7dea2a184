//! Several metaservers: one is active, and another one takes over when it dies.
//!
//! Goal: a recovery goes on where it stood, a paused metaserver changes nothing when it wakes, and
//! no request fails.
//! Method: real processes with their rows in etcd (see `etcd`), whose history is checked at the
//! end. `tools/metaservers` does this with a real etcd, and more often.

use std::time::Duration;

use tandem::client::{Client, block_on};
use tandem_local::{Load, Plan, Role, status};
use tandem_os::clock;
use tandem_protocol::records::Step;
use tandem_protocol::types::Member;

use crate::cluster::harness::{TestCluster, WHOLE, busiest, client, until_progress, until_whole, wait};
use crate::cluster::harness::etcd::{Etcd, PASSWORD, USER};

/// Longer than every lease and timeout, beside a real etcd.
const PAUSE: Duration = Duration::from_secs(10);

const STEPS: [&str; 4] = ["invalidate", "copy-primary", "copy-secondary", "resume"];

/// How often each step is interrupted.
fn rounds() -> usize {
    let asked = std::env::var("TANDEM_TEST_ROUNDS").ok();
    asked.map_or(1, |it| it.parse().expect("TANDEM_TEST_ROUNDS is a number"))
}

/// A cluster with three metaservers, of which none runs, and its etcd.
fn made() -> (TestCluster, Etcd) {
    let etcd = Etcd::start();
    let plan = Plan { spawn: false, standbys: 2, etcd: etcd.endpoints.clone(), ..Plan::default() };
    let mut made = TestCluster::create(&plan);
    let text = std::fs::read_to_string(made.cluster.config().path()).expect("the file");
    let user = format!("[etcd]\nuser = \"{USER}\"\npassword_file = \"password\"\n");
    made.cluster.rewrite(&text.replace("[etcd]\n", &user)).expect("a good file");
    std::fs::write(made.folder.join("password"), format!("{PASSWORD}\n")).expect("it is written");
    for server in 1..=plan.servers {
        made.cluster.start_server(tandem_protocol::types::ServerId(server)).expect("it starts");
    }
    (made, etcd)
}

fn role(metaserver: u16) -> Role {
    if metaserver == 1 { Role::Meta } else { Role::Standby(metaserver) }
}

fn is_metaserver(role: Role) -> bool {
    matches!(role, Role::Meta | Role::Standby(_))
}

/// Starts all metaservers, so that the first one is active, and dies in `step` once it is told.
fn start_metaservers(made: &mut TestCluster, client: &Client, step: Option<&str>) {
    made.cluster.terminate_those(is_metaserver, WHOLE).expect("they stop in order");
    made.cluster.start_metaserver(1, step).expect("it starts");
    until_whole(client);
    made.cluster.start_metaserver(2, None).expect("it starts");
    made.cluster.start_metaserver(3, None).expect("it starts");
}

/// Waits until a metaserver answers, and returns how long that took.
fn until_answered(client: &Client) -> Duration {
    let begun = clock::now();
    wait::until("another metaserver", WHOLE, || {
        block_on(status::ask(client)).map(drop).map_err(|error| format!("{error:#}"))
    });
    clock::now().since(begun).into()
}

fn tell(what: &str, mut waits: Vec<Duration>) {
    waits.sort_unstable();
    if let (Some(median), Some(worst)) = (waits.get(waits.len() / 2), waits.last()) {
        println!("{what}: {} times, median {median:.1?}, worst {worst:.1?}", waits.len());
    }
}

#[test]
fn a_standby_finishes_what_the_active_one_began() {
    let (mut made, etcd) = made();
    let client = client(&made);
    start_metaservers(&mut made, &client, None);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    let mut waits = Vec::new();
    for step in STEPS.iter().cycle().take(rounds() * STEPS.len()) {
        start_metaservers(&mut made, &client, Some(step));
        let status = until_whole(&client);
        let server = busiest(&status);
        let victim = status.servers.iter().find(|it| it.id == server).expect("it is listed");
        let victim = Member { server, incarnation: victim.incarnation };
        until_progress(&load, 100);
        made.cluster.doom_meta().expect("a mark for the metaserver");
        made.cluster.kill(Role::Server(server)).expect("a running server");
        made.cluster.start_server(server).expect("it starts");
        wait::until("the metaserver's death", WHOLE, || {
            if made.cluster.has_ended(role(1)) { Ok(()) } else { Err("it still runs".to_owned()) }
        });
        made.cluster.spare_meta().expect("the mark is there");
        waits.push(until_answered(&client));
        wait::until("the end of the recovery", WHOLE, || {
            let status = block_on(status::ask(&client)).map_err(|error| format!("{error:#}"))?;
            let recovery = status.recoveries.iter().find(|it| it.failed == victim);
            let over = recovery.is_some_and(|it| it.step == Step::Done);
            if over && status::is_whole(&status) { Ok(()) } else { Err(format!("{status:?}")) }
        });
    }
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!(tally.failed(), 0, "a request failed: {tally:?}");
    let (terms, batches) = etcd.judge_history("local");
    assert!(terms > waits.len() && batches > terms, "{terms} terms, {batches} batches");
    println!("{batches} batches in {terms} terms, each by the metaserver that was active");
    tell("another metaserver answers after a kill", waits);
}

#[test]
fn a_paused_metaserver_changes_nothing_when_it_wakes() {
    let (mut made, mut etcd) = made();
    let client = client(&made);
    start_metaservers(&mut made, &client, None);
    let mut load = Load::new();
    load.join(&client, "a", 4);
    until_progress(&load, 100);
    let paused = made.cluster.process(role(1)).expect("it runs");
    let config = made.cluster.config().path().to_owned();
    paused.pause(&config).expect("it runs");
    let begun = clock::now();
    tell("another metaserver answers after a pause", vec![until_answered(&client)]);
    let status = until_whole(&client);
    let server = busiest(&status);
    made.cluster.kill(Role::Server(server)).expect("a running server");
    made.cluster.start_server(server).expect("it starts");
    until_whole(&client);
    etcd.kill_one();
    wait::until("the pause's length", WHOLE, || {
        let paused = Duration::from(clock::now().since(begun));
        if !etcd.is_real || paused > PAUSE { Ok(()) } else { Err(format!("{paused:?}")) }
    });
    paused.resume(&config).expect("it is paused");
    let log = made.cluster.directory().join("logs/meta.log");
    wait::until("the paused metaserver to stand by", WHOLE, || {
        let text = std::fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let late = text.split_once("restarting as a standby").map(|it| it.1).unwrap_or_default();
        if late.contains("standing by") { Ok(()) } else { Err(text) }
    });
    until_whole(&client);
    until_progress(&load, 100);
    let tally = load.finish(&client).expect("no promise is broken");
    assert_eq!(tally.failed(), 0, "a request failed: {tally:?}");
    etcd.judge_history("local");
}

#[test]
fn the_state_moves_to_etcd_and_back() {
    let (mut made, _etcd) = made();
    let text = std::fs::read_to_string(made.cluster.config().path()).expect("it is there");
    let in_files = text.replace("store = \"etcd\"\n", "");
    let (in_files, _) = in_files.split_once("\n[[standby]]").expect("there is one");
    let etcd = &text[text.find("\n[etcd]").expect("there is one")..];
    let in_files = format!("{in_files}{etcd}");
    made.cluster.rewrite(&in_files).expect("a good file");
    made.cluster.start_meta().expect("it starts");
    let client = client(&made);
    until_whole(&client);
    let cluster = |status: tandem_protocol::status::Status| status.cluster;
    let before = cluster(until_whole(&client));
    let migrate = |made: &TestCluster, to: &str| {
        let mut command = made.cluster.client(tandem_local::ADMIN);
        let output = command.args(["admin", "meta", "migrate", "--to", to]).output();
        let output = output.expect("the binary starts");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, words) = migrate(&made, "etcd");
    assert!(code == Some(5) && words.contains("in use"), "{code:?}: {words}");
    for (to, file) in [("etcd", &text), ("file", &in_files)] {
        made.cluster.terminate_those(is_metaserver, WHOLE).expect("it stops in order");
        assert_eq!(migrate(&made, to), (Some(0), String::new()), "to {to}");
        // With the setting of before, no metaserver starts without its state.
        made.cluster.start_meta().expect("it starts");
        wait::until("a refusal", WHOLE, || {
            if made.cluster.has_ended(Role::Meta) { Ok(()) } else { Err("it runs".to_owned()) }
        });
        made.cluster.rewrite(file).expect("a good file");
        made.cluster.start_meta().expect("it starts");
        assert_eq!(cluster(until_whole(&client)), before, "to {to}");
    }
}
