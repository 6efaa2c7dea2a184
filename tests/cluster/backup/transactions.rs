//! Backups and archives of a cluster that runs transactions over several key sets (rule 42).
//!
//! Goal: every backup and every restorable time has each transaction entirely or not at all, even
//! if coordinators die or send invalid revisions.
//! Method: concurrent transfers between the accounts of a bank, whose total must never change. One
//! coordinator never resolves its intents, so most instants have a half-applied transaction.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::Value;
use tandem::client::{Client, Session, block_on};
use tandem_local::ClusterSpec;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Only, Outcome, Reply, SetRevision, Step,
    TransactionId, TransactionNonce, Update,
};
use tandem_protocol::placement;
use tandem_protocol::types::{Key, KeySet, Op, Revision};

use super::archive::{archiving_until, restore_ordered, stop_cleanly, times, verified_ranges};
use super::full_backups::done;
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, StopOnDrop, TestCluster, client, path_text, served, small_cluster, wait,
};

const KEY_SETS: u16 = 6;
const ACCOUNTS: u64 = 48;
const BALANCE: i64 = 1_000;
const TTL: Duration = Duration::from_secs(3_600);

fn account(number: u64) -> Key {
    format!("account/{}", number % ACCOUNTS).into()
}

fn key_set(key: &Key) -> KeySet {
    placement::key_set(key, KEY_SETS)
}

fn add(key: &Key, amount: i64) -> Step {
    let update = Update { only: Only::Always, action: Action::Increment(amount) };
    Step::update(key.clone(), update, Key::new())
}

struct Bank {
    cluster: TestCluster,
    client: Client,
    /// The number of transfers that have committed without a resolution.
    abandoned: AtomicU64,
}

impl Bank {
    fn open() -> Bank {
        let plan = ClusterSpec { key_sets: KEY_SETS, servers: 2, ..ClusterSpec::default() };
        let (cluster, client) = TestCluster::start_with_client(&plan);
        let bank = Bank { cluster, client, abandoned: AtomicU64::new(0) };
        let session = bank.session();
        for number in 0..ACCOUNTS {
            let put = session.put_with_ttl(account(number), BALANCE.to_string(), TTL);
            served(put);
        }
        bank
    }

    fn session(&self) -> Session {
        self.client.session().with_timeout(RECOVERY_TIMEOUT)
    }

    /// Calls `work` while transfers run. They start as soon as the cluster has format 2.
    fn during_transfers<T>(&self, work: impl FnOnce() -> T) -> T {
        let is_stopped = &AtomicBool::new(false);
        let rounds = || (0..).take_while(|_| !is_stopped.load(Ordering::Relaxed));
        thread::scope(|scope| {
            let _stop = StopOnDrop(is_stopped);
            for stride in [5, 11] {
                let session = self.session();
                scope.spawn(move || rounds().for_each(|it| transfer(&session, it * stride)));
            }
            let (session, abandoned) = (self.session(), &self.abandoned);
            scope.spawn(move || {
                for round in rounds() {
                    let has_committed = transfer_and_die(&session, round);
                    abandoned.fetch_add(has_committed.into(), Ordering::Relaxed);
                }
            });
            work()
        })
    }

    fn until_more_transfers(&self) {
        let wanted = self.abandoned.load(Ordering::Relaxed) + 20;
        wait::until("transfers", RECOVERY_TIMEOUT, || {
            let count = self.abandoned.load(Ordering::Relaxed);
            if count >= wanted { Ok(()) } else { Err(format!("{count} of {wanted}")) }
        });
    }
}

fn transfer(session: &Session, first: u64) {
    let steps = [(0, -3), (7, 1), (20, 2)].map(|(it, amount)| add(&account(first + it), amount));
    let batch = Batch { conditions: Vec::new(), steps: steps.into() };
    served(session.engine().execute_batch(batch));
}

/// Acts as a coordinator that is killed after its commit. In some rounds it also claims an intent
/// at a revision that will never exist. Returns whether the transfer has committed.
fn transfer_and_die(session: &Session, round: u64) -> bool {
    let mut keys = [account(round), account(round + ACCOUNTS / 2)];
    keys.sort_by_key(key_set);
    let [participant, record_set] = keys.each_ref().map(key_set);
    if participant == record_set {
        return false;
    }
    let execute = |step, role| {
        let batch = Batch { conditions: Vec::new(), steps: vec![step] };
        let command = Command::Batch(Box::new(BatchCommand { batch, role }));
        match block_on(session.engine().execute(command)) {
            Ok(Reply::Executed { position, outcome: Outcome::Results(_) }) => {
                Some(position.revision())
            }
            Ok(_) => None,
            Err(error) => panic!("{error}"),
        }
    };
    let Some(start) = execute(Step::stat(keys[1].clone()), BatchRole::Standalone) else {
        return false;
    };
    let id = TransactionId { nonce: TransactionNonce(round.into()), record_set, start };
    let prepare = BatchRole::Prepare { id, may_wait: true, timeout_ms: 500 };
    let Some(revision) = execute(add(&keys[0], -7), prepare) else { return false };
    let mut intents = vec![SetRevision { set: participant, revision }];
    if round.is_multiple_of(5) && participant.0 + 1 < record_set.0 {
        let revision = Revision { op: Op(1 << 40), ..revision };
        intents.push(SetRevision { set: KeySet(participant.0 + 1), revision });
    }
    execute(add(&keys[1], 7), BatchRole::Commit { id, intents }).is_some()
}

/// Restores over the earlier accounts of `target`, checks the total, and returns the balances.
fn audit(target: &TestCluster, source: &Path, at: Option<&str>) -> Vec<i64> {
    let options = ["--over-ttl", "--rate", "0"];
    let restored = match at {
        Some(at) => restore_ordered(target, source, at, &options),
        None => done(target, &[&["admin", "restore", path_text(source)], &options[..]].concat()),
    };
    assert_eq!(restored["writes"], ACCOUNTS);
    let session = client(target).session().with_timeout(RECOVERY_TIMEOUT);
    let balance = |number| {
        let found = served(session.look(account(number)));
        assert!(found.expires_in.is_some_and(|it| TTL / 2 < it && it < TTL), "{found:?}");
        let value = found.item.expect("the account is restored").value;
        String::from_utf8_lossy(&value).parse::<i64>().expect("a number")
    };
    let balances: Vec<i64> = (0..ACCOUNTS).map(balance).collect();
    let total: i64 = balances.iter().sum();
    assert_eq!(total, ACCOUNTS as i64 * BALANCE, "{source:?} {at:?}: {balances:?}");
    balances
}

/// Audits evenly spaced times of a segment, including its first and last.
fn audit_times(target: &TestCluster, archive: &Path, range: &Value, count: u32) -> Vec<Vec<i64>> {
    times(range, count).map(|at| audit(target, archive, Some(&at))).collect()
}

#[test]
fn every_backup_and_every_point_in_time_has_the_total_of_the_bank() {
    let (bank, target) = (Bank::open(), small_cluster(4));
    let archive = bank.cluster.directory().join("archive");
    let backups = [0, 1, 2, 3].map(|it| bank.cluster.directory().join(format!("backup-{it}")));
    bank.during_transfers(|| {
        bank.until_more_transfers();
        let archiver = archiving_until(&bank.cluster, &archive, "000001");
        for backup in &backups {
            bank.until_more_transfers();
            done(&bank.cluster, &["admin", "backup", path_text(backup)]);
        }
        stop_cleanly(archiver);
    });
    for backup in backups.iter().chain([&archive.join("000001/backup")]) {
        audit(&target, backup, None);
    }
    let ranges = verified_ranges(&target, &archive);
    let mut states = audit_times(&target, &archive, &ranges[0], 16);
    states.dedup();
    assert!(states.len() > 4, "invalid revisions have frozen the archive: {states:?}");
}
