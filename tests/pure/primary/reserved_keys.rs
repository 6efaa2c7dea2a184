//! Goal: no key of format 1 gets lost or is taken for a system row, even if it has the reserved
//! prefix, and no write overtakes its renaming (rule 35).
//! Method: the worker receives entries of format 1 as a secondary, and is then promoted.

use tandem_protocol::database::Database;
use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};
use tandem_protocol::message::{LeaseRequest, PeerMessage};
use tandem_protocol::system::{
    LEASE_INDEX_PREFIX, RESERVED_PREFIX, RESIDENT_PREFIX, SYSTEM_PREFIX, TTL_INDEX_PREFIX,
};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{EntryChange, Expiry, LinkId, Op, ReplicationLogEntry};
use tandem_replication::worker::harness::{configuration, entry};

use super::*;

const SET: KeySet = KeySet(0);
const TTL_MS: u64 = 30_000;

/// Keys of `SET`, as format 1 placed them, that start with `prefix`.
fn old_keys(prefix: &[u8], count: usize) -> Vec<Key> {
    let keys = (0..).map(|it| Key::from([prefix, format!("app{it}").as_bytes()].concat()));
    keys.filter(|it| key_set(it, SETS) == SET).take(count).collect()
}

/// The secondary of a key set in which each of `keys` has its name as its value, and a TTL.
fn secondary_with(keys: &[Key]) -> Node {
    let mut node = Node::without_key_sets(ServerLimits::default());
    node.input(WorkerInput::HadFormat1);
    let (configuration, link) = (configuration(1, 9, &[1]), LinkId(20));
    node.learn(SET, configuration.clone(), Vec::new());
    node.input(WorkerInput::PeerAccepted { peer: member(9), link });
    let lease_request = LeaseRequest { sent: node.now, lease: Timing::default().lease };
    let (set, committed, prepared) = (SET, Op(0), Op(0));
    let message = PeerMessage::NewEpoch { set, configuration, committed, prepared, lease_request };
    node.input(WorkerInput::FromPeer { link, message });

    let expiry = Expiry((1 << 40) + node.now.0 / 1_000_000 + TTL_MS);
    let put = |(op, key): (u64, &Key)| {
        let change = EntryChange::Expiring(key.clone(), expiry);
        ReplicationLogEntry { key: key.clone(), change, ..(*entry(1, op)).clone() }.into()
    };
    let (entries, commit) = ((1..).zip(keys).map(put).collect(), Op(keys.len() as u64));
    let message = PeerMessage::Prepare { set, epoch: Epoch(1), entries, commit, lease_request };
    node.input(WorkerInput::FromPeer { link, message });
    node
}

/// That secondary after its promotion.
fn primary_with(keys: &[Key]) -> Node {
    let mut node = secondary_with(keys);
    node.learn(SET, configuration(2, 1, &[]), vec![member(9)]);
    node.run_until(|it| it.worker.replica(SET).is_some_and(|it| it.base().is_some()));
    node
}

/// The keys that start with `{recovered-`, and their values.
fn renamed(node: &Node) -> Vec<(Key, Value)> {
    let rows = node.store.range(SET, b"{recovered-", None, PageLimits::ALL).records;
    rows.into_iter().map(|row| (row.key, row.value)).collect()
}

#[test]
fn keys_in_every_range_of_the_system_rows_are_renamed_and_keep_their_ttl() {
    let namespace = NamespacePrefix::new(NamespaceId([1; 6]), Some(SET));
    let prefixes = [
        SYSTEM_PREFIX,
        RESIDENT_PREFIX,
        TTL_INDEX_PREFIX,
        LEASE_INDEX_PREFIX,
        namespace.as_bytes(),
    ];
    let keys: Vec<Key> = prefixes.iter().flat_map(|prefix| old_keys(prefix, 25)).collect();
    let mut node = primary_with(&keys);
    let reply = node.call(Command::Put { key: key(0, 0), value: "new".into() });
    assert!(matches!(reply, Reply::Written { .. }), "{reply:?}");

    let renamed = renamed(&node);
    let values: BTreeSet<&Key> = renamed.iter().map(|(_, value)| value).collect();
    assert_eq!(values, keys.iter().collect());
    for (name, old_name) in &renamed {
        assert!(name.ends_with(old_name) && node.store.get(SET, old_name).is_none());
        let reply = node.call(Command::GetWithTtl { key: name.clone() });
        assert!(matches!(reply, Reply::FoundWithTtl { ttl_ms: Some(1..=TTL_MS), .. }), "{reply:?}");
    }
    node.run_until(|node| self::renamed(node).is_empty());
}

#[test]
fn a_key_that_passes_for_one_of_a_database_stays_readable() {
    let databases = (1..=8).map(|number| Database::new(number).expect("it is in range"));
    let keys: Vec<Key> = databases.map(|it| it.key(&"app".into())).collect();
    let mut node = primary_with(&keys);
    node.call(Command::Put { key: key(0, 0), value: Value::new() });
    let is_here = |key: &&Key| node.worker.view().spread().key_set(key) == SET;
    let (here, elsewhere): (Vec<_>, Vec<_>) = keys.iter().partition(is_here);
    assert!(!here.is_empty() && !elsewhere.is_empty());
    assert!(here.iter().all(|&key| node.store.get(SET, key).is_some_and(|it| it.value == key)));
    let renamed = renamed(&node);
    let values: BTreeSet<&Key> = renamed.iter().map(|(_, value)| value).collect();
    assert_eq!(values, elsewhere.into_iter().collect());
}

#[test]
fn a_new_name_is_unused_and_within_the_limit_on_keys() {
    let bytes_max = ServerLimits::default().key_bytes_max as usize;
    // These have the largest size, and differ only in the part that a new name cannot keep.
    let long_prefix = [SYSTEM_PREFIX, &vec![b'x'; bytes_max - SYSTEM_PREFIX.len() - 5]].concat();
    let mut keys = [old_keys(SYSTEM_PREFIX, 1), old_keys(&long_prefix, 3)].concat();
    let names = (0..100).map(|n| [format!("{{recovered-{n}}}/").as_bytes(), &keys[0]].concat());
    keys.extend(Vec::from_iter(names.map(Key::from).filter(|name| key_set(name, SETS) == SET)));
    let mut node = primary_with(&keys);
    node.call(Command::Put { key: key(0, 0), value: Value::new() });

    let renamed = renamed(&node);
    let values: BTreeSet<&Key> = renamed.iter().map(|(_, value)| value).collect();
    assert_eq!(values, keys.iter().collect());
    for (name, _) in renamed {
        assert!(matches!(node.call(Command::Get { key: name }), Reply::Found { .. }));
    }
}

#[test]
fn other_reserved_keys_can_be_read_and_deleted() {
    let key = old_keys(RESERVED_PREFIX, 1).remove(0);
    let mut node = primary_with(std::slice::from_ref(&key));
    let reply = node.call(Command::Get { key: key.clone() });
    assert!(matches!(&reply, Reply::Found { value, .. } if *value == key), "{reply:?}");
    assert!(matches!(node.call(Command::Delete { key }), Reply::Written { .. }));
}

#[test]
fn a_write_waits_until_the_keys_are_renamed() {
    let mut node = secondary_with(&old_keys(TTL_INDEX_PREFIX, 1));
    // The primary reads its resident rows before it opens, and the reserved keys after that.
    node.held_reads = Some(Vec::new());
    node.learn(SET, configuration(2, 1, &[]), vec![member(9)]);
    let is_scan = |read: &StoreRead| match read {
        StoreRead::Range { prefix, .. } => prefix == RESERVED_PREFIX,
        _ => false,
    };
    let scan = loop {
        node.run_until(|it| it.held_reads.as_ref().is_some_and(|reads| !reads.is_empty()));
        let read = node.held_reads.as_mut().expect("reads are held").remove(0);
        if is_scan(&read) {
            break read;
        }
        node.input(node.store.read(read));
    };
    let write = node.send(Command::Put { key: key(0, 0), value: Value::new() });
    node.run_for(100);
    assert_eq!((node.reply(write), node.revision(0).op), (None, Op(1)));

    for read in [scan].into_iter().chain(node.held_reads.take().expect("reads are held")) {
        node.input(node.store.read(read));
    }
    node.run_until(|it| it.replies.contains_key(&write));
    assert_eq!(renamed(&node).len(), 1);
}
