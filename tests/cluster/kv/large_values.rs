//! Values of the largest size that `cluster.toml` allows.
//!
//! Goal: several 64 MiB values at a time are written, read, scanned, backed up, restored and
//! transferred to a new server. Meanwhile no server is suspected or removed as stalled: small
//! writes continue, and no key set changes its epoch.
//! Method: with both engines, run a load of small writes that counts failed requests, and compare
//! the epochs before and after.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tandem::client::{Client, Operation, ScanOptions, block_on};
use tandem_local::{ADMIN, ClusterSpec, Load, Role, status};
use tandem_protocol::types::{Epoch, KeySet, ServerId};

use crate::cluster::harness::{
    TestCluster, busiest, client, fetch_status, finish_without_failures, run_batch, until_healthy,
    until_progress, wait,
};

const LARGEST: usize = 64 << 20;

/// The timeout of one operation on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of copying a server's large values on a busy machine.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(180);

/// Each of these clusters needs a gigabyte of RAM and all CPUs.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// A cluster under a load of small writes.
struct Harness {
    cluster: TestCluster,
    client: Client,
    /// The load uses separate connections, to avoid head-of-line blocking behind the large values.
    others: Client,
    load: Load,
    victim: ServerId,
    epochs: Vec<Option<Epoch>>,
    /// The last field, so that the next test starts after this cluster is removed.
    _alone: MutexGuard<'static, ()>,
}

impl Harness {
    fn begin(durable: bool) -> Harness {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let limits = "\n[limits]\nvalue_bytes_max = \"64MiB\"".to_owned();
        let plan =
            ClusterSpec { durable, key_sets: 8, settings: vec![limits], ..ClusterSpec::default() };
        let cluster = TestCluster::start(&plan);
        let (client, others) = (client(&cluster), client(&cluster));
        until_healthy(&client);
        // A small write waits for the large ones of its key set, so it needs their timeout.
        let mut load = Load::new();
        load.join_with_timeout(&others, "a", 2, TIMEOUT);
        until_progress(&load, 50);
        let status = until_healthy(&client);
        let epochs = status.sets.iter().map(|it| Some(it.configuration.as_ref()?.epoch)).collect();
        let victim = busiest(&status);
        Harness { cluster, client, others, load, victim, epochs, _alone: alone }
    }

    /// Writes these values in one batch.
    fn write(&self, numbers: Range<u8>) {
        let session = self.client.session().with_timeout(TIMEOUT);
        let put = |number| Operation::Put { key: key(number).into(), value: value(number).into() };
        run_batch(&session, numbers.map(put).collect());
    }

    /// Asserts that a scan returns exactly these values.
    fn check(&self, numbers: Range<u8>) {
        let session = self.client.session().with_timeout(TIMEOUT);
        let mut scan = session.scan("large ", ScanOptions::default());
        let mut found = BTreeSet::new();
        while let Some(record) = block_on(scan.next()).expect("a page") {
            let number = record.key.last().map_or(0, |digit| digit - b'0');
            assert!(record.value == value(number), "{number} is another value");
            found.insert(number);
        }
        assert!(found.into_iter().eq(numbers), "some are missing");
    }

    fn run(&self, command: &[&str]) {
        let timeout = format!("{}s", TIMEOUT.as_secs());
        self.cluster.run_ok(ADMIN, &[&["--timeout", &timeout], command].concat());
    }

    /// Asserts that the load continues, and that no key set has a new epoch.
    fn check_epochs(&self) {
        until_progress(&self.load, 50);
        // The client's view can be older than the status at the start.
        let (now, before) = (epochs(&self.client), &self.epochs);
        assert!(
            now.iter().zip(before).all(|(now, before)| now <= before),
            "a server was taken for dead or stuck: {before:?} became {now:?}"
        );
    }

    /// Kills a server, and waits until it has resynced.
    fn kill(&mut self) {
        let role = Role::Server(self.victim);
        let pid = self.cluster.process(role).expect("a running server").pid.unsigned_abs();
        self.cluster.kill(role).expect("a running server");
        until_progress(&self.load, 50);
        wait::until("the resync of the killed server", RESYNC_TIMEOUT, || {
            let status = fetch_status(&self.client)?;
            let is_replaced = status.servers.iter().all(|it| it.process != pid);
            let is_done = is_replaced && status::is_healthy(&status);
            if is_done { Ok(()) } else { Err(format!("{status:?}")) }
        });
    }

    /// Stops the load, and asserts that no write was lost and no request failed.
    fn end(self) -> Harness {
        finish_without_failures(self.load, &self.others);
        Harness { load: Load::new(), ..self }
    }
}

fn epochs(client: &Client) -> Vec<Option<Epoch>> {
    let view = block_on(client.view(TIMEOUT)).expect("a process sends the view");
    let epoch = |set| Some(view.configuration(KeySet(set))?.epoch);
    (0..view.sets.len() as u16).map(epoch).collect()
}

fn key(number: u8) -> String {
    format!("large {number}")
}

/// A value whose every byte differs from the other values; the first value is a little smaller.
fn value(number: u8) -> Vec<u8> {
    let part: Vec<u8> = (0..=u16::MAX).map(|at| at as u8 ^ (at >> 8) as u8 ^ number).collect();
    let bytes = if number == 0 { LARGEST / 4 * 3 } else { LARGEST };
    part.repeat(bytes / part.len())
}

#[test]
fn the_largest_values_survive_replica_transfers_and_backups() {
    let mut harness = Harness::begin(false);
    harness.write(0..1);
    harness.write(1..2);
    harness.write(2..7);
    let backup = harness.cluster.directory().join("backup");
    let backup = backup.to_str().expect("test directories have plain names");
    harness.run(&["admin", "backup", backup]);
    harness.check_epochs();
    harness.kill();
    harness.check(0..7);
    // The load's keys are in the backup too.
    let harness = harness.end();
    harness.run(&["admin", "restore", "--over", backup]);
    harness.check(0..7);
}

#[test]
fn the_largest_values_survive_on_disk() {
    let mut harness = Harness::begin(true);
    harness.write(0..1);
    harness.write(1..3);
    harness.check(0..3);
    harness.check_epochs();
    harness.kill();
    harness.check(0..3);
    harness.end();
}
