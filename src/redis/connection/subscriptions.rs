//! The subscriptions of one connection, and the commands that change them (rule 56).

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;

use super::RespConnection;
use crate::pubsub::{Inbox, PreparedSubscription, Subscription, SubscriptionKind, Topic};
use crate::resp::reply::RespReply;

/// The names of one command whose positions are read concurrently.
const CONCURRENT_NAMES: usize = 64;

/// The output buffer takes messages from the inbox until it has this size.
const OUTPUT_BYTES: usize = 64 << 10;

#[derive(Default)]
pub struct Subscriptions {
    /// Indexed by `SubscriptionKind`.
    by_name: [BTreeMap<Bytes, Subscription>; 3],
    /// None without subscriptions.
    inbox: Option<Rc<Inbox>>,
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

    /// See `Inbox::ready`.
    pub(super) async fn ready(&self, can_send: bool) -> Result<(), RespReply> {
        match &self.inbox {
            Some(inbox) => inbox.ready(can_send).await,
            None => std::future::pending().await,
        }
    }

    fn next_message(&self) -> Option<RespReply> {
        self.inbox.as_ref()?.pop()
    }

    /// Redis counts shard channels separately from channels and patterns.
    fn confirmation(&self, kind: SubscriptionKind, label: &str, name: Option<Bytes>) -> RespReply {
        let count = match kind {
            SubscriptionKind::ShardChannel => self.count(kind),
            _ => self.count(SubscriptionKind::Channel) + self.count(SubscriptionKind::Pattern),
        };
        let count = RespReply::Integer(count as i64);
        RespReply::Push(vec![kind.label(label), RespReply::value(name), count])
    }
}

impl RespConnection {
    /// Confirms each name once every later message is certain to be delivered.
    pub(super) async fn subscribe(&mut self, kind: SubscriptionKind, names: &[Bytes]) {
        for names in names.chunks(CONCURRENT_NAMES) {
            let topics = names.iter().map(|it| Topic { kind, name: Bytes::copy_from_slice(it) });
            let prepare = |topic| PreparedSubscription::new(&self.server, &self.session, topic);
            for prepared in join_all(topics.map(prepare)).await {
                match prepared.and_then(|it| self.start_subscription(it)) {
                    Ok(confirmation) => self.reply(confirmation).await,
                    Err(error) => return self.reply(error).await,
                }
            }
        }
    }

    fn start_subscription(
        &mut self,
        prepared: PreparedSubscription,
    ) -> Result<RespReply, RespReply> {
        let Topic { kind, name } = prepared.topic().clone();
        let Subscriptions { by_name, inbox } = &mut self.subscriptions;
        if !by_name[kind as usize].contains_key(&name) {
            let inbox = inbox
                .get_or_insert_with(|| Rc::new(Inbox::new(self.id, self.server.reserve_buffer())));
            by_name[kind as usize].insert(name.clone(), prepared.start(&self.server, inbox)?);
        }
        Ok(self.subscriptions.confirmation(kind, "subscribe", Some(name)))
    }

    /// Ends the named subscriptions, or all of that kind if there is no name.
    pub(super) async fn unsubscribe(&mut self, kind: SubscriptionKind, names: &[Bytes]) {
        let all = self.subscriptions.by_name[kind as usize].keys();
        let names = if names.is_empty() { all.cloned().collect() } else { names.to_vec() };
        let mut confirmations = Vec::with_capacity(names.len());
        if names.is_empty() {
            confirmations.push(self.subscriptions.confirmation(kind, "unsubscribe", None));
        }
        for name in names {
            self.subscriptions.by_name[kind as usize].remove(&name);
            confirmations.push(self.subscriptions.confirmation(kind, "unsubscribe", Some(name)));
        }
        // No message of a subscription may follow its last confirmation.
        for reply in Vec::from_iter(std::iter::from_fn(|| self.subscriptions.next_message()))
            .into_iter()
            .chain(confirmations)
        {
            self.reply(reply).await;
        }
        if self.subscriptions.is_empty() {
            self.subscriptions.inbox = None;
        }
    }

    /// Moves waiting messages to the output buffer.
    pub(super) fn buffer_messages(&mut self) {
        while self.output.buffer.len() < OUTPUT_BYTES
            && let Some(message) = self.subscriptions.next_message()
        {
            self.output.push(&message, self.version);
        }
    }
}
