//! `MGET`, `MSET`, `DEL`, `EXISTS` and their synonyms outside a transaction.
//!
//! The keys are grouped by key set. Each group is atomic (rule 22), and groups run concurrently. A
//! group beyond the limits of a transaction is split. A write that was applied to only some groups
//! reports `UNCERTAIN`.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use futures_util::future::join_all;
use tandem_client::{Action, Commit, Error, Lifetime, Only, Session, Update};
use tandem_os::clock;
use tandem_protocol::message::Reply as ServerReply;
use tandem_protocol::message::{KeyUpdate, TRANSACTION_KEYS_MAX};
use tandem_protocol::placement::Spread;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Position, Revision};

use super::output::value_bytes;
use super::plan::Join;
use super::port::Port;
use super::reply::Reply;
use super::step::{Deed, Outcome, Step, commit_failed, contended, failed};

/// The most keys of the groups that run concurrently. A session allows twice as many operations.
const KEYS_IN_FLIGHT_MAX: usize = 2 * TRANSACTION_KEYS_MAX;

/// An upper bound on what a key adds to an encoded transaction, besides its name and value.
const UPDATE_OVERHEAD_BYTES: usize = 24;

/// Runs steps that all have the same kind of deed.
///
/// # Errors
/// A group failed.
pub async fn run(
    port: &Port,
    session: &Session,
    steps: Vec<Step>,
    join: Join,
) -> Result<Reply, Reply> {
    let deadline = clock::now() + Span::from(port.options.timeout);
    // Of two values for one key, the later one counts.
    let distinct: HashMap<&Bytes, &Step> = steps.iter().map(|it| (&it.key, it)).collect();
    let spread = port.spread().await?;
    let groups = group(distinct.values().copied(), spread, port.options.value_bytes_max);
    let mut replies: HashMap<&Bytes, Reply> = HashMap::with_capacity(distinct.len());
    let (mut rest, mut reply_bytes) = (&groups[..], 0);
    while !rest.is_empty() {
        let mut keys = 0;
        let fits = |group: &&Vec<&Step>| {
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
                    for (step, outcome) in group.iter().zip(outcomes) {
                        let reply = step.tell.reply(outcome);
                        reply_bytes += value_bytes(&reply);
                        replies.insert(&step.key, reply);
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        if !errors.is_empty() {
            let is_change = |it: &&Reply| steps[0].deed.is_write() && **it != Reply::Number(0);
            return Err(combine(errors, replies.values().filter(is_change).count()));
        }
        port.check_reply_size(reply_bytes)?;
    }
    // A key that is named twice is read twice, but deleted once.
    Ok(join.reply(match steps[0].deed.is_write() {
        true => replies.into_values().collect(),
        false => steps.iter().map(|it| replies[&it.key].clone()).collect(),
    }))
}

/// The error of a command that has changed `changed` keys although some groups failed.
#[must_use]
pub fn combine(mut errors: Vec<Reply>, changed: usize) -> Reply {
    let is_unknown = |it: &Reply| matches!(it, Reply::Error(it) if it.starts_with("UNCERTAIN"));
    match errors.swap_remove(errors.iter().position(is_unknown).unwrap_or(0)) {
        Reply::Error(cause) if changed > 0 => Reply::Error(format!(
            "UNCERTAIN the command was partly applied: at least {changed} keys changed; error \
             for the remaining keys: {cause}"
        )),
        error => error,
    }
}

/// Splits steps into groups that each fit into one transaction.
fn group<'a>(
    steps: impl Iterator<Item = &'a Step>,
    spread: Spread,
    bytes_max: usize,
) -> Vec<Vec<&'a Step>> {
    let mut groups: Vec<Vec<&Step>> = Vec::new();
    // The index and the size of each key set's last group.
    let mut open = BTreeMap::new();
    for step in steps {
        let value = if let Deed::Put(value, _) = &step.deed { value.len() } else { 0 };
        let bytes = step.key.len() + value + UPDATE_OVERHEAD_BYTES;
        let set = spread.key_set(&step.key);
        match open.get_mut(&set) {
            Some(&mut (index, ref mut size))
                if *size + bytes <= bytes_max
                    && Vec::len(&groups[index]) < TRANSACTION_KEYS_MAX =>
            {
                *size += bytes;
                Vec::push(&mut groups[index], step);
            }
            _ => {
                open.insert(set, (groups.len(), bytes));
                groups.push(vec![step]);
            }
        }
    }
    groups
}

async fn run_group(
    session: &Session,
    steps: &[&Step],
    deadline: Time,
) -> Result<Vec<Outcome>, Reply> {
    loop {
        let outcomes = match steps[0].deed {
            _ if steps.len() == 1 => {
                let answer = submit_all(session, [(&steps[0].key, &steps[0].deed)]).await.remove(0);
                Some(vec![steps[0].deed.outcome(answer)?])
            }
            Deed::Put(..) => put(session, steps).await?,
            Deed::Delete => delete(session, steps).await?,
            _ => read(session, steps).await?,
        };
        match outcomes {
            Some(outcomes) => return Ok(outcomes),
            None if clock::now() >= deadline => return Err(contended()),
            None => {}
        }
    }
}

/// Whether the updates were applied; false after a conflict.
async fn commit(session: &Session, updates: Vec<KeyUpdate>) -> Result<bool, Reply> {
    let commit = session.commit_updates(updates).await.map_err(|error| commit_failed(&error))?;
    Ok(commit != Commit::Conflict)
}

async fn put(session: &Session, steps: &[&Step]) -> Result<Option<Vec<Outcome>>, Reply> {
    let update = Update { only: Only::Always, action: Action::Put(Lifetime::Endless) };
    let updates = steps.iter().filter_map(|Step { key, deed, .. }| {
        let Deed::Put(value, _) = deed else { return None };
        Some(KeyUpdate { key: key.clone(), update: update.clone(), operand: value.clone() })
    });
    Ok(commit(session, updates.collect()).await?.then(|| vec![Outcome::Done(1); steps.len()]))
}

/// Deletes the keys that exist, on the condition that no key was created or deleted meanwhile.
async fn delete(session: &Session, steps: &[&Step]) -> Result<Option<Vec<Outcome>>, Reply> {
    let answers = submit_all(session, steps.iter().map(|it| (&it.key, &Deed::Measure))).await;
    let (mut updates, mut outcomes) = (Vec::new(), Vec::new());
    for (step, answer) in steps.iter().zip(&answers) {
        let mut update = KeyUpdate::check(step.key.clone(), Only::Absent);
        let exists = Observation::of(answer)?.revision.is_some();
        if exists {
            update.update = Update { only: Only::Present, action: Action::Delete };
        }
        updates.push(update);
        outcomes.push(if exists { Outcome::Done(1) } else { Outcome::Unmet });
    }
    Ok(commit(session, updates).await?.then_some(outcomes))
}

/// Reads the keys concurrently. If their positions do not prove a snapshot, the primary reads them
/// in one transaction, or else validates the reads.
async fn read(session: &Session, steps: &[&Step]) -> Result<Option<Vec<Outcome>>, Reply> {
    let answers = submit_all(session, steps.iter().map(|it| (&it.key, &it.deed))).await;
    let seen: Vec<Observation> = answers.iter().map(Observation::of).collect::<Result<_, _>>()?;
    if !is_snapshot(&seen) {
        let needs_values = steps[0].deed == Deed::Get;
        let keys = steps.iter().map(|it| &it.key);
        if needs_values
            && let Some(mut values) =
                session.read_atomically(keys).await.map_err(|it| failed(&it))?
        {
            return Ok(Some(
                steps.iter().map(|it| Outcome::Value(values.remove(&it.key))).collect(),
            ));
        }
        let check = |(step, seen): (&&Step, &Observation)| {
            let only = match seen.revision {
                Some(revision) if needs_values => Only::Revision(revision),
                Some(_) => Only::Present,
                None => Only::Absent,
            };
            KeyUpdate::check(step.key.clone(), only)
        };
        if !commit(session, steps.iter().zip(&seen).map(check).collect()).await? {
            return Ok(None);
        }
    }
    steps.iter().zip(answers).map(|(step, answer)| step.deed.outcome(answer).map(Some)).collect()
}

/// Runs one operation per key concurrently, and returns the answers in order.
pub async fn submit_all<'a>(
    session: &Session,
    deeds: impl IntoIterator<Item = (&'a Bytes, &'a Deed)>,
) -> Vec<Result<ServerReply, Error>> {
    let mut pipeline = session.command_pipeline();
    (0..).zip(deeds).for_each(|(tag, (key, deed))| deed.submit(key, &mut pipeline, tag));
    let mut ended = Vec::new();
    while pipeline.in_flight() > 0 {
        pipeline.next_batch(&mut ended).await;
    }
    ended.sort_unstable_by_key(|&(tag, _)| tag);
    ended.into_iter().map(|(_, answer)| answer).collect()
}

/// What a read has shown about a key.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub position: Position,
    /// None if the key was absent.
    pub revision: Option<Revision>,
}

impl Observation {
    /// # Errors
    /// The read failed.
    pub fn of(answer: &Result<ServerReply, Error>) -> Result<Observation, Reply> {
        let (position, revision) = match answer.as_ref().map_err(failed)? {
            ServerReply::Found { position, revision, .. } => (position, Some(*revision)),
            ServerReply::Stat { position, revision, .. } => (position, Some(*revision)),
            ServerReply::Absent { position } => (position, None),
            _ => return Err(Reply::error("ERR the server's response does not match the request")),
        };
        Ok(Observation { position: *position, revision })
    }
}

/// Whether all reads were true at the earliest of their positions. A value is known to be current
/// from its revision through the position of its read, and an absence only at that position.
fn is_snapshot(reads: &[Observation]) -> bool {
    let valid_from = reads.iter().map(|it| it.revision.unwrap_or(it.position.revision())).max();
    valid_from <= reads.iter().map(|it| it.position.revision()).min()
}

#[cfg(test)]
mod tests {
    //! Goal: only reads that were true together count as a snapshot, and a partial write is never
    //! reported as not applied.
    //! Method: positions and errors by hand.

    use tandem_protocol::types::Op;

    use super::*;

    fn read(revision: Option<u64>, at: u64) -> Observation {
        let position = |op| Position { op: Op(op), ..Position::default() };
        Observation { position: position(at), revision: revision.map(|it| position(it).revision()) }
    }

    #[test]
    fn a_snapshot_needs_a_common_position() {
        assert!(is_snapshot(&[read(Some(3), 5), read(None, 5), read(Some(5), 9)]));
        assert!(!is_snapshot(&[read(Some(3), 5), read(Some(6), 6)]));
        assert!(!is_snapshot(&[read(Some(3), 5), read(None, 6)]));
    }

    #[test]
    fn a_partial_write_is_uncertain() {
        let (timeout, unknown) = (Reply::error("TRYAGAIN a"), Reply::error("UNCERTAIN b"));
        assert_eq!(combine(vec![timeout.clone()], 0), timeout);
        assert_eq!(combine(vec![timeout.clone(), unknown.clone()], 0), unknown);
        assert!(matches!(combine(vec![timeout], 1), Reply::Error(it) if it.starts_with("UNCERT")));
    }
}
