//! The model of a list.

use std::collections::VecDeque;

use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::types::Value;

use super::is_within;

pub fn read(execute: impl Fn(Operation) -> Option<OperationReply>) -> Option<VecDeque<Value>> {
    match execute(Operation::List(ListOperation::Range { start: 0, stop: -1 }))? {
        OperationReply::List(ListReply::Elements(elements)) => Some(elements.into()),
        _ => None,
    }
}

pub fn run(list: &mut VecDeque<Value>, operation: &ListOperation) -> ListReply {
    let len = list.len();
    let range = |list: &VecDeque<Value>, start, stop| {
        let indexes = (0..len).filter(|index| is_within(*index, start, stop, len));
        Vec::from_iter(indexes.map(|index| list[index].clone()))
    };
    match operation {
        ListOperation::Len => ListReply::Count(len as u64),
        ListOperation::Push { end, elements, only_if_exists: false } => {
            for element in elements.iter().cloned() {
                match end {
                    ListEnd::Left => list.push_front(element),
                    ListEnd::Right => list.push_back(element),
                }
            }
            ListReply::Count(list.len() as u64)
        }
        ListOperation::Pop { .. } | ListOperation::Set { .. } if len == 0 => ListReply::Absent,
        ListOperation::Pop { end, count } => {
            let pop = |_| if *end == ListEnd::Left { list.pop_front() } else { list.pop_back() };
            ListReply::Elements((0..*count).map_while(pop).collect())
        }
        ListOperation::Set { index, element } => {
            let Some(index) = (0..len).find(|it| is_within(*it, *index, *index, len)) else {
                return ListReply::OutOfRange;
            };
            list[index] = element.clone();
            ListReply::Done
        }
        &ListOperation::Range { start, stop } => ListReply::Elements(range(list, start, stop)),
        &ListOperation::Trim { start, stop } => {
            *list = range(list, start, stop).into();
            ListReply::Done
        }
        _ => unreachable!("the model lacks {operation:?}"),
    }
}
