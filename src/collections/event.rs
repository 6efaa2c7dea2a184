//! The causes of a key's change, as Redis names them in keyspace notifications (rule 56).

use serde::{Deserialize, Serialize};

use crate::hash::{FieldTtlAction, FieldTtlOperation, HashOperation};
use crate::list::{ListEnd, ListOperation};
use crate::operation::Operation;
use crate::set::SetOperation;
use crate::sorted_set::{MemberRange, SortedSetOperation};
use crate::stream::StreamOperation;

/// The classes of `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum KeyEventClass {
    Generic,
    String,
    List,
    Set,
    Hash,
    SortedSet,
    Expired,
    Evicted,
    Stream,
}

macro_rules! key_events {
    ($($event:ident: $name:literal, $class:ident;)*) => {
        /// What has happened to a key. Append-only, because it is sent and logged.
        #[derive(
            Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
        )]
        pub enum KeyEvent {
            $($event,)*
        }

        impl KeyEvent {
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(KeyEvent::$event => $name,)*
                }
            }

            #[must_use]
            pub fn class(self) -> KeyEventClass {
                match self {
                    $(KeyEvent::$event => KeyEventClass::$class,)*
                }
            }
        }
    };
}

key_events! {
    Delete: "del", Generic;
    Expire: "expire", Generic;
    Persist: "persist", Generic;
    RenameFrom: "rename_from", Generic;
    RenameTo: "rename_to", Generic;
    MoveFrom: "move_from", Generic;
    MoveTo: "move_to", Generic;
    CopyTo: "copy_to", Generic;
    Restore: "restore", Generic;
    Expired: "expired", Expired;
    Set: "set", String;
    SetRange: "setrange", String;
    SetBit: "setbit", String;
    Append: "append", String;
    Increment: "incrby", String;
    IncrementFloat: "incrbyfloat", String;
    ListPushLeft: "lpush", List;
    ListPushRight: "rpush", List;
    ListPopLeft: "lpop", List;
    ListPopRight: "rpop", List;
    ListInsert: "linsert", List;
    ListSet: "lset", List;
    ListRemove: "lrem", List;
    ListTrim: "ltrim", List;
    HashPut: "hset", Hash;
    HashDelete: "hdel", Hash;
    HashIncrement: "hincrby", Hash;
    HashIncrementFloat: "hincrbyfloat", Hash;
    SetAdd: "sadd", Set;
    SetRemove: "srem", Set;
    SetPop: "spop", Set;
    SetIntersectionStore: "sinterstore", Set;
    SetUnionStore: "sunionstore", Set;
    SetDifferenceStore: "sdiffstore", Set;
    SortedSetAdd: "zadd", SortedSet;
    SortedSetIncrement: "zincr", SortedSet;
    SortedSetRemove: "zrem", SortedSet;
    SortedSetRemoveByRank: "zremrangebyrank", SortedSet;
    SortedSetRemoveByScore: "zremrangebyscore", SortedSet;
    SortedSetRemoveByLex: "zremrangebylex", SortedSet;
    SortedSetPopMin: "zpopmin", SortedSet;
    SortedSetPopMax: "zpopmax", SortedSet;
    SortedSetIntersectionStore: "zinterstore", SortedSet;
    SortedSetUnionStore: "zunionstore", SortedSet;
    SortedSetDifferenceStore: "zdiffstore", SortedSet;
    SortedSetRangeStore: "zrangestore", SortedSet;
    StreamAdd: "xadd", Stream;
    StreamDelete: "xdel", Stream;
    StreamTrim: "xtrim", Stream;
    StreamSetId: "xsetid", Stream;
    GroupCreate: "xgroup-create", Stream;
    GroupSetId: "xgroup-setid", Stream;
    GroupDestroy: "xgroup-destroy", Stream;
    ConsumerCreate: "xgroup-createconsumer", Stream;
    ConsumerDelete: "xgroup-delconsumer", Stream;
    Evicted: "evicted", Evicted;
    HashExpire: "hexpire", Hash;
    HashPersist: "hpersist", Hash;
    HashExpired: "hexpired", Hash;
}

impl Operation {
    /// Whether this is how a consumer takes a job from a queue, or completes it (rule 16).
    #[must_use]
    pub fn takes_elements(&self) -> bool {
        use KeyEvent::{
            ListPopLeft, ListPopRight, ListRemove, SetPop, SetRemove, SortedSetPopMax,
            SortedSetPopMin, SortedSetRemove,
        };
        use StreamOperation::{Acknowledge, AutoClaim, Claim, Delete, ReadGroup};
        if let Operation::Stream(operation) = self {
            return matches!(
                operation,
                ReadGroup(_) | Claim(_) | AutoClaim(_) | Acknowledge { .. } | Delete(_)
            );
        }
        self.events().any(|event| {
            matches!(event, ListPopLeft | ListPopRight | ListRemove | SetPop | SetRemove)
                || matches!(event, SortedSetPopMax | SortedSetPopMin | SortedSetRemove)
        })
    }

    /// The events of the operation, provided that it has changed its collection. Redis reports no
    /// events for deliveries and acknowledgements.
    pub fn events(&self) -> impl Iterator<Item = KeyEvent> {
        let events = match self {
            Operation::Raw(_) => [Some(KeyEvent::Restore), None],
            Operation::List(ListOperation::Rotate { from, to }) => {
                [push(*to), pop(*from)].map(Some)
            }
            Operation::List(it) => [list_event(it), None],
            Operation::Hash(HashOperation::Ttl(FieldTtlOperation {
                action: put @ FieldTtlAction::Put { .. },
                ..
            })) => [Some(KeyEvent::HashPut), put.sets_deadline().then_some(KeyEvent::HashExpire)],
            Operation::Hash(it) => [hash_event(it), None],
            Operation::Set(it) => [set_event(it), None],
            Operation::SortedSet(it) => [sorted_set_event(it), None],
            Operation::Stream(it) => [stream_event(it), None],
            Operation::String(it) => [it.event(), None],
        };
        events.into_iter().flatten()
    }
}

fn push(end: ListEnd) -> KeyEvent {
    match end {
        ListEnd::Left => KeyEvent::ListPushLeft,
        ListEnd::Right => KeyEvent::ListPushRight,
    }
}

fn pop(end: ListEnd) -> KeyEvent {
    match end {
        ListEnd::Left => KeyEvent::ListPopLeft,
        ListEnd::Right => KeyEvent::ListPopRight,
    }
}

fn list_event(operation: &ListOperation) -> Option<KeyEvent> {
    Some(match operation {
        ListOperation::Push { end, .. } => push(*end),
        ListOperation::Pop { end, .. } => pop(*end),
        ListOperation::Set { .. } => KeyEvent::ListSet,
        ListOperation::Trim { .. } => KeyEvent::ListTrim,
        ListOperation::Insert { .. } | ListOperation::InsertAt { .. } => KeyEvent::ListInsert,
        ListOperation::Remove { .. } | ListOperation::RemoveRuns(_) => KeyEvent::ListRemove,
        _ => return None,
    })
}

fn hash_event(operation: &HashOperation) -> Option<KeyEvent> {
    Some(match operation {
        HashOperation::Set(_) | HashOperation::SetNew { .. } => KeyEvent::HashPut,
        HashOperation::Remove(_) | HashOperation::Take(_) => KeyEvent::HashDelete,
        HashOperation::Increment { .. } => KeyEvent::HashIncrement,
        HashOperation::IncrementFloat { .. } => KeyEvent::HashIncrementFloat,
        _ => return None,
    })
}

fn set_event(operation: &SetOperation) -> Option<KeyEvent> {
    Some(match operation {
        SetOperation::Add(_) => KeyEvent::SetAdd,
        SetOperation::Remove(_) => KeyEvent::SetRemove,
        SetOperation::Pop { .. } | SetOperation::Discard { .. } => KeyEvent::SetPop,
        _ => return None,
    })
}

fn sorted_set_event(operation: &SortedSetOperation) -> Option<KeyEvent> {
    Some(match operation {
        SortedSetOperation::Add { .. } => KeyEvent::SortedSetAdd,
        SortedSetOperation::Increment { .. } => KeyEvent::SortedSetIncrement,
        SortedSetOperation::Remove(_) => KeyEvent::SortedSetRemove,
        SortedSetOperation::RemoveRange(range) => match range {
            MemberRange::Rank { .. } => KeyEvent::SortedSetRemoveByRank,
            MemberRange::Score { .. } => KeyEvent::SortedSetRemoveByScore,
            MemberRange::Lex { .. } => KeyEvent::SortedSetRemoveByLex,
        },
        SortedSetOperation::Pop { is_reversed: false, .. } => KeyEvent::SortedSetPopMin,
        SortedSetOperation::Pop { is_reversed: true, .. } => KeyEvent::SortedSetPopMax,
        _ => return None,
    })
}

fn stream_event(operation: &StreamOperation) -> Option<KeyEvent> {
    Some(match operation {
        StreamOperation::Add { .. } => KeyEvent::StreamAdd,
        StreamOperation::Delete(_) => KeyEvent::StreamDelete,
        StreamOperation::Trim(_) => KeyEvent::StreamTrim,
        StreamOperation::SetId { .. } => KeyEvent::StreamSetId,
        StreamOperation::CreateGroup { .. } => KeyEvent::GroupCreate,
        StreamOperation::SetGroupId { .. } => KeyEvent::GroupSetId,
        StreamOperation::DestroyGroup { .. } => KeyEvent::GroupDestroy,
        StreamOperation::CreateConsumer { .. } => KeyEvent::ConsumerCreate,
        StreamOperation::DeleteConsumer { .. } => KeyEvent::ConsumerDelete,
        StreamOperation::RestoreEntries(_) => KeyEvent::Restore,
        _ => return None,
    })
}
