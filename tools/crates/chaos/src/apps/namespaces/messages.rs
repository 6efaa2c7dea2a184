//! A subscriber of several channels of one namespace, and a publisher at the other sidecar (rule
//! 85).
//!
//! Each message is the next number. Acknowledged messages must arrive once and in that order, until
//! the sidecar closes the connection. An uncertain one may arrive once, at any time.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_sim::rng::Rng;

use super::admin::{Administrator, NamespaceSpec};
use super::login::{ask, log_in, strings};
use super::{NamespacesContext, PERIOD};
use crate::apps::redis::connection::{CommandOutcome, RedisConnection, request};
use crate::threads::lock;

/// Shard channels have rows of another kind, which only a namespace's common watch orders.
pub const PUBLICATIONS: [&str; 3] = ["PUBLISH room0", "SPUBLISH room1", "PUBLISH hall"];
const SUBSCRIPTIONS: [&str; 3] = ["SUBSCRIBE room0", "SSUBSCRIBE room1", "PSUBSCRIBE hall*"];

const NAMESPACE: NamespaceSpec = NamespaceSpec { name: "chat", is_sharded: false };

const TRANSACTIONS_PER_ROUND: usize = 2;
const MESSAGES_PER_TRANSACTION: u64 = 4;

/// How long a round waits for a message. A later round gets those that are delayed.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(100);

struct MessageClient<'a> {
    context: &'a NamespacesContext,
    password: String,
    publisher: RedisConnection,
    subscriber: Option<(RedisConnection, MessageOrder)>,
    rng: Rng,
    next: u64,
}

/// The messages that one subscription may still get.
#[derive(Default)]
struct MessageOrder {
    /// Lower numbers were published before the subscription.
    first: u64,
    acknowledged: VecDeque<u64>,
    uncertain: BTreeSet<u64>,
}

pub fn run(context: &NamespacesContext) -> Result<()> {
    let password = Administrator::new(context, NAMESPACE).create()?;
    let publisher = log_in(context, 1, NAMESPACE.name, &password)?;
    let rng = context.app.rng("messages");
    let mut client = MessageClient { context, password, publisher, subscriber: None, rng, next: 0 };
    while !context.is_ending() {
        client.round()?;
        context.app.pace(PERIOD);
    }
    context.insist("the delivery of all messages", || Ok(client.round()?.then_some(())))
}

impl MessageClient<'_> {
    /// Returns whether a transaction was acknowledged, and all such messages have arrived.
    fn round(&mut self) -> Result<bool> {
        let Some((mut subscriber, mut order)) = self.take_subscriber()? else { return Ok(false) };
        let mut has_published = false;
        for _ in 0..TRANSACTIONS_PER_ROUND {
            let numbers = self.next..self.next + MESSAGES_PER_TRANSACTION;
            self.next = numbers.end;
            let outcome = self.publish(numbers.clone())?;
            has_published |= outcome.applied().is_some();
            order.on_published(numbers, outcome);
        }
        loop {
            match subscriber.receive(1).map(|mut frames| frames.remove(0)) {
                Ok(message @ OwnedFrame::Array(_)) => {
                    order.on_message(&strings(&message).pop().unwrap_or_default())?;
                    lock(&self.context.report).messages += 1;
                }
                Err(error) if is_timeout(&error) => break,
                // A sidecar that has missed messages closes the connection.
                Ok(_) | Err(_) => return Ok(false),
            }
        }
        let is_complete = has_published && order.acknowledged.is_empty();
        self.subscriber = Some((subscriber, order));
        Ok(is_complete)
    }

    /// Subscribes again if the previous connection was closed.
    fn take_subscriber(&mut self) -> Result<Option<(RedisConnection, MessageOrder)>> {
        if self.subscriber.is_some() {
            return Ok(self.subscriber.take());
        }
        let mut connection = log_in(self.context, 2, NAMESPACE.name, &self.password)?;
        let replies = connection.pipeline(&SUBSCRIPTIONS.map(request));
        let is_confirmation = |reply: &OwnedFrame| {
            strings(reply).first().is_some_and(|kind| kind.ends_with("subscribe"))
        };
        if !replies.is_ok_and(|replies| replies.iter().all(is_confirmation)) {
            return Ok(None);
        }
        connection.stream.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
        Ok(Some((connection, MessageOrder { first: self.next, ..MessageOrder::default() })))
    }

    fn publish(&mut self, numbers: Range<u64>) -> Result<CommandOutcome<()>> {
        let mut transaction = vec![request("MULTI")];
        for number in numbers {
            let command = PUBLICATIONS[self.rng.below(PUBLICATIONS.len() as u64) as usize];
            transaction.push(request(&format!("{command} {number}")));
        }
        transaction.push(request("EXEC"));
        Ok(match ask(&mut self.publisher, &transaction)? {
            CommandOutcome::Applied(_) => CommandOutcome::Applied(()),
            CommandOutcome::NotApplied => CommandOutcome::NotApplied,
            CommandOutcome::Uncertain => CommandOutcome::Uncertain,
        })
    }
}

fn is_timeout(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|cause| cause.kind() == ErrorKind::WouldBlock)
}

impl MessageOrder {
    fn on_published(&mut self, numbers: Range<u64>, outcome: CommandOutcome<()>) {
        match outcome {
            CommandOutcome::Applied(()) => self.acknowledged.extend(numbers),
            CommandOutcome::Uncertain => self.uncertain.extend(numbers),
            CommandOutcome::NotApplied => {}
        }
    }

    fn on_message(&mut self, text: &str) -> Result<()> {
        let number: u64 = text.parse().map_err(|_| anyhow!("{text:?} is of another namespace"))?;
        if number >= self.first && !self.uncertain.remove(&number) {
            let due = self.acknowledged.pop_front();
            ensure!(due == Some(number), "message {number} arrives instead of {due:?}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a message that is early, repeated, refused or foreign is a failure.
    //! Method: one transaction of each outcome, and several orders of arrival.

    use super::*;

    fn passes(messages: &str) -> bool {
        let mut order = MessageOrder { first: 1, ..MessageOrder::default() };
        order.on_published(1..2, CommandOutcome::Uncertain);
        order.on_published(2..3, CommandOutcome::NotApplied);
        order.on_published(3..5, CommandOutcome::Applied(()));
        messages.split(' ').all(|text| order.on_message(text).is_ok())
    }

    #[test]
    fn only_uncertain_messages_may_be_missing_or_late() {
        for messages in ["3 4", "0 1 3 4", "3 4 1"] {
            assert!(passes(messages), "{messages}");
        }
        for messages in ["4", "3 3", "1 1", "2", "3 4 5", "orders.1"] {
            assert!(!passes(messages), "{messages}");
        }
    }
}
