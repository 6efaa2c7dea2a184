//! The keys of leases in the state machine (rule 45): attaching them, and listing them.

use std::collections::BTreeSet;

use tandem_protocol::message::{
    Action, Batch, Command, Condition, LeaseInfo, Only, Reply, Requirement, Step, StepAction,
    StepResult, Update,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Revision, Value};

use super::AttachAnswer;
use super::requests::{HeldLease, is_transient};
use crate::api::error::{Error, ErrorKind, Result, describe};
use crate::api::handle::Session;
use crate::compat::{NotDone, Unknown};
use crate::engine::BatchOutcome;

/// The number of requests whose replies are held in memory together.
const CHUNK_REQUESTS_MAX: usize = 16_384;

/// A row of the lease index. It is stale if the key was overwritten since it was attached.
struct Candidate {
    /// The index of the lease in the caller's list.
    owner: usize,
    key: Key,
}

/// The next page of one lease's keys in one key set.
struct PageCursor {
    owner: usize,
    set: KeySet,
    after: Option<Key>,
}

/// Stores and attaches all `items` in one transaction, if the lease is held and `condition` holds.
pub(super) async fn attach(
    lease: &HeldLease,
    items: Vec<(Key, Value)>,
    condition: Option<Condition>,
) -> Result<AttachAnswer> {
    let session = &lease.requests.session;
    let name_key = &lease.requests.key;
    let partitioner = session.engine().spread().await?;
    let mut sets: BTreeSet<KeySet> = items.iter().map(|it| partitioner.key_set(&it.0)).collect();
    if sets.is_empty() {
        sets.insert(lease.id.set);
    }
    let requirement = |attaches| Condition {
        key: name_key.clone(),
        requires: Requirement::Lease { nonce: lease.id.nonce, attaches },
    };
    let lease_conditions = sets.len();
    let conditions = sets.into_iter().map(requirement).chain(condition).collect();
    let put =
        |(key, value)| Step { key, action: StepAction::PutWithLease { value, lease: lease.id } };
    let steps = items.into_iter().map(put).collect();
    let outcome = session.engine().execute_batch_of_any_size(Batch { conditions, steps }).await;
    match outcome? {
        BatchOutcome::Committed { results, .. }
            if results.iter().all(|it| matches!(it, StepResult::Written(_))) =>
        {
            Ok(AttachAnswer::Attached)
        }
        BatchOutcome::Committed { .. } => Err(Error::Unknown {
            what: describe("attach a key to", name_key),
            why: Unknown::Misfit,
        }),
        BatchOutcome::ConditionFailed { index } if index < lease_conditions => {
            Ok(AttachAnswer::LeaseEnded)
        }
        BatchOutcome::ConditionFailed { .. } => Ok(AttachAnswer::Unmet),
    }
}

/// Lists the attached keys of each lease, except for those that this client may not read.
pub(super) async fn list(session: &Session, leases: &[LeaseInfo]) -> Result<Vec<BTreeSet<Key>>> {
    let mut keys = vec![BTreeSet::new(); leases.len()];
    let mut cursors = first_pages(leases);
    while !cursors.is_empty() {
        let candidates = read_pages(session, leases, &mut cursors).await?;
        let owners = owners(session, candidates.iter().map(|it| &it.key)).await;
        for (Candidate { owner, key }, lease) in candidates.into_iter().zip(owners) {
            match lease {
                Ok(lease) if lease == Some(leases[owner].id) => drop(keys[owner].insert(key)),
                Err(error) if !error.is_forbidden() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
    }
    Ok(keys)
}

/// Fails if this client may not write one of the lease's keys. Changes nothing.
///
/// This guards against mistakes only, because deleting the name key also revokes the lease. So a
/// key set that is unavailable or lost does not prevent a revocation.
pub(super) async fn check_revocable(session: &Session, lease: LeaseInfo) -> Result<()> {
    let leases = [lease];
    let mut cursors = first_pages(&leases);
    while !cursors.is_empty() {
        let candidates = match read_pages(session, &leases, &mut cursors).await {
            Err(error) if is_transient(&error) || error.kind() == ErrorKind::DataLost => break,
            candidates => candidates?,
        };
        let probes = candidates.iter().map(|it| write_probe(it.key.clone())).collect();
        let results = candidates.iter().zip(session.engine().execute_all(probes).await);
        let denied: Vec<(&Key, Error)> = results
            .filter_map(|(it, result)| Some((&it.key, result.err().filter(Error::is_forbidden)?)))
            .collect();
        let owners = owners(session, denied.iter().map(|&(key, _)| key)).await;
        for ((_, denial), owner) in denied.into_iter().zip(owners) {
            if owner.is_err() || owner == Ok(Some(leases[0].id)) {
                return Err(without_key(denial, &leases[0].key));
            }
        }
    }
    Ok(())
}

/// A request that needs write permission for `key`, and changes nothing.
pub(crate) fn write_probe(key: Key) -> Command {
    // Ops count from 1, so this condition never holds.
    let only = Only::Revision(Revision { loss_epoch: LossEpoch(0), op: Op(0) });
    Command::update(key, Update { only, action: Action::Delete }, Value::new())
}

/// Names the lease instead of its key, which the client may not be allowed to read.
fn without_key(denial: Error, name_key: &Key) -> Error {
    let Error::NotDone { why, .. } = denial else { return denial };
    Error::NotDone { what: describe("delete the keys of", name_key), why }
}

/// Reads the lease that each key is attached to.
pub(super) async fn owners<'a>(
    session: &Session,
    keys: impl Iterator<Item = &'a Key>,
) -> Vec<Result<Option<LeaseId>>> {
    let stats = keys.map(|key| Command::Stat { key: key.clone() }).collect();
    let owner = |reply| if let Reply::Stat { lease, .. } = reply { lease } else { None };
    session.engine().execute_all(stats).await.into_iter().map(|result| result.map(owner)).collect()
}

fn first_pages(leases: &[LeaseInfo]) -> Vec<PageCursor> {
    let sets = leases.iter().enumerate().flat_map(|(owner, lease)| {
        lease.sets.iter().map(move |&set| PageCursor { owner, set, after: None })
    });
    sets.collect()
}

/// Reads the pages of some of the `cursors`, and adds the cursors of the pages that follow them.
/// Omits the name keys.
async fn read_pages(
    session: &Session,
    leases: &[LeaseInfo],
    cursors: &mut Vec<PageCursor>,
) -> Result<Vec<Candidate>> {
    let chunk = cursors.split_off(cursors.len().saturating_sub(CHUNK_REQUESTS_MAX));
    let commands = chunk.iter().map(|PageCursor { owner, set, after }| Command::LeaseKeys {
        set: *set,
        lease: leases[*owner].id,
        after: after.clone(),
    });
    let pages = session.engine().execute_all(commands.collect()).await;
    let mut candidates = Vec::new();
    for (PageCursor { owner, set, .. }, page) in chunk.into_iter().zip(pages) {
        let Reply::Page { records, more, .. } = page? else {
            let what = describe("list the keys of", &leases[owner].key);
            return Err(Error::NotDone { what, why: NotDone::Misfit });
        };
        if let Some(last) = records.last().filter(|_| more) {
            cursors.push(PageCursor { owner, set, after: Some(last.key.clone()) });
        }
        // A slice would keep its whole network buffer in memory.
        let keys = records.iter().map(|record| Key::copy_from_slice(&record.key));
        let keys = keys.filter(|key| *key != leases[owner].key);
        candidates.extend(keys.map(|key| Candidate { owner, key }));
    }
    Ok(candidates)
}
