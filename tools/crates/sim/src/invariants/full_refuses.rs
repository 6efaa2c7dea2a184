//! A full primary admits no write that increases its data, and refuses no read, delete or pop for
//! lack of space. The consumers of queues may add data until the server is exhausted. A durable
//! server then refuses overwrites too.

use tandem_protocol::message::{Action, BatchRole, Command, Refusal, Reply, Step, StepAction, Ttl};
use tandem_protocol::row::length_of;
use tandem_protocol::time::Time;
use tandem_protocol::types::Written;

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct FullRefuses;

impl Invariant for FullRefuses {
    const NAME: &'static str = "full-refuses";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Admitted { process, set, entry, key, before } => {
                let counts = before.is_some() && matches!(entry.written, Written::Counter(_));
                let length = entry
                    .change_of(key)
                    .and_then(|it| Some(length_of(it.kind, it.value?) as usize));
                if length <= before || counts {
                    return Ok(());
                }
                let op = entry.op;
                Err(format!("{process:?} is full, and admitted op {op} of {set}, which grows"))
            }
            Fact::AdmittedPutWhileExhausted { process, set, op } => {
                Err(format!("{process:?} is exhausted, and admitted the put {op} of {set}"))
            }
            Fact::Answered { process, set, request, answer } => {
                let full = matches!(answer, Reply::Refused(Refusal::Full { .. }));
                let operation = &request.command;
                let grows = match operation {
                    Command::Batch(it)
                        if matches!(it.role, BatchRole::Stage { pieces: 1.., .. }) =>
                    {
                        true
                    }
                    Command::Batch(it) => {
                        operation.stores() || it.batch.steps.iter().any(changes_ttl)
                    }
                    _ => operation.is_write() && !matches!(operation, Command::Delete { .. }),
                };
                if !full || grows {
                    return Ok(());
                }
                Err(format!("{process:?} refused {operation:?} of {set} for want of room"))
            }
            _ => Ok(()),
        }
    }
}

/// A new TTL rewrites its row, which an exhausted server refuses. An immediate expiry is a delete.
fn changes_ttl(step: &Step) -> bool {
    let (StepAction::Update { update, .. } | StepAction::UpdateString { update, .. }) =
        &step.action
    else {
        return false;
    };
    matches!(update.action, Action::Expire(ttl, _) if ttl != Ttl::Milliseconds(0))
}

#[cfg(test)]
mod tests {
    //! Goal: a write that grows at a full primary is found, and so is a read that was refused.
    //! Method: values longer, shorter and as long; a refused write and a refused read.

    use tandem_protocol::types::{Key, KeySet, ServerId};

    use super::super::tests::*;
    use super::*;
    use crate::Process;

    #[test]
    fn a_write_that_grows_is_found() {
        let entry = entry(1, 1, "a", "four");
        let (process, set) = (Process(1), KeySet(0));
        let admitted =
            |before| Fact::Admitted { process, set, entry: &entry, key: &entry.key, before };
        assert_eq!(run::<FullRefuses>(&[admitted(Some(4)), admitted(Some(5))]), Ok(()));
        assert!(run::<FullRefuses>(&[admitted(Some(3))]).is_err());
        assert!(run::<FullRefuses>(&[admitted(None)]).is_err());
    }

    #[test]
    fn reads_and_deletes_are_not_refused() {
        let answer = Reply::Refused(Refusal::Full { server: ServerId(2) });
        let checked =
            |operation| run::<FullRefuses>(&[answered(1, &request(operation, None), &answer)]);
        assert_eq!(checked(put("a", "x")), Ok(()));
        assert!(checked(get("a")).is_err());
        assert!(checked(Command::Delete { key: Key::from_static(b"a") }).is_err());
    }
}
