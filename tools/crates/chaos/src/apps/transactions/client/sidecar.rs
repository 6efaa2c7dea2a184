//! Sends transactions through the sidecar on this node, which may be killed at any time.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpStream};

use anyhow::{Context, Result};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_sim::rng::Rng;

use super::{Recorder, generator};
use crate::apps::lists;
use crate::apps::redis::connection::{
    CommandOutcome, RedisConnection, RedisRequest, integer, ok, request,
};
use crate::apps::transactions::SIDECAR_PORT;
use crate::apps::transactions::journal::{Method, Outcome};
use crate::apps::transactions::operation::{Operation, list_suffix, text};

/// Runs one command for each key. Its name and its argument, if any, are in `ARGV`.
const SCRIPT: &str = "\
    local replies = {}
    for index, key in ipairs(KEYS) do
        local name, argument = ARGV[2 * index - 1], ARGV[2 * index]
        if name == 'GET' then
            replies[index] = redis.call(name, key)
        elseif name == 'LRANGE' then
            replies[index] = redis.call(name, key, 0, -1)
        else
            replies[index] = redis.call(name, key, argument)
        end
    end
    return replies";

/// Reconnects when its connection has failed.
#[derive(Default)]
pub struct SidecarClient {
    connection: Option<RedisConnection>,
}

impl SidecarClient {
    /// Runs one transaction or pipeline; returns whether it committed.
    ///
    /// # Errors
    /// A reply was unexpected, or the journal cannot be written.
    pub fn round(&mut self, recorder: &Recorder, rng: &mut Rng) -> Result<bool> {
        if self.connection.is_none() {
            let Ok(stream) = TcpStream::connect((Ipv4Addr::LOCALHOST, SIDECAR_PORT)) else {
                return Ok(false);
            };
            self.connection = Some(RedisConnection::tcp(stream)?);
        }
        if rng.below(5) == 0 {
            return self.pipeline(recorder, &generator::list_operations(recorder, rng));
        }
        let all = &generator::transaction(recorder, rng);
        match (rng.below(3), all.iter().all(|it| it.is_read())) {
            (0, _) => recorder.record(Method::Multi, all, || self.multi(all)),
            (1, _) => recorder.record(Method::Script, all, || self.script(all)),
            (_, true) if all.iter().any(|it| it.is_on_real_list()) => {
                recorder.record(Method::Multi, all, || self.multi(all))
            }
            (_, true) => recorder.record(Method::MGet, all, || self.mget(all)),
            (_, false) => recorder.record(Method::Watch, all, || self.watch(all)),
        }
    }

    /// The replies, or none if the connection has failed.
    fn send(&mut self, requests: &[RedisRequest]) -> Option<Vec<OwnedFrame>> {
        let mut connection = self.connection.take()?;
        let replies = connection.pipeline(requests).ok()?;
        self.connection = Some(connection);
        Some(replies)
    }

    /// Sends `requests`, the last of which replies with one result for each operation.
    fn commit(&mut self, requests: &[RedisRequest], operations: &[Operation]) -> Result<Outcome> {
        let Some(reply) = self.send(requests).and_then(|mut it| it.pop()) else {
            return Ok(Outcome::Unknown);
        };
        outcome(&reply, |reply| reads(operations, array(reply)?))
    }

    fn multi(&mut self, operations: &[Operation]) -> Result<Outcome> {
        let commands = operations.iter().copied().map(command).collect();
        self.commit(&[vec![request("MULTI")], commands, vec![request("EXEC")]].concat(), operations)
    }

    fn script(&mut self, operations: &[Operation]) -> Result<Outcome> {
        let mut eval = vec!["EVAL".to_owned(), SCRIPT.to_owned(), operations.len().to_string()];
        eval.extend(operations.iter().map(|it| it.key()));
        for command in operations.iter().copied().map(command) {
            eval.extend([command[0].clone(), command.get(2).cloned().unwrap_or_default()]);
        }
        self.commit(&[eval], operations)
    }

    fn mget(&mut self, operations: &[Operation]) -> Result<Outcome> {
        self.commit(&[on_keys("MGET", operations)], operations)
    }

    fn watch(&mut self, operations: &[Operation]) -> Result<Outcome> {
        let Some(mut values) = self.watch_and_read(operations)? else {
            return Ok(Outcome::Aborted);
        };
        let (mut reads, mut mset) = (Vec::new(), request("MSET"));
        let mut requests = vec![request("MULTI")];
        for operation in operations {
            let value = values.get_mut(&operation.key()).context("every key was read")?;
            *value = operation.apply(value)?;
            if operation.is_read() {
                reads.push(value.clone());
            } else if operation.is_on_real_list() {
                requests.push(command(*operation));
            } else {
                mset.extend([operation.key(), value.clone()]);
            }
        }
        requests.extend((mset.len() > 1).then_some(mset));
        requests.push(request("EXEC"));
        let is_written = |it: &OwnedFrame| ok(it).is_some() || integer(it).is_some();
        match self.send(&requests).as_deref() {
            Some([.., OwnedFrame::Null]) => Ok(Outcome::Aborted),
            Some([.., reply]) => {
                outcome(reply, |it| array(it)?.iter().all(is_written).then_some(reads))
            }
            _ => Ok(Outcome::Unknown),
        }
    }

    /// The values of the keys, which are now watched. After a failure no key is watched.
    fn watch_and_read(&mut self, all: &[Operation]) -> Result<Option<BTreeMap<String, String>>> {
        let reads = all.iter().map(|it| read_command(*it));
        let requests = Vec::from_iter([on_keys("WATCH", all)].into_iter().chain(reads));
        let Some(replies) = self.send(&requests) else { return Ok(None) };
        let watching = CommandOutcome::of(&replies[0], ok)?.applied();
        let values = replies[1..].iter().map(|it| Ok(CommandOutcome::of(it, value)?.applied()));
        let values = watching.and(values.collect::<Result<Option<Vec<String>>>>()?);
        if values.is_none() {
            self.send(&[request("UNWATCH")]);
        }
        Ok(values.map(|values| all.iter().map(|it| it.key()).zip(values).collect()))
    }

    fn pipeline(&mut self, recorder: &Recorder, operations: &[Operation]) -> Result<bool> {
        let pipeline = Some(recorder.new_id());
        let invoke = |it: &Operation| recorder.invoke(Method::Pipeline, pipeline, &[*it]);
        let ids = operations.iter().map(invoke).collect::<Result<Vec<u64>>>()?;
        let replies = self.send(&operations.iter().copied().map(command).collect::<Vec<_>>());
        let mut is_committed = true;
        for (index, id) in ids.into_iter().enumerate() {
            let parse = |it: &OwnedFrame| reads(&[operations[index]], std::slice::from_ref(it));
            let outcome = match &replies {
                Some(replies) => outcome(&replies[index], parse)?,
                None => Outcome::Unknown,
            };
            is_committed &= matches!(outcome, Outcome::Committed(_));
            recorder.journal.complete(id, outcome)?;
        }
        Ok(is_committed)
    }
}

fn command(operation: Operation) -> RedisRequest {
    let key = operation.key();
    request(&match operation {
        Operation::ReadList(_) | Operation::ReadAccount(_) => return read_command(operation),
        Operation::Append { element, .. } if lists::is_list(&key) => {
            format!("RPUSH {key} {element}")
        }
        Operation::Append { element, .. } => format!("APPEND {key} {}", list_suffix(element)),
        Operation::Deposit { amount, .. } => format!("INCRBY {key} {amount}"),
    })
}

/// Reads the key of any operation.
fn read_command(operation: Operation) -> RedisRequest {
    let key = operation.key();
    request(&if lists::is_list(&key) { format!("LRANGE {key} 0 -1") } else { format!("GET {key}") })
}

fn on_keys(name: &str, operations: &[Operation]) -> RedisRequest {
    [name.to_owned()].into_iter().chain(operations.iter().map(|it| it.key())).collect()
}

fn outcome(
    reply: &OwnedFrame,
    parse: impl FnOnce(&OwnedFrame) -> Option<Vec<String>>,
) -> Result<Outcome> {
    Ok(match CommandOutcome::of(reply, parse)? {
        CommandOutcome::Applied(reads) => Outcome::Committed(reads),
        CommandOutcome::NotApplied => Outcome::Aborted,
        CommandOutcome::Uncertain => Outcome::Unknown,
    })
}

/// The values of the reads among `operations`, if every reply has the expected type.
fn reads(operations: &[Operation], replies: &[OwnedFrame]) -> Option<Vec<String>> {
    let (reads, writes): (Vec<_>, Vec<_>) =
        operations.iter().zip(replies).partition(|(operation, _)| operation.is_read());
    let is_valid = operations.len() == replies.len()
        && writes.iter().all(|(_, reply)| matches!(reply, OwnedFrame::Integer(_)));
    is_valid.then(|| reads.iter().map(|(_, reply)| value(reply)).collect())?
}

fn array(reply: &OwnedFrame) -> Option<&[OwnedFrame]> {
    if let OwnedFrame::Array(replies) = reply { Some(replies) } else { None }
}

fn value(reply: &OwnedFrame) -> Option<String> {
    match reply {
        OwnedFrame::BulkString(value) => Some(text(value)),
        OwnedFrame::Null => Some(String::new()),
        OwnedFrame::Array(elements) => elements.iter().map(|it| Some(value(it)? + ",")).collect(),
        _ => None,
    }
}
