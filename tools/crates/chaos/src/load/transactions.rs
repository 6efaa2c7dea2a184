//! Transactions: each stores one unique value in a pair of keys, or deletes both.
//!
//! The history has no transactions, so they use keys of their own and are recorded for the audit.
//! A transaction that commits must have read the same value from both keys.

use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Client, Commit, CommitError, Lifetime, Session, Transaction, block_on};
use tandem_history::Text;
use tandem_local::key_in;
use tandem_os::clock;
use tandem_protocol::types::KeySet;
use tandem_sim::rng::Rng;

use super::LoadState;
use crate::audit::{Acknowledgement, Change, Effect, Write};
use crate::load::request::padded;

const PAIR: [&str; 2] = ["txn-a", "txn-b"];

/// A third key of some transactions. Its prefix makes its values large.
const LARGE: &str = "big-txn";

const THINK_TIME: Duration = Duration::from_millis(30);

/// The short timeout leaves some outcomes unknown.
const TIMEOUTS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(700)];

/// Whether transactions write `key`.
pub fn owns(key: &[u8]) -> bool {
    PAIR.iter().chain([&LARGE]).any(|it| key.starts_with(it.as_bytes()))
}

/// A transaction that is ready to commit.
struct Prepared {
    transaction: Transaction,
    changes: Vec<Change>,
    read: [Option<Bytes>; 2],
}

/// Runs transactions on random key sets until the load stops.
pub fn run(client: &Client, shared: &LoadState) {
    let mut rng = Rng::new(shared.seed ^ shared.new_process());
    while shared.is_running() {
        std::thread::sleep(THINK_TIME * shared.think_factor);
        let session = client.session().with_timeout(TIMEOUTS[rng.weighted(&[1, 4])]);
        let set = KeySet(rng.below(shared.keys.key_sets.into()) as u16);
        // A failed read has no effect.
        if let Ok(prepared) = block_on(prepare(&session, set, shared, &mut rng)) {
            commit(prepared, set, shared);
        }
    }
}

async fn prepare(
    session: &Session,
    set: KeySet,
    shared: &LoadState,
    rng: &mut Rng,
) -> tandem_client::Result<Prepared> {
    let key = |name| key_in(set, shared.keys.key_sets, name);
    let mut transaction = session.transaction();
    let read = [transaction.get(key(PAIR[0])).await?, transaction.get(key(PAIR[1])).await?];
    let name = format!("t{}", shared.new_process());
    let deletes = read.iter().all(Option::is_some) && rng.below(8) == 0;
    let mut changes = Vec::new();
    for key in PAIR.map(key) {
        let effect = if deletes {
            transaction.delete(key.clone()).await?;
            Effect::Delete
        } else {
            transaction.put(key.clone(), name.clone(), Lifetime::Endless).await?;
            Effect::put(&name)
        };
        changes.push(Change { key: Text::from(key), effect });
    }
    if !deletes && rng.below(8) == 0 {
        transaction.put(key(LARGE), padded(name.as_bytes()), Lifetime::Endless).await?;
        changes.push(Change { key: Text::from(key(LARGE)), effect: Effect::put(&name) });
    }
    Ok(Prepared { transaction, changes, read })
}

fn commit(Prepared { transaction, changes, read }: Prepared, set: KeySet, shared: &LoadState) {
    let invoked = clock::now();
    let acknowledgement = match block_on(transaction.commit()) {
        Ok(Commit::Done { position: Some(position) }) => {
            if read[0] != read[1] {
                shared
                    .failure_log
                    .record(format!("a committed transaction read a torn pair: {read:?}"));
            }
            Some(Acknowledgement { received: clock::now(), revision: position.revision() })
        }
        Ok(Commit::Conflict) => return,
        Err(CommitError::Failed(error)) if error.is_surely_not_done() => return,
        Err(CommitError::Failed(_)) => None,
        other => return shared.failure_log.record(format!("a transaction ended with {other:?}")),
    };
    shared.record(Write { set, invoked, changes, acknowledgement });
}
