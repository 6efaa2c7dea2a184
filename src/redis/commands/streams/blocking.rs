//! Decides when a blocked `XREAD` or `XREADGROUP` runs again.
//!
//! The first attempt always runs, to report errors and to create the consumer. Later attempts run
//! only if a read-only probe has found work, so that waiting consumers do not wake each other.
//! Every delivery follows a probe, so that none is sent to a key set that has stopped answering,
//! where it could run after its client has left.

use bytes::Bytes;
use tandem_protocol::collections::stream::{StreamOperation, StreamReadStart, StreamReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{Step, StepResult};

use super::reads::{ReadOptions, read_start};
use crate::commands::blocking::{BlockingMode, BlockingPlan, BlockingRead};

struct BlockedStreamRead {
    /// The command. After the first probes, IDs replace its `$` and `+`.
    args: Vec<Bytes>,
    options: ReadOptions,
    is_first_attempt: bool,
}

/// Returns `None` if the command has no `BLOCK`.
pub fn plan(args: &[Bytes]) -> Option<BlockingPlan> {
    let options = ReadOptions::parse(args).ok().filter(|it| it.is_blocking)?;
    let (keys, timeout) = (args[options.keys.clone()].to_vec(), options.timeout);
    let read = BlockedStreamRead { args: args.to_vec(), options, is_first_attempt: true };
    Some(BlockingPlan { keys, timeout, mode: BlockingMode::Read(Box::new(read)) })
}

fn stream_reply(result: &StepResult) -> Option<StreamReply> {
    let StepResult::Collection(reply, _) = result else { return None };
    if let OperationReply::Stream(reply) = reply.decode()? { Some(reply) } else { None }
}

impl BlockedStreamRead {
    /// The command, for only those streams whose probes have found an entry. As in Redis, a key
    /// that has changed its type does not end the wait.
    fn read_ready_streams(&self, probed: &[StepResult]) -> Option<Vec<Bytes>> {
        let has_entry = |result| match stream_reply(result) {
            Some(StreamReply::Read { entries, .. }) => !entries.is_empty(),
            _ => false,
        };
        let ready = self.options.streams(&self.args).zip(probed).filter(|it| has_entry(it.1));
        let (keys, ids): (Vec<_>, Vec<_>) =
            ready.map(|((key, id), _)| (key.clone(), id.clone())).unzip();
        (!keys.is_empty())
            .then(|| [&self.args[..self.options.keys.start], &keys[..], &ids[..]].concat())
    }
}

impl BlockingRead for BlockedStreamRead {
    fn probes(&self) -> Vec<Step> {
        let streams = self.options.streams(&self.args);
        let is_relative = |(_, id): (_, &Bytes)| matches!(&id[..], b"$" | b"+");
        let is_relative = self.options.streams(&self.args).any(is_relative);
        if self.is_first_attempt && !is_relative && self.options.group.is_none() {
            return Vec::new();
        }
        let probe = |(key, id): (&Bytes, &Bytes)| {
            let operation = match &self.options.group {
                Some((group, _)) => StreamOperation::Undelivered { group: group.clone() },
                None => StreamOperation::Read {
                    start: read_start(id).unwrap_or(StreamReadStart::End),
                    count: (!self.is_first_attempt).into(),
                },
            };
            Step::collection(key.clone(), &Operation::Stream(operation))
        };
        streams.map(probe).collect()
    }

    fn attempt(&mut self, probed: Vec<StepResult>) -> Option<Vec<Bytes>> {
        if self.is_first_attempt {
            for (id, result) in self.args[self.options.keys.end..].iter_mut().zip(&probed) {
                if let (b"$" | b"+", Some(StreamReply::Read { after, .. })) =
                    (&id[..], stream_reply(result))
                {
                    *id = after.to_string().into();
                }
            }
            return Some(self.args.clone());
        }
        if self.options.group.is_none() {
            return self.read_ready_streams(&probed);
        }
        let has_work = probed.iter().any(|it| stream_reply(it) != Some(StreamReply::Count(0)));
        has_work.then(|| self.args.clone())
    }

    fn on_wait(&mut self) {
        self.is_first_attempt = false;
    }
}
