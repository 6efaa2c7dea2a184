//! A workload of transactions across key sets, which must stay atomic.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, spawn};

use anyhow::{Context, Result, anyhow, ensure};
use tandem_client::{Commit, Key, Session, Ttl, block_on};

/// The keys that every transaction increments. They span key sets unless there is only one.
const COUNTERS: u32 = 16;

/// A running workload.
pub struct CrossShardLoad {
    stop: Arc<AtomicBool>,
    writer: JoinHandle<Result<u64>>,
}

impl CrossShardLoad {
    pub fn start(session: Session) -> CrossShardLoad {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let writer = spawn(move || {
            for round in 1.. {
                // The last round starts after `finish`, and so verifies all earlier ones.
                let is_last = stopped.load(Ordering::Relaxed) && round > 1;
                block_on(increment_all(&session, round))?;
                if is_last {
                    return Ok(round);
                }
            }
            unreachable!("a drill ends before the counter does")
        });
        CrossShardLoad { stop, writer }
    }

    /// Stops the workload, and returns the number of transactions.
    pub fn finish(self) -> Result<u64> {
        self.stop.store(true, Ordering::Relaxed);
        let rounds = self.writer.join().map_err(|_| anyhow!("a thread panicked"))?;
        rounds.context("transactions across key sets")
    }
}

fn counters() -> impl Iterator<Item = Key> {
    (0..COUNTERS).map(|number| format!("cross-shard/{number}").into())
}

/// Takes all counters from `round - 1` to `round`. They have no other writer.
async fn increment_all(session: &Session, round: u64) -> Result<()> {
    let expected = (round > 1).then(|| (round - 1).to_string().into());
    let mut transaction = session.transaction();
    for key in counters() {
        let found = transaction.get(key.clone()).await?;
        ensure!(found == expected, "round {round} read {found:?}");
        transaction.put(key, round.to_string(), Ttl::Endless).await?;
    }
    let commit = transaction.commit().await?;
    ensure!(matches!(commit, Commit::Done { .. }), "round {round}: {commit:?}");
    Ok(())
}
