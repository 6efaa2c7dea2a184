//! Goal: the refusal of a range read reveals no index row, which names a key that the client may
//! not be allowed to read (rules 25 and 76).
//! Method: the only replica has a damaged range that ends at a row of the lease index.

use tandem_protocol::damage::{DamagedRange, DamagedRanges, KeyRange};
use tandem_protocol::keyspace::NAMESPACES_END;
use tandem_protocol::message::Refusal;
use tandem_protocol::row::{Expiration, LeaseId};
use tandem_protocol::system::IndexEntry;
use tandem_replication::effect::StoreEffect;

use super::*;

#[test]
fn a_refused_range_read_does_not_reveal_an_index_row() {
    let (mut node, set) = (Node::new(), KeySet(0));
    node.commit_transaction(batch([put(&key(0, 0), "value")]));
    let lease = LeaseId { set, nonce: 1 };
    let row = IndexEntry { key: "secret".into(), expiration: Expiration::WithLease(lease) };
    let keys = KeyRange { after: None, through: Some(row.row_key()) };
    let (range, mut ranges) =
        (DamagedRange { keys, newest: node.revision(0) }, DamagedRanges::default());
    ranges.insert(range.clone());
    node.store.perform(StoreEffect::MarkDamaged { set, range });
    node.input(WorkerInput::Damaged { set, ranges });

    let mut resume_after = |command| match node.call(command) {
        Reply::Refused(Refusal::Damaged { resume_after }) => resume_after,
        other => panic!("{other:?}"),
    };
    let (items_max, bytes_max) = (100, 1 << 20);
    let scan = Command::Scan {
        set,
        prefix: Key::new(),
        after: None,
        items_max,
        bytes_max,
        keys_only: false,
        may_skip: false,
    };
    assert_eq!(resume_after(scan), Some(Key::from_static(NAMESPACES_END)));
    assert_eq!(resume_after(Command::LeaseKeys { set, lease, after: None }), None);
    let rows = Command::ScanRows { set, after: None, items_max, bytes_max, may_skip: false };
    assert_eq!(resume_after(rows), Some(row.row_key()), "a backup may read all keys");
}
