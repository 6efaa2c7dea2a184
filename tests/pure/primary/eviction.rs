//! Goal: eviction keeps the keys that are read, leaves a reserved key alone, and does no work while
//! it waits (rule 71).
//! Method: a cache in one key set, whose store reads the test completes and counts.

use tandem_protocol::settings::{CacheRule, CacheRules, EvictionPolicy, EvictionRequest};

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
    let rule = CacheRule { bytes_max: None, except: Vec::new(), policy: EvictionPolicy::Expiry };
    node.input(WorkerInput::Caches(CacheRules([(Key::from("k"), rule)].into())));
    node.call(Command::Put { key: a.clone(), value: "cached".into() });
    node.call(Command::GetForUpdate { key: a.clone() });
    assert_eq!(evict(&mut node), 2, "the TTL index, and the keys");
    assert!(node.stored(&a).is_some());

    node.run_for(2_000);
    evict(&mut node);
    assert_eq!(node.stored(&a), None);
}

#[test]
fn the_oldest_keys_stay_if_they_are_read() {
    let (mut node, all) = (Node::new(), Vec::from_iter(keys(0).take(600)));
    node.input(WorkerInput::Caches(CacheRules([(Key::from("k"), CacheRule::default())].into())));
    for key in &all {
        node.call(Command::Put { key: key.clone(), value: vec![0; 100].into() });
    }
    let hot = &all[..50];
    for key in hot {
        node.call(Command::Get { key: key.clone() });
    }
    // A tool that inspects all keys does not use them.
    for key in &all {
        node.call(Command::Stat { key: key.clone() });
        let read = Step::get(hot[0].clone());
        node.call(in_role(batch([Step::stat(key.clone()), read]), BatchRole::Standalone));
    }
    let request = EvictionRequest { set: KeySet(0), cache: None, bytes: 30_000 };
    node.input(WorkerInput::Evict(vec![request]));
    node.run_until(|it| it.store.stats().keys < 400);
    assert!(hot.iter().all(|key| node.stored(key).is_some()));
}
