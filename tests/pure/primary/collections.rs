//! Goal: a primary loads pages under its latches, lets a full server drain a queue, and changes
//! nothing for an oversized operation.
//! Method: a list with pages of four elements, and store reads that the test holds back.

use tandem_protocol::collections::Operation::SortedSet;
use tandem_protocol::collections::OperationReply;
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::sorted_set::{MemberRange, ScoredMember, SortedSetOperation};
use tandem_protocol::message::{Refusal, StepResult};
use tandem_protocol::row::{Row, ValueKind, stored_bytes};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_protocol::system::PAGE_PREFIX;
use tandem_sim::clients::collections::{list_step, standalone};

use super::*;

const LEN: u64 = 200;

fn list() -> Key {
    key(0, 0)
}

fn elements(numbers: std::ops::Range<u64>) -> Vec<Value> {
    numbers.map(|it| Value::from(it.to_string())).collect()
}

fn on_list(operation: ListOperation) -> Command {
    standalone(vec![list_step(&list(), operation)])
}

fn pop(count: u64) -> ListOperation {
    ListOperation::Pop { end: ListEnd::Left, count }
}

fn list_reply(reply: Reply) -> Option<ListReply> {
    let StepResult::Collection(reply, _) = results(reply).remove(0) else { return None };
    if let OperationReply::List(reply) = reply.decode()? { Some(reply) } else { None }
}

/// A node whose list has the numbers below `LEN`.
fn node_with_list(limits: ServerLimits) -> Node {
    let limits = ServerLimits { collection_page_entries_max: 4, ..limits };
    let mut node = Node::with(limits);
    let reply = node.call(on_list(ListOperation::push(ListEnd::Right, elements(0..LEN))));
    assert_eq!(list_reply(reply), Some(ListReply::Count(LEN)));
    node
}

impl Node {
    /// Completes the held reads, and holds those that follow. Returns false if there were none.
    pub(super) fn complete_held_reads(&mut self) -> bool {
        let reads = self.held_reads.replace(Vec::new()).unwrap_or_default();
        let has_reads = !reads.is_empty();
        for read in reads {
            let done = self.store.read(read);
            self.input(done);
        }
        has_reads
    }

    fn rows(&self) -> Vec<Row> {
        self.store.range(KeySet(0), &[], None, PageLimits::ALL).records
    }
}

#[test]
fn a_write_waits_while_an_operation_loads_pages() {
    let mut node = node_with_list(ServerLimits::default());
    node.held_reads = Some(Vec::new());
    let first = node.send(on_list(pop(1)));
    assert!(node.complete_held_reads(), "the header is read first");
    let second = node.send(on_list(pop(1)));
    let put = node.send(Command::Put { key: list(), value: "string".into() });
    assert!(node.replies.is_empty());

    let mut rounds = 0;
    while !node.replies.contains_key(&first) {
        assert!(node.complete_held_reads());
        rounds += 1;
    }
    assert!((3..=8).contains(&rounds), "{rounds} rounds for a tree of four levels");
    while node.complete_held_reads() {}
    let popped = [first, second].map(|it| node.reply(it).and_then(list_reply));
    assert_eq!(popped, [0..1, 1..2].map(|it| Some(ListReply::Elements(elements(it)))));
    assert!(matches!(node.reply(put), Some(Reply::Written { .. })));
    assert_eq!((node.stored(&list()), node.count_rows(0, PAGE_PREFIX)), (Some("string".into()), 0));
}

#[test]
fn a_full_server_accepts_pops_and_deletes_and_refuses_pushes() {
    let mut node = node_with_list(ServerLimits::default());
    let space = SpaceUsage { level: SpaceLevel::Hard, ..SpaceUsage::default() };
    node.input(WorkerInput::from(space));
    let push = on_list(ListOperation::push(ListEnd::Right, elements(0..1)));
    assert!(matches!(node.call(push), Reply::Refused(Refusal::Full { .. })));
    // A refused step on a new key, and one after a step that has left its collection open.
    let create = list_step(&key(0, 1), ListOperation::push(ListEnd::Right, elements(0..1)));
    for steps in [vec![create.clone(); 2], vec![list_step(&list(), pop(1)), create.clone(), create]]
    {
        assert!(matches!(node.call(standalone(steps)), Reply::Refused(Refusal::Full { .. })));
    }
    assert_eq!(list_reply(node.call(on_list(pop(10)))), Some(ListReply::Elements(elements(0..10))));
    let trim = ListOperation::Trim { start: 50, stop: -1 };
    assert_eq!(list_reply(node.call(on_list(trim))), Some(ListReply::Done));
    assert!(matches!(node.call(Command::Delete { key: list() }), Reply::Written { .. }));
    node.run_until(|it| it.count_rows(0, PAGE_PREFIX) == 0);
}

#[test]
fn an_oversized_operation_changes_nothing() {
    let limits = ServerLimits { collection_read_entries_max: 50, ..ServerLimits::default() };
    let mut node = node_with_list(limits);
    let (before, sizes) = (node.rows(), node.worker.accepts());
    let largest = Value::from(vec![7; sizes.value_bytes_max as usize]);
    let push = |elements| ListOperation::push(ListEnd::Left, elements);
    let oversized = [vec![pop(51)], vec![pop(30), pop(30)], vec![pop(1), push(vec![largest; 5])]];
    for operations in oversized {
        let steps = operations.into_iter().map(|it| list_step(&list(), it)).collect();
        let bytes_max = sizes.batch_bytes_max();
        let refused = Reply::Refused(Refusal::TransactionTooLarge { bytes_max });
        assert_eq!(node.call(standalone(steps)), refused);
    }
    let too_long = Value::from(vec![7; 2 * sizes.value_bytes_max as usize]);
    let steps = [pop(1), push(vec!["fits".into(), too_long])].map(|it| list_step(&list(), it));
    let refused = Reply::Refused(Refusal::ValueTooLarge { bytes_max: sizes.value_bytes_max });
    assert_eq!(node.call(standalone(steps.into())), refused);
    assert!(node.rows() == before);
}

#[test]
fn the_removal_of_a_large_range_frees_its_index_without_further_writes() {
    let mut node = Node::new();
    let bytes =
        |node: &Node| stored_bytes(ValueKind::SortedSet, &node.stored(&list()).unwrap_or_default());
    let mut run = |operation| {
        results(node.call(standalone(vec![Step::collection(list(), &SortedSet(operation))])));
        bytes(&node)
    };
    let scored = |member| ScoredMember { member, score: 0.0 };
    let members = elements(0..12_000).into_iter().map(scored).collect();
    let before = run(SortedSetOperation::Add { members, condition: Default::default() });
    let after = run(SortedSetOperation::RemoveRange(MemberRange::Rank { start: 0, stop: 10_000 }));
    assert!(after > before / 2);
    node.run_until(|it| bytes(it) < before / 3);
}
