//! The model of a stream with at most one consumer group, which has at most one consumer.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::collections::stream::{
    NewEntryId, StreamEntry, StreamFailure, StreamGroupInfo, StreamId, StreamOperation,
    StreamReply, StreamTrim, TrimThreshold,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::types::Value;

pub const GROUP: Value = Value::from_static(b"group");
pub const CONSUMER: Value = Value::from_static(b"consumer");

/// The workload's IDs are `0-1`, `0-2` and so on, so the model has only their sequence numbers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct StreamModel {
    entries: BTreeMap<u64, Vec<(Value, Value)>>,
    last: u64,
    group: Option<GroupModel>,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct GroupModel {
    last_delivered: u64,
    pending: BTreeSet<u64>,
    has_consumer: bool,
}

impl StreamModel {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }
}

pub fn read(execute: impl Fn(Operation) -> Option<OperationReply>) -> Option<StreamModel> {
    let everything = Operation::Stream(StreamOperation::FullInfo { count: u64::MAX });
    let OperationReply::Stream(StreamReply::Info(info)) = execute(everything)? else { return None };
    let group = |it: &StreamGroupInfo| GroupModel {
        last_delivered: it.last_delivered_id.sequence,
        pending: it.pending.iter().map(|it| it.id.sequence).collect(),
        has_consumer: it.consumer_count > 0,
    };
    Some(StreamModel {
        entries: info.entries.into_iter().map(|it| (it.id.sequence, it.fields)).collect(),
        last: info.last_id.sequence,
        group: info.groups.first().map(group),
    })
}

pub fn run(stream: &mut Option<StreamModel>, operation: &StreamOperation) -> StreamReply {
    if let StreamOperation::Add { .. } | StreamOperation::CreateGroup { .. } = operation {
        stream.get_or_insert_default();
    }
    let Some(StreamModel { entries, last, group }) = stream else {
        return StreamReply::Failed(StreamFailure::NoStream);
    };
    match (operation, group) {
        (
            StreamOperation::Add {
                id: NewEntryId::NextSequence { milliseconds: 0 },
                fields,
                trim: Some(StreamTrim { threshold: TrimThreshold::MaxLen(len_max), .. }),
                ..
            },
            _,
        ) => {
            *last += 1;
            entries.insert(*last, fields.clone());
            let trimmed = (entries.len() as u64).saturating_sub(*len_max);
            (0..trimmed).for_each(|_| drop(entries.pop_first()));
            StreamReply::Added { id: StreamId::new(0, *last), trimmed }
        }
        (StreamOperation::CreateGroup { .. }, Some(_)) => {
            StreamReply::Failed(StreamFailure::GroupExists)
        }
        (StreamOperation::CreateGroup { .. }, group) => {
            *group = Some(GroupModel::default());
            StreamReply::Done
        }
        (_, None) => StreamReply::Failed(StreamFailure::NoGroup),
        (StreamOperation::ReadGroup(read), Some(group)) => {
            let new = entries.range(group.last_delivered + 1..).take(read.count as usize);
            let mut delivered = Vec::new();
            for (&sequence, fields) in new {
                group.last_delivered = sequence;
                group.pending.insert(sequence);
                delivered
                    .push(StreamEntry { id: StreamId::new(0, sequence), fields: fields.clone() });
            }
            group.has_consumer = true;
            StreamReply::Entries(delivered)
        }
        (StreamOperation::Acknowledge { ids, .. }, Some(group)) => {
            let removed = ids.iter().filter(|id| group.pending.remove(&id.sequence));
            StreamReply::Count(removed.count() as u64)
        }
        _ => unreachable!("the model lacks {operation:?}"),
    }
}
