//! Directed tests of staged transactions, reservations, moves and scripts (rules 53, 61, 62, 68).
//! Most run on the single worker of `primary`.

mod concurrent;
mod failovers;
mod moves;
mod reservations;
mod scripts;
mod space;
mod staging;
mod watches;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    Batch, BatchRole, Command, Decision, Outcome, Refusal, Reply, Resolution, ResolveCommand,
    SetRevision, Step, TransactionId, TransactionNonce,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet};

use crate::primary::{Node, batch, in_role, key, outcome, put};

const SET: KeySet = KeySet(0);

/// Parts have two rows, and pages four elements.
fn tiny(limits: ServerLimits) -> ServerLimits {
    ServerLimits { intent_part_rows_max: 2, collection_page_entries_max: 4, ..limits }
}

fn node() -> Node {
    Node::with(tiny(ServerLimits::default()))
}

fn standalone(batch: Batch) -> Command {
    in_role(batch, BatchRole::Standalone)
}

fn stage(id: TransactionId, first_part: u32, pieces: u32, batch: Batch) -> Command {
    in_role(batch, BatchRole::Stage { id, set: SET, first_part, pieces })
}

fn commit(id: TransactionId, intent: SetRevision) -> Command {
    in_role(Batch::default(), BatchRole::Commit { id, intents: vec![intent] })
}

fn resolve(nonce: TransactionNonce, decision: Decision) -> Command {
    let resolutions = vec![Resolution { nonce, decision }];
    Command::Resolve(Box::new(ResolveCommand { set: SET, resolutions }))
}

fn keep_alive(nonce: TransactionNonce) -> Command {
    Command::KeepAlive { set: SET, nonce }
}

/// The bytes of the uploads, parts and reservations.
fn held_bytes(node: &Node) -> usize {
    node.worker.replica(SET).expect("it exists").large_transaction_bytes()
}
