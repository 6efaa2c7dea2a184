//! The subscriptions of one connection, and the commands that change them (rule 56).

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;

use super::socket::ClientSocket;
use crate::commands::parsed::LocalCommand;
use crate::commands::subscribers::{SubscriptionKind, push_label};
use crate::execution::runner::CommandRunner;
use crate::pubsub::{PreparedSubscription, SubscriberInbox, Subscription, Topic};
use crate::resp::reply::RespReply;

/// The names of one command whose positions are read concurrently.
const CONCURRENT_NAMES: usize = 64;

#[derive(Default)]
pub struct Subscriptions {
    /// Indexed by `SubscriptionKind`.
    by_name: [BTreeMap<Bytes, Subscription>; 3],
    /// None without subscriptions.
    inbox: Option<Rc<SubscriberInbox>>,
}

impl Subscriptions {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.iter().all(BTreeMap::is_empty)
    }

    #[must_use]
    pub fn count(&self, kind: SubscriptionKind) -> usize {
        self.by_name[kind as usize].len()
    }

    /// See `SubscriberInbox::ready`.
    pub(super) async fn ready(&self, can_send: bool) -> Result<(), RespReply> {
        match &self.inbox {
            Some(inbox) => inbox.ready(can_send).await,
            None => std::future::pending().await,
        }
    }

    /// Redis counts shard channels separately from channels and patterns.
    fn confirmation(&self, kind: SubscriptionKind, label: &str, name: Option<Bytes>) -> RespReply {
        let count = match kind {
            SubscriptionKind::ShardChannel => self.count(kind),
            _ => self.count(SubscriptionKind::Channel) + self.count(SubscriptionKind::Pattern),
        };
        let count = RespReply::Integer(count as i64);
        RespReply::Push(vec![push_label(kind, label), RespReply::value(name), count])
    }

    /// Runs a command that subscribes or unsubscribes, and buffers its replies.
    pub async fn change(
        &mut self,
        socket: &mut ClientSocket,
        runner: &CommandRunner,
        command: LocalCommand,
        names: &[Bytes],
    ) {
        if let LocalCommand::Unsubscribe(kind) = command {
            // As in Redis, the messages that are already published precede the confirmation.
            let all = &self.by_name[kind as usize];
            let ending: Vec<&Subscription> = match names {
                [] => all.values().collect(),
                _ => names.iter().filter_map(|name| all.get(name)).collect(),
            };
            Subscription::catch_up(&runner.session, &ending).await;
        }
        for reply in self.apply(socket, runner, command, names).await {
            socket.reply(reply).await;
        }
    }

    /// Buffers the messages that are already published, before all subscriptions end.
    pub async fn deliver_published(&mut self, socket: &mut ClientSocket, runner: &CommandRunner) {
        let all: Vec<_> = self.by_name.iter().flat_map(BTreeMap::values).collect();
        Subscription::catch_up(&runner.session, &all).await;
        self.buffer_messages(socket, usize::MAX);
    }

    /// Like `change`, but returns the replies, and does not wait for published messages.
    pub async fn apply(
        &mut self,
        socket: &mut ClientSocket,
        runner: &CommandRunner,
        command: LocalCommand,
        names: &[Bytes],
    ) -> Vec<RespReply> {
        match command {
            LocalCommand::Subscribe(kind) => self.subscribe(socket, runner, kind, names).await,
            LocalCommand::Unsubscribe(kind) => self.unsubscribe(socket, kind, names),
            _ => unreachable!("{command:?} changes no subscription"),
        }
    }

    /// Confirms each name once every later message is certain to be delivered. It stops at the
    /// first error.
    async fn subscribe(
        &mut self,
        socket: &ClientSocket,
        runner: &CommandRunner,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Vec<RespReply> {
        let mut replies = Vec::new();
        for names in names.chunks(CONCURRENT_NAMES) {
            let topics = names.iter().map(|it| Topic { kind, name: Bytes::copy_from_slice(it) });
            let prepare =
                |topic| PreparedSubscription::new(&socket.server.pubsub, &runner.session, topic);
            for prepared in join_all(topics.map(prepare)).await {
                match prepared.and_then(|it| self.start(socket, it)) {
                    Ok(confirmation) => replies.push(confirmation),
                    Err(error) => {
                        replies.push(error);
                        return replies;
                    }
                }
            }
        }
        replies
    }

    fn start(
        &mut self,
        socket: &ClientSocket,
        prepared: PreparedSubscription,
    ) -> Result<RespReply, RespReply> {
        let Topic { kind, name } = prepared.topic.clone();
        let Subscriptions { by_name, inbox } = self;
        if !by_name[kind as usize].contains_key(&name) {
            let buffers = &socket.server.user.buffers;
            let new_inbox = || Rc::new(SubscriberInbox::new(socket.record.id, buffers.reserve()));
            let inbox = inbox.get_or_insert_with(new_inbox);
            let subscription = prepared.start(&socket.server.pubsub, inbox)?;
            by_name[kind as usize].insert(name.clone(), subscription);
        }
        Ok(self.confirmation(kind, "subscribe", Some(name)))
    }

    /// Ends the named subscriptions, or all of that kind if there is no name.
    fn unsubscribe(
        &mut self,
        socket: &mut ClientSocket,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Vec<RespReply> {
        let all = self.by_name[kind as usize].keys();
        let names = if names.is_empty() { all.cloned().collect() } else { names.to_vec() };
        let mut confirmations = Vec::with_capacity(names.len());
        if names.is_empty() {
            confirmations.push(self.confirmation(kind, "unsubscribe", None));
        }
        for name in names {
            self.by_name[kind as usize].remove(&name);
            confirmations.push(self.confirmation(kind, "unsubscribe", Some(name)));
        }
        // No message of a subscription may follow its last confirmation.
        self.buffer_messages(socket, usize::MAX);
        if self.is_empty() {
            self.inbox = None;
        }
        confirmations
    }

    /// Moves waiting messages to the output buffer, until it has `bytes_max`.
    pub fn buffer_messages(&self, socket: &mut ClientSocket, bytes_max: usize) {
        while socket.output.buffer.len() < bytes_max
            && let Some(message) = self.inbox.as_ref().and_then(|inbox| inbox.pop())
        {
            socket.output.push(&message, socket.version);
        }
    }
}
