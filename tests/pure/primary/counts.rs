//! Goal: a count needs no scan, omits system rows, and misses no committed transaction (rule 59).
//! Method: counts during a two-phase commit, and with the store's reads held back.

use tandem_protocol::database::Database;
use tandem_protocol::message::Refusal;

use super::*;

fn count(set: KeySet, database: Option<Database>) -> Command {
    Command::Count { set, database }
}

fn counted(reply: Reply) -> u64 {
    let Reply::Count { keys, .. } = reply else { panic!("unexpected {reply:?}") };
    keys
}

#[test]
fn a_count_is_one_read_and_omits_system_rows_and_other_databases() {
    let (mut node, database) = (Node::new(), Database::ALL[3]);
    let numbered = database.key(&Key::from("a"));
    let set = node.worker.view().spread().key_set(&numbered);
    node.call(Command::Put { key: numbered, value: "x".into() });
    for key in keys(set.0).take(2) {
        node.call(Command::PutWithTtl { key, value: "x".into(), ttl_ms: 3_600_000 });
    }
    assert!(node.count_rows(set.0, b"") > 3, "the TTLs have index rows");
    let databases = [None, Some(Database::DEFAULT), Some(database), Some(Database::ALL[4])];
    assert_eq!(databases.map(|it| counted(node.call(count(set, it)))), [3, 2, 1, 0]);

    node.held_reads = Some(Vec::new());
    node.send(count(set, None));
    assert!(matches!(node.held_reads.as_deref(), Some([StoreRead::Count { .. }])));
}

#[test]
fn a_count_waits_for_the_intents_of_its_database() {
    let (mut node, set) = (Node::new(), KeySet(0));
    let id = node.begin();
    let intent = node.prepare(id, batch([put(&key(0, 0), "new")]));
    assert!(matches!(node.commit(id, intent), Outcome::Results(_)));
    let (all, other) = (node.send(count(set, None)), node.send(count(set, Database::new(1))));
    assert_eq!((node.reply(all), node.reply(other).map(counted)), (None, Some(0)));
    node.run_until(|it| it.replies.contains_key(&all));
    assert_eq!(node.reply(all).map(counted), Some(1));
}

#[test]
fn the_counts_that_wait_for_a_slow_store_are_limited() {
    let mut node = Node::new();
    node.held_reads = Some(Vec::new());
    let requests: Vec<_> = (0..33).map(|_| node.send(count(KeySet(0), None))).collect();
    assert_eq!(node.reply(requests[31]), None);
    assert_eq!(node.reply(requests[32]), Some(Reply::Refused(Refusal::Busy)));
}
