//! Converts the replies and failures of operations on streams to Redis replies.

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::stream::{StreamEntry, StreamFailure, StreamId, StreamReply};

use super::info;
use crate::commands::quoted;
use crate::resp::reply::RespReply;

/// The command that an operation belongs to, as far as its reply depends on that.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StreamFormat {
    Add,
    /// A number, which is 0 without the stream or the group.
    Count,
    Range,
    /// A range with `COUNT 0`.
    EmptyRange,
    SetId,
    Group,
    /// `XREAD`, or `XREADGROUP` with `>`.
    Read,
    /// `XREADGROUP` with an ID, which lists its stream even without entries.
    History,
    Claim,
    Pending {
        now: u64,
    },
    Info {
        now: u64,
    },
    FullInfo,
}

pub(super) fn count(count: u64) -> RespReply {
    RespReply::Integer(count as i64)
}

pub(super) fn id(id: StreamId) -> RespReply {
    RespReply::bulk(id.to_string())
}

pub(super) fn list<T>(items: Vec<T>, format: impl FnMut(T) -> RespReply) -> RespReply {
    RespReply::array(items.into_iter().map(format))
}

pub(super) fn entry(entry: StreamEntry) -> RespReply {
    let strings = entry.fields.into_iter().flat_map(|(name, value)| [name, value]);
    let fields = Vec::from_iter(strings.map(RespReply::Bulk));
    let fields = if fields.is_empty() { RespReply::NullArray } else { RespReply::Array(fields) };
    RespReply::Array(vec![id(entry.id), fields])
}

/// A claimed entry has no fields only with `JUSTID`.
fn claimed(claimed: StreamEntry) -> RespReply {
    if claimed.fields.is_empty() { id(claimed.id) } else { entry(claimed) }
}

/// Combines the replies of reads of single streams. The first error takes precedence.
#[must_use]
pub fn merge_reads(replies: Vec<RespReply>) -> RespReply {
    let mut streams = Vec::new();
    for reply in replies {
        match reply {
            RespReply::NestedMap(stream) => streams.extend(stream),
            RespReply::NullArray => {}
            error => return error,
        }
    }
    if streams.is_empty() { RespReply::NullArray } else { RespReply::NestedMap(streams) }
}

impl StreamFormat {
    /// Like `reply`, but also builds the replies that contain the name of the stream or the group.
    #[must_use]
    pub fn named_reply(
        self,
        key: &[u8],
        operation: impl FnOnce() -> Option<Operation>,
        reply: StreamReply,
    ) -> RespReply {
        use StreamFormat::{Claim, Group, History, Info, Pending, Read};
        match (self, reply) {
            (Read | History, StreamReply::Entries(entries) | StreamReply::Read { entries, .. }) => {
                if self == Read && entries.is_empty() {
                    return RespReply::NullArray;
                }
                let key = RespReply::Bulk(Bytes::copy_from_slice(key));
                RespReply::NestedMap(vec![(key, list(entries, entry))])
            }
            (Group | Info { .. }, StreamReply::Failed(StreamFailure::NoGroup))
            | (
                Read | History | Claim | Pending { .. },
                StreamReply::Failed(StreamFailure::NoGroup | StreamFailure::NoStream),
            ) => {
                let group = match operation() {
                    Some(Operation::Stream(operation)) => operation.group().map(|it| quoted(it)),
                    _ => None,
                };
                self.no_group(&quoted(key), &group.unwrap_or_default())
            }
            (_, reply) => self.reply(reply),
        }
    }

    fn no_group(self, key: &str, group: &str) -> RespReply {
        let missing = format!("NOGROUP No such key '{key}' or consumer group '{group}'");
        RespReply::error(match self {
            StreamFormat::Read | StreamFormat::History => {
                missing + " in XREADGROUP with GROUP option"
            }
            StreamFormat::Claim | StreamFormat::Pending { .. } => missing,
            _ => format!("NOGROUP No such consumer group '{group}' for key name '{key}'"),
        })
    }

    #[must_use]
    pub fn reply(self, reply: StreamReply) -> RespReply {
        let now = match self {
            StreamFormat::Pending { now } | StreamFormat::Info { now } => now,
            _ => 0,
        };
        match reply {
            StreamReply::Count(number) => count(number),
            StreamReply::Done => RespReply::OK,
            StreamReply::Failed(failure) => self.failure(failure),
            StreamReply::Added { id: added, .. } => id(added),
            StreamReply::Entries(_) if self == StreamFormat::EmptyRange => RespReply::NullArray,
            StreamReply::Entries(entries) if self == StreamFormat::Claim => list(entries, claimed),
            StreamReply::Entries(entries) | StreamReply::Read { entries, .. } => {
                list(entries, entry)
            }
            StreamReply::AutoClaimed { next, entries, deleted } => {
                RespReply::Array(vec![id(next), list(entries, claimed), list(deleted, id)])
            }
            StreamReply::PendingSummary(summary) => info::pending_summary(summary),
            StreamReply::Pending(entries) => list(entries, |it| info::pending_entry(it, now)),
            StreamReply::Info(stream) if self == StreamFormat::FullInfo => {
                info::full_stream(*stream)
            }
            StreamReply::Info(stream) => info::stream(*stream),
            StreamReply::Groups(groups) => list(groups, info::group),
            StreamReply::Consumers(consumers) => list(consumers, |it| info::consumer(it, now)),
        }
    }

    fn failure(self, failure: StreamFailure) -> RespReply {
        use StreamFailure as Failure;
        RespReply::error(match (failure, self) {
            (_, StreamFormat::Count) => return RespReply::Integer(0),
            (_, StreamFormat::Range | StreamFormat::EmptyRange) => {
                return RespReply::Array(Vec::new());
            }
            (Failure::NoStream, StreamFormat::Add) => return RespReply::Null,
            (Failure::NoStream, StreamFormat::Group) => {
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
                 want to use the MKSTREAM option to create an empty stream automatically."
            }
            (Failure::NoStream, _) => "ERR no such key",
            (Failure::GroupExists, _) => "BUSYGROUP Consumer Group name already exists",
            (Failure::IdNotIncreasing, _) => {
                "ERR The ID specified in XADD is equal or smaller than the target stream top item"
            }
            (Failure::IdsExhausted, _) => {
                "ERR The stream has exhausted the last possible ID, unable to add more items"
            }
            (Failure::LastIdBelowDeleted, _) => {
                "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"
            }
            (Failure::LastIdBelowEntry, _) => {
                "ERR The ID specified in XSETID is smaller than the target stream top item"
            }
            (Failure::EntriesAddedBelowLen, _) => {
                "ERR The entries_added specified in XSETID is smaller than the target stream length"
            }
            (Failure::NoConsumer, _) => {
                "ERR the stream has too many consumers to create one implicitly; use XGROUP \
                 DELCONSUMER or XGROUP CREATECONSUMER"
            }
            (Failure::NoGroup | Failure::NoFields, _) => {
                return RespReply::error(format!("ERR {failure}"));
            }
        })
    }
}
