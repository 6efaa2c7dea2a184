//! Values as large as `cluster.toml` may allow, in real clusters.
//!
//! Goal: values of 64 MiB are written, read, scanned, backed up, restored and copied to a new
//! server, several at a time. Meanwhile no server is suspected or removed as stalled: small writes
//! continue, and no key set gets a new epoch.
//! Method: clusters with a limit of 64 MiB, with the engine in memory and on disk; a load of small
//! writes that counts failed requests; a comparison of the epochs before and after.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tandem::client::{Client, Operation, ScanOptions, block_on};
use tandem_local::{Load, Plan, Role};
use tandem_protocol::types::{Epoch, KeySet, ServerId};

use crate::cluster::harness::{TestCluster, busiest, client, until_progress, until_whole};

const LARGEST: usize = 64 << 20;

/// Deadline of one operation on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// One of these clusters needs a gigabyte of memory and all processors.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// A cluster under a load of small writes.
struct Trial {
    _alone: MutexGuard<'static, ()>,
    made: TestCluster,
    client: Client,
    /// The load has connections of its own, because requests of one client wait for earlier ones.
    others: Client,
    load: Load,
    victim: ServerId,
    epochs: Vec<Option<Epoch>>,
}

impl Trial {
    fn begin(durable: bool) -> Trial {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let limits = "\n[limits]\nvalue_bytes_max = \"64MiB\"".to_owned();
        let plan = Plan { durable, key_sets: 8, settings: vec![limits], ..Plan::default() };
        let made = TestCluster::start(&plan);
        let (client, others) = (client(&made), client(&made));
        let victim = busiest(&until_whole(&client));
        let epochs = epochs(&client);
        let mut load = Load::new();
        load.join(&others, "small", 2);
        until_progress(&load, 50);
        Trial { _alone: alone, made, client, others, load, victim, epochs }
    }

    /// Writes these values in one batch.
    fn write(&self, numbers: Range<u8>) {
        let session = self.client.session().with_timeout(PATIENCE);
        let put = |number| Operation::Put { key: key(number).into(), value: value(number).into() };
        for answer in block_on(session.batch(numbers.map(put).collect())) {
            answer.unwrap_or_else(|error| panic!("{error}"));
        }
    }

    /// A scan finds exactly these values, unchanged.
    fn check(&self, numbers: Range<u8>) {
        let session = self.client.session().with_timeout(PATIENCE);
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
        let output = self.made.cluster.client("ops").args(command).output();
        let output = output.expect("the binary runs");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {errors}");
    }

    /// The load continues, and no key set has a new epoch.
    fn check_epochs(&self) {
        until_progress(&self.load, 50);
        assert_eq!(epochs(&self.client), self.epochs, "a server was taken for dead or stuck");
    }

    /// Kills a server, and waits until it has copied everything again.
    fn kill(&mut self) {
        self.made.cluster.kill(Role::Server(self.victim)).expect("a running server");
        until_progress(&self.load, 50);
        until_whole(&self.client);
    }

    /// Ends the load: no write was lost, and no request failed.
    fn end(self) -> Trial {
        let tally = self.load.finish(&self.others).expect("no promise is broken");
        assert_eq!((tally.not_done, tally.unknown), (0, 0), "a request failed: {tally:?}");
        Trial { load: Load::new(), ..self }
    }
}

fn epochs(client: &Client) -> Vec<Option<Epoch>> {
    let view = block_on(client.view(PATIENCE)).expect("a process sends the view");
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
fn the_largest_values_survive_copies_and_backups() {
    let mut trial = Trial::begin(false);
    trial.write(0..1);
    trial.write(1..2);
    trial.write(2..7);
    let backup = trial.made.folder.join("backup");
    let backup = backup.to_str().expect("test folders have plain names");
    trial.run(&["admin", "backup", backup]);
    trial.check_epochs();
    trial.kill();
    trial.check(0..7);
    // The load's keys are in the backup too.
    let trial = trial.end();
    trial.run(&["admin", "restore", "--over", backup]);
    trial.check(0..7);
}

#[test]
fn the_largest_values_survive_on_disk() {
    let mut trial = Trial::begin(true);
    trial.write(0..1);
    trial.write(1..3);
    trial.check(0..3);
    trial.check_epochs();
    trial.kill();
    trial.check(0..3);
    trial.end();
}
