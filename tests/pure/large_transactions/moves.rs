//! Goal: a move keeps the pages of its collection, and is refused unless it is a pair (rule 53).
//! Method: a list with many pages, and the rows of the store.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::StepAction::{MoveIn, MoveOut};
use tandem_protocol::system::SYSTEM_PREFIX;
use tandem_sim::clients::collections::{list_step, unique_elements};

use super::*;

fn node_with_list(key: &Key) -> Node {
    let (mut node, push) = (node(), ListOperation::push(ListEnd::Right, unique_elements(0, 100)));
    node.call(standalone(batch([list_step(key, push)])));
    node
}

#[test]
fn a_move_changes_only_the_headers() {
    let (a, b) = (key(0, 0), key(0, 1));
    let mut node = node_with_list(&a);
    let (header, system_rows) = (node.stored(&a), node.count_rows(0, SYSTEM_PREFIX));
    node.call(standalone(batch([
        Step { key: a.clone(), action: MoveOut },
        Step { key: b.clone(), action: MoveIn },
    ])));
    node.run_for(1_000);
    assert_eq!((node.stored(&a), node.stored(&b)), (None, header));
    assert_eq!(node.count_rows(0, SYSTEM_PREFIX), system_rows);
}

#[test]
fn steps_that_form_no_pair_are_refused() {
    let (a, absent) = (key(0, 0), key(0, 1));
    let mut node = node_with_list(&a);
    let step = |key: &Key, action| Step { key: key.clone(), action };
    for steps in [
        vec![step(&a, MoveOut)],
        vec![step(&a, MoveIn)],
        vec![step(&a, MoveOut), put(&a, "x"), step(&absent, MoveIn)],
        vec![step(&absent, MoveOut), step(&a, MoveIn)],
    ] {
        assert_eq!(node.call(standalone(batch(steps))), Reply::Refused(Refusal::Malformed));
    }
    assert!(node.stored(&a).is_some());
}
