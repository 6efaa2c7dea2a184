//! Prepares an operation that names many elements: sorts it for the tree, and splits it so that
//! each request has a bounded size.

use bytes::Bytes;

use crate::hash::{FieldPutCondition, FieldTtlAction, FieldTtlOperation, HashOperation};
use crate::hashed::{self, SMALL_LEN_MAX};
use crate::list::ListOperation;
use crate::operation::Operation;
use crate::raw::{RawChunk, RawOperation};
use crate::set::SetOperation;
use crate::sorted_set::SortedSetOperation;
use crate::stream::StreamOperation;
use crate::string::{StringEdit, StringOperation};

/// What an element counts in addition to its bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 16;

impl Operation {
    /// The same operation with its elements in the order of their tree, so that it edits each page
    /// once. The reply is the same. A small hash keeps its order of insertion.
    #[must_use]
    pub fn sorted(mut self) -> Operation {
        let small = SMALL_LEN_MAX as usize;
        match &mut self {
            Operation::Set(SetOperation::Add(members) | SetOperation::Remove(members))
            | Operation::Hash(HashOperation::Remove(members))
            | Operation::SortedSet(SortedSetOperation::Remove(members)) => {
                hashed::sort(members, |member| member, small);
            }
            Operation::Hash(HashOperation::Set(pairs)) => {
                hashed::sort(pairs, |(field, _)| field, small);
            }
            // Each member takes two descents in the index, and one in the tree of the scores.
            Operation::SortedSet(SortedSetOperation::Add { members, .. }) => {
                hashed::sort(members, |scored| &scored.member, small);
            }
            _ => {}
        }
        self
    }

    /// Operations that together make the same change, each with about `bytes_max` bytes of
    /// elements, or with one element. Their replies differ from this operation's.
    #[must_use]
    pub fn split(self, bytes_max: usize) -> Vec<Operation> {
        use Operation::{Hash, List, Raw, Set, SortedSet, Stream};
        let pieces = Pieces { bytes_max };
        match self {
            List(ListOperation::Push { end, elements, only_if_exists }) => {
                pieces.of(elements, Bytes::len, |elements| {
                    List(ListOperation::Push { end, elements, only_if_exists })
                })
            }
            Hash(HashOperation::Set(pairs)) => pieces.of(
                pairs,
                |(field, value)| field.len() + value.len(),
                |pairs| Hash(HashOperation::Set(pairs)),
            ),
            Hash(HashOperation::Remove(fields) | HashOperation::Take(fields)) => {
                pieces.of(fields, Bytes::len, |fields| Hash(HashOperation::Remove(fields)))
            }
            Hash(HashOperation::Ttl(operation)) => pieces.of_field_ttls(operation),
            Set(SetOperation::Add(members)) => {
                pieces.of(members, Bytes::len, |members| Set(SetOperation::Add(members)))
            }
            Set(SetOperation::Remove(members)) => {
                pieces.of(members, Bytes::len, |members| Set(SetOperation::Remove(members)))
            }
            SortedSet(SortedSetOperation::Add { members, condition }) => pieces.of(
                members,
                |scored| scored.member.len(),
                |members| SortedSet(SortedSetOperation::Add { members, condition }),
            ),
            SortedSet(SortedSetOperation::Remove(members)) => {
                pieces.of(members, Bytes::len, |members| {
                    SortedSet(SortedSetOperation::Remove(members))
                })
            }
            Stream(StreamOperation::Delete(ids)) => {
                pieces.of(ids, |_| 0, |ids| Stream(StreamOperation::Delete(ids)))
            }
            Stream(StreamOperation::Acknowledge { group, ids }) => pieces.of(
                ids,
                |_| 0,
                |ids| Stream(StreamOperation::Acknowledge { group: group.clone(), ids }),
            ),
            Raw(RawOperation::Append(RawChunk { kind, metadata, entries })) => pieces.of(
                entries,
                |(_, entry)| entry.key.len() + entry.value.len(),
                |entries| {
                    Raw(RawOperation::Append(RawChunk {
                        kind,
                        metadata: metadata.clone(),
                        entries,
                    }))
                },
            ),
            Operation::String(StringOperation::Edit(StringEdit::Append(bytes))) => {
                pieces.of_string(&bytes, |_, chunk| StringEdit::Append(chunk))
            }
            Operation::String(StringOperation::Edit(StringEdit::Overwrite { offset, bytes })) => {
                pieces.of_string(&bytes, |start, bytes| StringEdit::Overwrite {
                    offset: offset + start,
                    bytes,
                })
            }
            other => vec![other],
        }
    }
}

struct Pieces {
    bytes_max: usize,
}

impl Pieces {
    /// The operation has changed its hash, so the condition of a `Put` has held.
    fn of_field_ttls(
        &self,
        FieldTtlOperation { now, action }: FieldTtlOperation,
    ) -> Vec<Operation> {
        use FieldTtlAction::{Change, Get, Put};
        let piece = |action| Operation::Hash(HashOperation::Ttl(FieldTtlOperation { now, action }));
        match action {
            Change { fields, change, condition } => {
                self.of(fields, Bytes::len, |fields| piece(Change { fields, change, condition }))
            }
            Get { fields, change } => {
                self.of(fields, Bytes::len, |fields| piece(Get { fields, change }))
            }
            Put { pairs, change, .. } => self.of(
                pairs,
                |(field, value)| field.len() + value.len(),
                |pairs| piece(Put { pairs, change, condition: FieldPutCondition::default() }),
            ),
            other => vec![piece(other)],
        }
    }

    fn of_string(&self, bytes: &Bytes, edit: impl Fn(u64, Bytes) -> StringEdit) -> Vec<Operation> {
        let chunks = (0..).step_by(self.bytes_max).zip(bytes.chunks(self.bytes_max));
        let edits = chunks.map(|(start, chunk)| edit(start, bytes.slice_ref(chunk)));
        edits.map(|edit| Operation::String(StringOperation::Edit(edit))).collect()
    }

    fn of<T>(
        &self,
        elements: Vec<T>,
        size: impl Fn(&T) -> usize,
        operation: impl Fn(Vec<T>) -> Operation,
    ) -> Vec<Operation> {
        let (mut operations, mut piece, mut bytes) = (Vec::new(), Vec::new(), 0);
        for element in elements {
            let element_bytes = ELEMENT_OVERHEAD_BYTES + size(&element);
            if bytes + element_bytes > self.bytes_max && !piece.is_empty() {
                operations.push(operation(std::mem::take(&mut piece)));
                bytes = 0;
            }
            bytes += element_bytes;
            piece.push(element);
        }
        operations.push(operation(piece));
        operations
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the pieces of an operation leave the same elements as the operation.
    //! Method: both on collections in memory, compared by their raw entries.

    use super::*;
    use crate::MemoryCollection;
    use crate::list::ListEnd;
    use crate::raw::RawCursor;
    use crate::sorted_set::{ScoreCondition, ScoredMember};

    #[test]
    fn pieces_make_the_same_change() {
        let elements = || (0..700).map(|number| Bytes::from(format!("e{}", number % 600)));
        let scored = elements()
            .zip(0..)
            .map(|(member, score)| ScoredMember { member, score: f64::from(score) });
        for operation in [
            Operation::List(ListOperation::push(ListEnd::Left, elements().collect())),
            Operation::Set(SetOperation::Add(elements().collect())),
            Operation::Hash(HashOperation::Set(elements().zip(elements().rev()).collect())),
            Operation::SortedSet(SortedSetOperation::Add {
                members: scored.collect(),
                condition: ScoreCondition::default(),
            }),
        ] {
            let entries = |operations: &[Operation]| {
                let mut collection = MemoryCollection::default();
                operations.iter().for_each(|it| drop(collection.execute(it).expect("it is valid")));
                let read = RawOperation::Read { from: RawCursor::default(), bytes_max: u32::MAX };
                collection.execute(&Operation::Raw(read)).expect("it is valid")
            };
            let pieces = operation.clone().split(1_000);
            assert!(pieces.len() > 10 && pieces.iter().all(|it| it.encode().bytes() <= 1_000));
            assert!(
                entries(&pieces) == entries(std::slice::from_ref(&operation)),
                "{:?}",
                operation.kind()
            );
        }
    }
}
