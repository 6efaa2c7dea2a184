//! Goal: fields expire on time, a mass expiry is one entry, and no field gets a TTL while a server
//! could not maintain it (rule 86).
//! Method: virtual time, and direct inspection of the store.

use tandem_protocol::collections::hash::{
    FieldTtlAction, FieldTtlChange, HashOperation, HashReply,
};
use tandem_protocol::collections::{Operation, OperationReply};
use tandem_protocol::message::{FEATURE_FIELD_TTLS, FEATURES, Refusal};
use tandem_protocol::system::{PAGE_PREFIX, TTL_INDEX_PREFIX};

use super::*;

fn on_hash(node: &mut Node, operation: Operation) -> Reply {
    node.call(in_role(batch([Step::collection(key(0, 0), &operation)]), BatchRole::Standalone))
}

fn put_fields(node: &mut Node, fields: std::ops::Range<u32>, change: FieldTtlChange) -> Reply {
    let pairs = fields.map(|field| (field.to_string().into(), "value".into())).collect();
    on_hash(node, FieldTtlAction::Put { pairs, change, condition: Default::default() }.into())
}

fn field_count(node: &mut Node) -> Option<OperationReply> {
    match results(on_hash(node, Operation::Hash(HashOperation::Len))).remove(0) {
        StepResult::Collection(reply, _) => reply.decode(),
        _ => None,
    }
}

#[test]
fn a_hash_ends_with_its_last_field() {
    let mut node = Node::new();
    put_fields(&mut node, 0..2, FieldTtlChange::After(40));
    put_fields(&mut node, 1..3, FieldTtlChange::After(1_003));
    let lived_ms = node.run_until(|it| it.stored(&key(0, 0)).is_none()).as_millis();
    assert!((1_002..1_010).contains(&lived_ms), "{lived_ms} ms");
    assert_eq!(node.count_rows(0, TTL_INDEX_PREFIX), 0);
}

#[test]
fn a_mass_expiry_is_visible_at_once_and_frees_its_space_later() {
    let mut node = Node::new();
    put_fields(&mut node, 0..20_000, FieldTtlChange::After(100));
    put_fields(&mut node, 0..3, FieldTtlChange::Remove);
    let pages = node.count_rows(0, PAGE_PREFIX);
    node.run_for(100);
    assert_eq!(field_count(&mut node), Some(OperationReply::Hash(HashReply::Count(3))));
    assert!(node.count_rows(0, PAGE_PREFIX) > pages / 2);
    node.run_until(|it| {
        it.count_rows(0, TTL_INDEX_PREFIX) == 0 && it.count_rows(0, PAGE_PREFIX) < 20
    });
}

#[test]
fn no_field_gets_a_ttl_while_a_server_lacks_the_feature() {
    let mut node = Node::new();
    for (features, is_refused) in [(FEATURES & !FEATURE_FIELD_TTLS, true), (FEATURES, false)] {
        node.input(WorkerInput::FromMeta(ToServer::CommonFeatures(features)));
        let reply = put_fields(&mut node, 0..1, FieldTtlChange::After(100));
        assert_eq!(reply == Reply::Refused(Refusal::Unsupported), is_refused);
    }
}
