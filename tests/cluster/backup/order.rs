//! The real-time order of writes in different key sets (rule 42).
//!
//! Goal: a backup and a restored time that have a write also have every write that was acknowledged
//! before it was sent, under continuous load and through a failover.
//! Method: each writer increments one key after another, round robin, each in another key set. In
//! every state that has existed, its counters fall by at most one from the first to the last.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use tandem::client::{Session, block_on};
use tandem_client::engine::BatchOutcome;
use tandem_local::{ClusterSpec, Role};
use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Action, Batch, Only, Step, Update};

use super::archive::{archiving_until, restore_ordered, stop_cleanly, times, verified_ranges};
use super::full_backups::done;
use crate::cluster::harness::{
    RECOVERY_TIMEOUT, StopOnDrop, TestCluster, busiest, client, keys_in_set, path_text,
    read_number, small_cluster, until_healthy, wait,
};

const KEY_SETS: u16 = 8;
const WRITERS: u16 = 4;

/// One key of each key set. Each writer has its own order of the key sets.
fn keys(writer: u16) -> Vec<String> {
    let key_of = |step: u16| {
        let set = step * (2 * writer + 1) % KEY_SETS;
        keys_in_set(&format!("{writer}/"), set, KEY_SETS).next()
    };
    (0..KEY_SETS).filter_map(key_of).collect()
}

/// Checks the order, empties the cluster, and returns the number of writes that it had.
fn audit(target: &TestCluster, session: &Session) -> u64 {
    let counter = |key: String| read_number(session, &key);
    let writes = |writer| {
        let counters: Vec<u64> = keys(writer).into_iter().map(counter).collect();
        let (first, last) = (counters[0], counters[counters.len() - 1]);
        assert!(counters.iter().rev().is_sorted() && first <= last + 1, "{counters:?}");
        counters.iter().sum::<u64>()
    };
    let total = (0..WRITERS).map(writes).sum();
    target.json_lines(&["delete", "--prefix", ""]).expect("the cluster serves");
    total
}

#[test]
fn backups_and_restored_times_are_states_that_have_existed() {
    let plan = ClusterSpec { key_sets: KEY_SETS, ..ClusterSpec::default() };
    let (mut cluster, target) = (TestCluster::start(&plan), small_cluster(4));
    let source = client(&cluster);
    until_healthy(&source);
    let archive = cluster.directory().join("archive");
    let backups = [0, 1, 2].map(|it| cluster.directory().join(format!("backup-{it}")));
    let (is_stopped, written) = (&AtomicBool::new(false), &AtomicU64::new(0));
    let until_more_writes = || {
        let wanted = written.load(Ordering::Relaxed) + 200;
        wait::until("writes", RECOVERY_TIMEOUT, || match written.load(Ordering::Relaxed) {
            count if count >= wanted => Ok(count),
            count => Err(format!("{count} of {wanted}")),
        })
    };
    let before_the_signal = thread::scope(|scope| {
        let _stop = StopOnDrop(is_stopped);
        for writer in 0..WRITERS {
            let session = source.session().with_timeout(RECOVERY_TIMEOUT);
            scope.spawn(move || {
                let keys = keys(writer).into_iter().cycle();
                for key in keys.take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                    block_on(session.incr(key, 1)).expect("others take over");
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let archiver = archiving_until(&cluster, &archive, "000001");
        for (number, backup) in backups.iter().enumerate() {
            until_more_writes();
            if number == 1 {
                let victim = busiest(&until_healthy(&source));
                cluster.kill(Role::Server(victim)).expect("a running server");
            }
            done(&cluster, &["admin", "backup", path_text(backup)]);
        }
        let count = until_more_writes();
        stop_cleanly(archiver);
        count
    });

    let session = client(&target).session().with_timeout(RECOVERY_TIMEOUT);
    for backup in &backups {
        done(&target, &["admin", "restore", path_text(backup)]);
        assert!(audit(&target, &session) > 0);
    }
    let ranges = verified_ranges(&target, &archive);
    let restore = |at: String| {
        restore_ordered(&target, &archive, &at, &[]);
        audit(&target, &session)
    };
    let mut totals: Vec<u64> = times(&ranges[0], 12).map(restore).collect();
    totals.dedup();
    assert!(totals.is_sorted() && totals.len() > 3, "{totals:?}");
    done(&target, &["admin", "restore", path_text(&archive)]);
    assert!(audit(&target, &session) >= before_the_signal);
}

/// Each superseded version takes an op, which an archive does not need (rule 24).
#[test]
fn an_archiver_does_not_separate_merged_writes() {
    let cluster = small_cluster(4);
    let session = client(&cluster).session().with_timeout(RECOVERY_TIMEOUT);
    let archiver = archiving_until(&cluster, &cluster.directory().join("archive"), "000001");
    let commit = || {
        let update = Update { only: Only::Always, action: Action::Append };
        let mut steps = vec![Step::update("key".into(), update, "x".into()); 3];
        mark_merged(&mut steps, 0..);
        match block_on(session.engine().execute_batch(Batch { conditions: Vec::new(), steps })) {
            Ok(BatchOutcome::Committed { position: Some(position), .. }) => position.op,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(commit().next(), commit());
    stop_cleanly(archiver);
}
