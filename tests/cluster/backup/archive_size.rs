//! The size limit of an archive.
//!
//! Goal: an archiver stays within its limit, outlasts a full disk, and loses no recent write.
//! Method: incompressible writes with `--max-size`, and an archive on a small tmpfs.

use std::collections::hash_map::RandomState;
use std::fs;
use std::hash::BuildHasher;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tandem::client::{Session, block_on};
use tandem_local::{ADMIN, ClusterSpec, Role, keys_led_by, ports};

use super::archive::{stop_cleanly, verified_ranges};
use crate::cluster::harness::metrics::{assert_documented, metric, until_metric};
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, TestCluster, client, path_text, served, small_cluster, until_healthy, wait,
};

fn incompressible() -> Vec<u8> {
    let random = RandomState::new();
    (0..2_048_u64).flat_map(|it| random.hash_one(it).to_le_bytes()).collect()
}

/// Overwrites one key until the archiver's metric `name` is 1.
fn write_until(session: &Session, port: u16, name: &str) {
    wait::until(name, RECOVERY_TIMEOUT, || {
        served(session.put("key", incompressible()));
        if metric(port, name)? == 1.0 { Ok(()) } else { Err("it is 0".to_owned()) }
    });
}

fn until_restored(session: &Session, target: &TestCluster, archive: &Path) {
    served(session.put("key", "latest"));
    let restored = client(target).session();
    wait::until("the latest write", RECOVERY_TIMEOUT, || {
        target.json_lines(&["admin", "restore", path_text(archive), "--over"])?;
        let found = block_on(restored.get("key")).map_err(|error| error.to_string())?;
        found.item.filter(|it| it.value == "latest").map(drop).ok_or_else(|| "not yet".to_owned())
    });
}

fn archiver(cluster: &TestCluster, archive: &Path, port: u16) -> Command {
    let mut command = cluster.client(ADMIN);
    command.args(["admin", "archive", path_text(archive), &format!("--metrics=127.0.0.1:{port}")]);
    command
}

#[test]
fn the_size_limit_starts_new_segments_and_deletes_old_ones() {
    let (cluster, port) = (small_cluster(4), ports::consecutive(1).expect("a free port"));
    let (session, archive) = (client(&cluster).session(), cluster.directory().join("archive"));
    let mut command = archiver(&cluster, &archive, port);
    let running = command.arg("--max-size=1MiB").stderr(Stdio::piped()).spawn().expect("it runs");
    write_until(&session, port, "tandem_archive_retention_shortened");
    wait::until("an archive within its limit", RECOVERY_TIMEOUT, || {
        let bytes = metric(port, "tandem_archive_bytes")?;
        if bytes <= f64::from(1 << 20) { Ok(()) } else { Err(bytes.to_string()) }
    });
    assert_documented(port);
    until_restored(&session, &small_cluster(4), &archive);
    let log = stop_cleanly(running);
    assert!(log.contains("deleted earlier than --keep asks"), "{log}");
    let ranges = verified_ranges(&cluster, &archive);
    assert!(ranges.iter().all(|it| it["segment"] != "000001" && it["gap_from"].is_null()));
}

#[test]
fn an_archiver_continues_if_its_metrics_port_is_in_use() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let (cluster, port) = (small_cluster(4), taken.local_addr().expect("it is bound").port());
    let (session, archive) = (client(&cluster).session(), cluster.directory().join("archive"));
    let mut command = archiver(&cluster, &archive, port);
    let running = command.stderr(Stdio::piped()).spawn().expect("it runs");
    until_restored(&session, &small_cluster(4), &archive);
    let log = stop_cleanly(running);
    assert!(log.contains("warning: cannot serve metrics"), "{log}");
}

#[test]
fn an_unavailable_key_set_does_not_make_the_log_grow_without_bound() {
    let spec = ClusterSpec {
        servers: 2,
        replicas: 1,
        key_sets: 2,
        spawn: false,
        ..ClusterSpec::default()
    };
    let (mut cluster, port) = (TestCluster::start(&spec), ports::consecutive(1).expect("a port"));
    let (status, session) = (until_healthy(&client(&cluster)), client(&cluster).session());
    let key = keys_led_by(&status.servers[0], &status, "k", 1).expect("a key").remove(0);
    let (archive, log) = (cluster.directory().join("archive"), cluster.directory().join("errors"));
    let mut command = archiver(&cluster, &archive, port);
    command.arg("--max-size=1MiB").stderr(fs::File::create(&log).expect("writable"));
    let mut running = command.spawn().expect("it runs");
    wait::until("a recovery point", RECOVERY_TIMEOUT, || {
        metric(port, "tandem_archive_latest_seconds")
    });

    cluster.kill(Role::Server(status.servers[1].id)).expect("the process runs");
    let write = || {
        served(session.put(key.clone(), incompressible()));
    };
    wait::until("the pause", RECOVERY_TIMEOUT, || {
        write();
        let text = fs::read_to_string(&log).expect("readable");
        if text.contains("archiving is paused") { Ok(()) } else { Err(text) }
    });
    let size = || {
        fs::read_dir(archive.join("000001"))
            .expect("readable")
            .flatten()
            .map(|file| file.metadata().map_or(0, |metadata| metadata.len()))
            .sum::<u64>()
    };
    let before = size();
    (0..200).for_each(|_| write());
    assert_eq!(size(), before);
    assert!(before > 1 << 19, "{before} bytes");
    running.kill().and_then(|()| running.wait()).expect("it runs");
}

#[test]
fn a_full_disk_does_not_end_the_archiver() {
    const MOUNT: &str = r#"mount -t tmpfs -o size=8m none "$0" && exec "$@""#;
    let (cluster, port) = (small_cluster(4), ports::consecutive(1).expect("a free port"));
    let (session, disk) = (client(&cluster).session(), cluster.directory().join("disk"));
    fs::create_dir(&disk).expect("writable");
    let inner = archiver(&cluster, &disk.join("archive"), port);
    let mut command = Command::new("unshare");
    command.args(["-Urm", "sh", "-c", MOUNT]).arg(&disk).arg(inner.get_program());
    command.args(inner.get_args()).envs(inner.get_envs().filter_map(|it| Some((it.0, it.1?))));
    let running = command.stderr(Stdio::piped()).spawn().expect("unshare runs");
    let disk = PathBuf::from(format!("/proc/{}/root{}", running.id(), disk.display()));
    wait::until("a recovery point", RECOVERY_TIMEOUT, || {
        metric(port, "tandem_archive_latest_seconds")
    });

    fs::write(disk.join("other"), vec![0; 8 << 20]).expect_err("the disk is full");
    write_until(&session, port, "tandem_archive_disk_full");
    fs::remove_file(disk.join("other")).expect("writable");
    until_metric(port, "tandem_archive_disk_full", 0.0);
    until_restored(&session, &small_cluster(4), &disk.join("archive"));
    let ranges = verified_ranges(&cluster, &disk.join("archive"));
    assert!(ranges.iter().all(|it| it["gap_from"].is_null()), "{ranges:?}");
    let log = stop_cleanly(running);
    assert!(log.contains("No space left on device"), "{log}");
}
