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
        let older = sets(&|it| newer_replica(it, server).is_some());
        let caveat = match older.as_slice() {
            [] => String::new(),
            _ => format!(" (another server has a more recent one of {})", format_key_sets(&older)),
        };
        let _ = writeln!(
            text,
            "server {} has a stale replica of lost {}{caveat}; to see its age, run `tandem admin \
             recover --all --from {}`",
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
            "no server has reported a replica of lost {} yet; start every server that may have one \
             on disk. If none is listed a minute later, `tandem admin revive` discards the data",
            format_key_sets(&without_replica)
        );
    }
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// The server with the most recent stale replica, if that of `server` is older.
pub fn newer_replica(loss: &SetLoss, server: ServerId) -> Option<ServerId> {
    let (_, own) = loss.copies.iter().find(|(id, _)| *id == server)?;
    let (id, newest) = loss.copies.iter().max_by_key(|(_, replica)| replica.end)?;
    (newest.end > own.end).then_some(*id)
}

#[cfg(test)]
mod tests {
    //! Goal: the status marks a stale replica if another server has a more recent one.
    //! Method: one lost key set, of which two servers have equal replicas and one has an older one.

    use tandem_protocol::message::{LogEnd, StaleReplica};
    use tandem_protocol::types::{Epoch, Op};

    use super::*;

    #[test]
    fn an_older_replica_is_marked() {
        let set = KeySet(4);
        let copies = [(1, 2, 90), (2, 3, 70), (3, 3, 70)].map(|(id, epoch, op)| {
            let end = LogEnd { set, epoch: Epoch(epoch), op: Op(op) };
            (ServerId(id), StaleReplica { end, written: None })
        });
        let loss = SetLoss { set, lost: true, committed: Op(0), copies: copies.into(), gone: None };
        let newer = [1, 2, 3, 4].map(|id| newer_replica(&loss, ServerId(id)));
        assert_eq!(newer, [Some(ServerId(3)), None, None, None]);
        let table = table(&[loss], &[]);
        let marked = "server 1 has a stale replica of lost key set 4 (another server has a more";
        assert!(table.contains(marked) && table.matches("more recent").count() == 1, "{table}");
    }
}
