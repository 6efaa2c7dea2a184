//! Goal: eviction leaves a reserved key alone, and does no work while it waits (rule 71).
//! Method: a cache with one key, whose store reads the test completes and counts.

use tandem_protocol::settings::{CacheRule, CacheRules, EvictionRequest};

use super::*;

/// Asks for an eviction, and returns the number of store reads in the next 20 ms.
fn evict(node: &mut Node) -> usize {
    node.held_reads = Some(Vec::new());
    node.input(WorkerInput::Evict(vec![EvictionRequest { set: KeySet(0), cache: None, bytes: 1 }]));
    let mut reads = 0;
    for _ in 0..20 {
        node.run_for(1);
        for read in node.held_reads.replace(Vec::new()).expect("reads are held") {
            reads += 1;
            let done = node.store.read(read);
            node.input(done);
        }
    }
    reads
}

#[test]
fn a_reserved_key_is_not_read_again_until_the_next_request() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let rule = CacheRule { bytes_max: None, except: Vec::new() };
    node.input(WorkerInput::Caches(CacheRules([(Key::from("k"), rule)].into())));
    node.call(Command::Put { key: a.clone(), value: "cached".into() });
    node.call(Command::GetForUpdate { key: a.clone() });
    assert_eq!(evict(&mut node), 2, "the TTL index, and the keys");
    assert!(node.stored(&a).is_some());

    node.run_for(2_000);
    evict(&mut node);
    assert_eq!(node.stored(&a), None);
}
