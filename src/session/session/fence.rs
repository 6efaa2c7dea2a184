//! Settles a write whose retry had no effect, while an earlier attempt may still run (rule 14).
//!
//! A write without effect is not logged, so nothing would stop the earlier attempt. The session
//! therefore sends a batch with the same request number, which changes nothing but is always logged
//! (rule 49). Its deduplication record fences all attempts, and makes the retry's reply final.

use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Condition, Only, Outcome, Reply, Step, Update,
};
use tandem_protocol::types::Value;

use super::{SessionCallOutcome, UnknownOutcomeReason};

/// The write that a fence has replaced in its call.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct FencedWrite {
    pub(super) command: Command,
    /// The reply of the retry.
    pub(super) reply: Reply,
}

/// The fence for a write of one key. It needs the same permissions.
pub(super) fn fence_for(write: &Command) -> Option<Command> {
    let is_conditional = matches!(
        write,
        Command::Delete { .. }
            | Command::Cas { .. }
            | Command::CasWithTtl { .. }
            | Command::Incr { .. }
            | Command::Update(_)
    );
    let key = write.key().filter(|_| is_conditional)?;
    let never = [Only::Absent, Only::Present].map(|only| Condition::new(key.clone(), only));
    let delete = Update { only: Only::Always, action: Action::Delete };
    let steps = vec![Step::update(key.clone(), delete, Value::new())];
    let batch = Batch { conditions: never.into(), steps };
    Some(Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone })))
}

impl FencedWrite {
    /// Whether a reply is from an attempt of the write itself, which had no effect either.
    pub(super) fn is_repeated_by(&self, reply: &Reply) -> bool {
        self.command.accepts(reply) && !matches!(reply, Reply::Written { .. })
    }

    /// The outcome of the write, given the last reply of its call.
    pub(super) fn outcome(self, last: SessionCallOutcome) -> (Command, SessionCallOutcome) {
        let outcome = match last {
            SessionCallOutcome::Done(Reply::Executed {
                outcome: Outcome::ConditionFailed { .. },
                ..
            }) => SessionCallOutcome::Done(self.reply),
            SessionCallOutcome::Done(written) if self.command.accepts(&written) => {
                SessionCallOutcome::Done(written)
            }
            _ => SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(self.reply)),
        };
        (self.command, outcome)
    }
}
