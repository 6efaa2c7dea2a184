//! A subscriber to all channels, which polls each key set from its last position (rule 56).

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::system::NotificationKind;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, Position};
use tandem_session::session::SessionCallOutcome;

use crate::ClientId;
use crate::oracle::OperationId;
use crate::stats::counts::Count;
use crate::world::World;

const POLL_TIMEOUT: Span = Span::from_millis(2_000);

#[derive(Clone, Debug)]
pub struct Subscriber {
    session: ClientId,
    positions: BTreeMap<KeySet, Position>,
    polls: BTreeMap<OperationId, KeySet>,
}

impl World {
    pub fn add_subscriber(&mut self) {
        let session = self.add_client(None, None);
        self.subscriber =
            Some(Subscriber { session, positions: BTreeMap::new(), polls: BTreeMap::new() });
    }

    /// Polls a key set for messages, unless a poll is in flight.
    pub fn poll_messages(&mut self, set: KeySet) {
        let operation = OperationId(self.next_operation());
        let Some(subscriber) = &mut self.subscriber else { return };
        if subscriber.polls.values().all(|it| *it != set) {
            subscriber.polls.insert(operation, set);
            let (session, after) = (subscriber.session, subscriber.positions.get(&set).copied());
            let prefix = NotificationKind::Message.row_key(b"");
            self.submit(
                session,
                Command::Watch { set, prefix, after, bytes_max: 4_096 },
                POLL_TIMEOUT,
            );
        }
    }

    /// After a rejection, the subscription starts again from the current position.
    pub(super) fn subscriber_call_ended(
        &mut self,
        operation: OperationId,
        outcome: &SessionCallOutcome,
    ) {
        let Some(subscriber) = &mut self.subscriber else { return };
        match (subscriber.polls.remove(&operation), outcome) {
            (Some(set), SessionCallOutcome::Done(Reply::Events { position, events, .. })) => {
                subscriber.positions.insert(set, *position);
                self.counts.add(Count::DeliveredMessages, events.len() as u64);
            }
            (Some(set), SessionCallOutcome::Done(_)) => drop(subscriber.positions.remove(&set)),
            _ => {}
        }
    }
}
