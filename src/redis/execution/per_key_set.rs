//! `MGET`, `MSET`, `DEL`, `EXISTS` and their synonyms without cross-shard transactions: at format
//! 1, and with `--resp-split` if a command is too large for one transaction.
//!
//! The keys are grouped by key set. Each group is atomic (rule 22), and groups run concurrently. A
//! group beyond the limits of a transaction is split. A write that was applied to only some groups
//! reports `UNCERTAIN`.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures_util::future::join_all;
use tandem_client::{Action, Commit, Only, Session, Ttl, Update};
use tandem_os::clock;
use tandem_protocol::message::{KeyUpdate, TRANSACTION_KEYS_MAX};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{Span, Time};

use super::cluster::{ClusterAccess, check_reply_size};
use super::reads::{RevisionAtPosition, submit_all};
use crate::commands::errors::{combine, commit_failed, contended, error_reply};
use crate::commands::key_command::{KeyCommand, KeyOp, KeyOutcome};
use crate::commands::parsed::ReplyAggregation;
use crate::resp::reply::{RespReply, value_bytes};

/// The maximum number of keys in concurrent groups. A session allows twice as many operations.
const KEYS_IN_FLIGHT_MAX: usize = 2 * TRANSACTION_KEYS_MAX;

/// An upper bound on the bytes that a key adds to an encoded transaction, besides its name and
/// value.
const UPDATE_OVERHEAD_BYTES: usize = 24;

/// Runs per-key commands that all have the same kind of operation.
///
/// # Errors
/// A group failed.
pub async fn run(
    cluster: &ClusterAccess,
    session: &Session,
    key_commands: Vec<KeyCommand>,
    aggregate: ReplyAggregation,
) -> Result<RespReply, RespReply> {
    let deadline = clock::now() + Span::from(cluster.options.timeout);
    // If a key is repeated, its last value wins.
    let distinct: BTreeMap<&Bytes, &KeyCommand> =
        key_commands.iter().map(|it| (&it.key, it)).collect();
    let partitioner = cluster.partitioner().await?;
    let groups = group(distinct.values().copied(), partitioner, session.inline_bytes_max());
    let mut replies: HashMap<&Bytes, RespReply> = HashMap::with_capacity(distinct.len());
    let (mut rest, mut reply_bytes) = (&groups[..], 0);
    while !rest.is_empty() {
        let mut keys = 0;
        let fits = |group: &&Vec<&KeyCommand>| {
            keys += group.len();
            keys <= KEYS_IN_FLIGHT_MAX
        };
        let round;
        (round, rest) = rest.split_at(rest.iter().take_while(fits).count());
        let results = join_all(round.iter().map(|it| run_group(session, it, deadline))).await;
        let mut errors = Vec::new();
        for (group, result) in round.iter().zip(results) {
            match result {
                Ok(outcomes) => {
                    for (key_command, outcome) in group.iter().zip(outcomes) {
                        let reply =
                            key_command.format.reply_to(&key_command.key, &key_command.op, outcome);
                        reply_bytes += value_bytes(&reply);
                        replies.insert(&key_command.key, reply);
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        if !errors.is_empty() {
            let is_change =
                |it: &&RespReply| key_commands[0].op.is_write() && **it != RespReply::Integer(0);
            return Err(combine(errors, replies.values().filter(is_change).count()));
        }
        check_reply_size(cluster.reply_bytes_max(), reply_bytes)?;
    }
    // A key that is named twice is read twice, but deleted once.
    Ok(aggregate.reply(match key_commands[0].op.is_write() {
        true => replies.into_values().collect(),
        false => key_commands.iter().map(|it| replies[&it.key].clone()).collect(),
    }))
}

/// Splits the keys into groups that each fit into one transaction.
fn group<'a>(
    key_commands: impl Iterator<Item = &'a KeyCommand>,
    partitioner: Partitioner,
    bytes_max: usize,
) -> Vec<Vec<&'a KeyCommand>> {
    let mut groups: Vec<Vec<&KeyCommand>> = Vec::new();
    // The index and the size of each key set's last group.
    let mut open = BTreeMap::new();
    for key_command in key_commands {
        let bytes = key_command.data_bytes() + UPDATE_OVERHEAD_BYTES;
        let set = partitioner.key_set(&key_command.key);
        match open.get_mut(&set) {
            Some(&mut (index, ref mut size))
                if *size + bytes <= bytes_max
                    && Vec::len(&groups[index]) < TRANSACTION_KEYS_MAX =>
            {
                *size += bytes;
                Vec::push(&mut groups[index], key_command);
            }
            _ => {
                open.insert(set, (groups.len(), bytes));
                groups.push(vec![key_command]);
            }
        }
    }
    groups
}

async fn run_group(
    session: &Session,
    key_commands: &[&KeyCommand],
    deadline: Time,
) -> Result<Vec<KeyOutcome>, RespReply> {
    loop {
        let outcomes = match key_commands[0].op {
            _ if key_commands.len() == 1 => {
                let answer = submit_all(session, [(&key_commands[0].key, &key_commands[0].op)])
                    .await
                    .remove(0);
                Some(vec![key_commands[0].op.outcome(answer)?])
            }
            KeyOp::Put(..) => put(session, key_commands).await?,
            KeyOp::Delete => delete(session, key_commands).await?,
            _ => read(session, key_commands).await?,
        };
        match outcomes {
            Some(outcomes) => return Ok(outcomes),
            None if clock::now() >= deadline => return Err(contended()),
            None => {}
        }
    }
}

/// Whether the updates were applied; false after a conflict.
async fn commit(session: &Session, updates: Vec<KeyUpdate>) -> Result<bool, RespReply> {
    let commit = session.commit_updates(updates).await.map_err(|error| commit_failed(&error))?;
    Ok(commit != Commit::Conflict)
}

async fn put(
    session: &Session,
    key_commands: &[&KeyCommand],
) -> Result<Option<Vec<KeyOutcome>>, RespReply> {
    let update = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
    let updates = key_commands.iter().filter_map(|KeyCommand { key, op, .. }| {
        let KeyOp::Put(value, _) = op else { return None };
        Some(KeyUpdate { key: key.clone(), update: update.clone(), operand: value.clone() })
    });
    Ok(commit(session, updates.collect())
        .await?
        .then(|| vec![KeyOutcome::Done(1); key_commands.len()]))
}

/// Deletes the keys that exist, on the condition that no key was created or deleted meanwhile.
async fn delete(
    session: &Session,
    key_commands: &[&KeyCommand],
) -> Result<Option<Vec<KeyOutcome>>, RespReply> {
    let answers = submit_all(session, key_commands.iter().map(|it| (&it.key, &KeyOp::Stat))).await;
    let (mut updates, mut outcomes) = (Vec::new(), Vec::new());
    for (key_command, answer) in key_commands.iter().zip(&answers) {
        let mut update = KeyUpdate::check(key_command.key.clone(), Only::Absent);
        let exists = RevisionAtPosition::of(answer)?.revision.is_some();
        if exists {
            update.update = Update { only: Only::Present, action: Action::Delete };
        }
        updates.push(update);
        outcomes.push(if exists { KeyOutcome::Done(1) } else { KeyOutcome::Unmet });
    }
    Ok(commit(session, updates).await?.then_some(outcomes))
}

/// Reads the keys concurrently. If their positions do not prove a snapshot, the primary reads them
/// in one transaction, or else validates the reads.
async fn read(
    session: &Session,
    key_commands: &[&KeyCommand],
) -> Result<Option<Vec<KeyOutcome>>, RespReply> {
    let answers = submit_all(session, key_commands.iter().map(|it| (&it.key, &it.op))).await;
    let seen: Vec<RevisionAtPosition> =
        answers.iter().map(RevisionAtPosition::of).collect::<Result<_, _>>()?;
    if !is_snapshot(&seen) {
        let needs_values = key_commands[0].op == KeyOp::Get;
        let keys = key_commands.iter().map(|it| &it.key);
        if needs_values
            && let Some(mut values) =
                session.read_atomically(keys).await.map_err(|it| error_reply(&it))?
        {
            return Ok(Some(
                key_commands.iter().map(|it| KeyOutcome::Value(values.remove(&it.key))).collect(),
            ));
        }
        let check = |(key_command, seen): (&&KeyCommand, &RevisionAtPosition)| {
            let only = match seen.revision {
                Some(revision) if needs_values => Only::Revision(revision),
                Some(_) => Only::Present,
                None => Only::Absent,
            };
            KeyUpdate::check(key_command.key.clone(), only)
        };
        if !commit(session, key_commands.iter().zip(&seen).map(check).collect()).await? {
            return Ok(None);
        }
    }
    key_commands
        .iter()
        .zip(answers)
        .map(|(key_command, answer)| key_command.op.outcome(answer).map(Some))
        .collect()
}

/// Whether all reads were true at the earliest of their positions. A value is known to be current
/// from its revision through the position of its read, and an absence only at that position.
fn is_snapshot(reads: &[RevisionAtPosition]) -> bool {
    let valid_from = reads.iter().map(|it| it.revision.unwrap_or(it.position.revision())).max();
    valid_from <= reads.iter().map(|it| it.position.revision()).min()
}

#[cfg(test)]
mod tests {
    //! Goal: only reads that were true together count as a snapshot.
    //! Method: positions by hand.

    use tandem_protocol::types::{Op, Position};

    use super::*;

    fn read(revision: Option<u64>, at: u64) -> RevisionAtPosition {
        let position = |op| Position { op: Op(op), ..Position::default() };
        RevisionAtPosition {
            position: position(at),
            revision: revision.map(|it| position(it).revision()),
        }
    }

    #[test]
    fn a_snapshot_needs_a_common_position() {
        assert!(is_snapshot(&[read(Some(3), 5), read(None, 5), read(Some(5), 9)]));
        assert!(!is_snapshot(&[read(Some(3), 5), read(Some(6), 6)]));
        assert!(!is_snapshot(&[read(Some(3), 5), read(None, 6)]));
    }
}
