//! A subscriber gets each published message once and in order, or a rejection (rule 56).
//!
//! Each poll of a subscription must return exactly the committed messages between its position and
//! that of its reply. No message overtakes one that an intent holds, and the resolution of a
//! committed transaction publishes its messages. `linearizable` checks that the entry of a batch
//! has the batch's messages.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::system::{NotificationKind, ResidentKey};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Revision};

use super::Invariant;
use crate::oracle::commits::Commit;
use crate::oracle::state::{is_message, is_within, messages_of};
use crate::oracle::{Fact, GroundTruth, OperationEnd, OperationId};

#[derive(Clone, Debug, Default)]
pub struct MessagesOnce {
    /// The polls in flight, the revisions after which they start, and their prefixes.
    polls: BTreeMap<OperationId, (KeySet, Revision, Key)>,
}

impl Invariant for MessagesOnce {
    const NAME: &'static str = "messages-once";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Invoked {
                operation,
                command: &Command::Watch { set, after: Some(after), ref prefix, .. },
                ..
            } => {
                self.polls.insert(operation, (set, after.revision(), prefix.clone()));
            }
            Fact::Ended { operation, ending, .. } => {
                // Other prefixes watch keys, which `redis-cache-fresh` checks.
                if let Some((set, after, prefix)) = self.polls.remove(&operation)
                    && let Some((kind, name)) = NotificationKind::split(&prefix)
                    && let OperationEnd::Done(Reply::Events { position, events, .. }) = ending
                {
                    let entries =
                        truth.writes_after(set, after).take_while(|it| it.0 <= position.revision());
                    let is_due = |key: &Key| {
                        NotificationKind::split(key).is_some_and(|(row, channel)| {
                            kind.includes(row) && is_within(channel, name)
                        })
                    };
                    let messages = entries.flat_map(|(_, it)| &it.messages);
                    let due = Vec::from_iter(messages.filter(|it| is_due(&it.key)));
                    // A watch of key events also gets those, and the changes.
                    let has_key_events = kind.includes(NotificationKind::KeyEvents);
                    let delivered =
                        events.iter().filter(|it| !has_key_events || is_message(&it.key));
                    let delivered = delivered.map(|it| (&it.key, &it.value));
                    if !delivered.eq(due.iter().map(|it| (&it.key, &it.value))) {
                        return Err(format!(
                            "{set} delivered {events:?} after {after:?}, instead of {due:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_commit(&mut self, commit: &Commit, truth: &GroundTruth) -> Result<(), String> {
        let Commit { entry, before, after, .. } = commit;
        // The later parts of an intent have the later messages.
        let resolved = entry.deleted_intents().find_map(ResidentKey::intent_nonce);
        let others = after.intents.values().filter(|it| Some(it.id.nonce) != resolved);
        let mut held = others.flat_map(|it| messages_of(&it.rows));
        if let Some(held) = held.find(|held| entry.messages.iter().any(|it| it.key == held.key)) {
            return Err(format!("overtakes the message {held:?}"));
        }
        for intent in entry.deleted_intents().filter_map(|it| before.intents.get(&it)) {
            let attempt = &truth.commits.attempts[&intent.id.nonce];
            let due = messages_of(&intent.rows).filter(|_| attempt.record.is_some());
            if !due.eq(&entry.messages) && !truth.is_affected_by_loss(attempt) {
                return Err(format!("resolves {attempt:?} with the wrong messages"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a poll that loses or repeats a message is found.
    //! Method: one committed message, and replies that have it up to twice.

    use tandem_protocol::message::{ChangeEvent, Step};
    use tandem_protocol::time::Span;

    use super::super::tests::*;
    use super::*;
    use crate::Process;

    #[test]
    fn a_lost_or_repeated_message_is_found() {
        let row = Step::publish("channel".into(), "m".into()).message_row().expect("a message");
        let (set, operation, after) = (KeySet(0), OperationId(1), Some(position(1, 0)));
        let event = ChangeEvent {
            key: row.key.clone(),
            value: row.value.clone(),
            kind: row.kind,
            ..change(1, "", "")
        };
        let deliver = |count| {
            let mut history = History::<MessagesOnce>::new();
            history.write(0, std::slice::from_ref(&row))?;
            let command = &Command::Watch { set, prefix: row.key.clone(), after, bytes_max: 1 };
            history.fact(&Fact::Invoked {
                by: Process(1),
                operation,
                set,
                age_max: Span::ZERO,
                command,
            })?;
            let reply = Reply::events(position(1, 1), vec![event.clone(); count]);
            history.fact(&Fact::Ended {
                operation,
                write: None,
                ending: OperationEnd::Done(&reply),
            })
        };
        assert_eq!([0, 1, 2].map(|count| deliver(count).is_ok()), [false, true, false]);
    }
}
