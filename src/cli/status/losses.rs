//! The section of the status about lost key sets and lost writes.

use std::collections::BTreeSet;
use std::fmt::Write;

use tandem_metaserver::rebuild::format_key_sets;
use tandem_protocol::message::SetLoss;
use tandem_protocol::types::{KeySet, ServerId};

/// Empty if nothing is lost. The section of the obstacles has the key sets in `restoring`.
pub fn table(losses: &[SetLoss], restoring: &[KeySet]) -> String {
    let mut text = String::new();
    let sets = |wanted: &dyn Fn(&SetLoss) -> bool| {
        losses.iter().filter(|it| wanted(it)).map(|it| it.set).collect::<Vec<KeySet>>()
    };
    for loss in losses {
        if let Some(gone) = loss.gone {
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "key set {}: ACKNOWLEDGED WRITES WERE LOST after op {}, through at least op {}; \
                 to clear this warning, run `tandem admin accept-loss {}`",
                loss.set.0, gone.after.0, gone.through.0, loss.set.0
            );
        }
    }
    let holders: BTreeSet<ServerId> =
        losses.iter().flat_map(|it| it.copies.iter().map(|(server, _)| *server)).collect();
    for server in holders {
        let held = sets(&|it| it.copies.iter().any(|(id, _)| *id == server));
        let _ = writeln!(
            text,
            "server {} has a stale replica of lost {}; to see its age, run `tandem admin recover \
             --all --from {}`",
            server.0,
            format_key_sets(&held),
            server.0
        );
    }
    let without_replica =
        sets(&|it| it.lost && it.copies.is_empty() && !restoring.contains(&it.set));
    if !without_replica.is_empty() {
        let _ = writeln!(
            text,
            "no running server has a replica of lost {}; start a server that has one on disk, or \
             discard the data with `tandem admin revive`",
            format_key_sets(&without_replica)
        );
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}
