//! Goal: a scan sees one keyspace, and a purge deletes exactly the keys of deleted namespaces, also
//! those that are written late (rules 83 and 84).
//! Method: three namespaces and a shared key in one key set.

use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use tandem_protocol::message::{Condition, Refusal, Requirement};
use tandem_protocol::system::IndexEntry;

use super::*;

const KEYS: usize = 700;

fn prefix(id: u8) -> NamespacePrefix {
    NamespacePrefix::new(NamespaceId([id; 6]), Some(KeySet(0)))
}

fn write(node: &mut Node, id: u8, number: usize) {
    let database = Keyspace::Namespace(prefix(id)).databases(16)[number % 16];
    let key = database.key(&number.to_string().into());
    let reply = node.call(Command::PutWithTtl { key, value: "value".into(), ttl_ms: 600_000 });
    assert!(matches!(reply, Reply::Written { .. }), "{reply:?}");
}

fn filled() -> Node {
    let mut node = Node::new();
    node.call(Command::Put { key: key(0, 0), value: "shared".into() });
    (1..=3).for_each(|id| (0..KEYS).for_each(|number| write(&mut node, id, number)));
    node
}

fn counts(node: &Node) -> [usize; 3] {
    [1, 2, 3].map(|id| node.count_rows(0, prefix(id).as_bytes()))
}

#[test]
fn a_scan_of_the_shared_keyspace_skips_the_namespaces() {
    let reply = filled().call(Command::Scan {
        set: KeySet(0),
        prefix: Key::new(),
        after: None,
        items_max: 10,
        bytes_max: 1 << 20,
        keys_only: false,
        may_skip: false,
    });
    let listed = format!("{reply:?}");
    assert!(listed.contains("shared") && !listed.contains("tandem{"), "{listed}");
}

#[test]
fn a_purge_deletes_only_the_keys_of_deleted_namespaces() {
    let mut node = filled();
    node.input(WorkerInput::DeletedNamespaces([prefix(2)].into()));
    node.run_until(|node| counts(node)[1] == 0);
    node.run_for(3_000);
    assert_eq!(counts(&node), [KEYS, 0, KEYS]);

    write(&mut node, 2, 0);
    node.run_until(|node| counts(node)[1] == 0);
    node.input(WorkerInput::DeletedNamespaces([1, 2, 3].map(prefix).into()));
    node.run_until(|node| counts(node) == [0; 3]);
    let mut rows = node.store.range(KeySet(0), b"", None, PageLimits::ALL).records;
    rows.retain(|row| IndexEntry::decode(&row.key, &Default::default()).is_some());
    assert_eq!(rows, [], "no index row is left");
    assert!(node.stored(&key(0, 0)).is_some());
}

#[test]
fn an_exhausted_namespace_accepts_only_the_draining_batches_that_free_space() {
    let mut node = Node::new();
    let database = Keyspace::Namespace(prefix(1)).databases(16)[0];
    let [job, event] = ["job", "event"].map(|name| database.key(&name.into()));
    node.call(Command::Put { key: job.clone(), value: vec![0; 500].into() });
    node.input(WorkerInput::ExhaustedNamespaces([prefix(1)].into()));
    let mut drain = |steps: Vec<Step>| {
        let conditions = vec![Condition { key: event.clone(), requires: Requirement::Draining }];
        node.call(in_role(Batch { conditions, steps }, BatchRole::Standalone))
    };
    assert_eq!(drain(vec![put(&event, "added")]), Reply::Refused(Refusal::QuotaExceeded));
    let delete =
        Step::update(job, Update { only: Only::Always, action: Action::Delete }, "".into());
    assert!(matches!(outcome(drain(vec![delete, put(&event, "removed")])), Outcome::Results(_)));
}
