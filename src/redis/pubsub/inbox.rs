//! The messages that wait for one connection.
//!
//! Feeds are shared, so they never wait for a subscriber. A subscriber that falls too far behind is
//! disconnected instead, as in Redis.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use tokio::sync::Notify;

use super::topic::Topic;
use crate::commands::subscribers::{SubscriptionKind, push_label};
use crate::memory::BufferReservation;
use crate::resp::reply::RespReply;

/// The limit on an inbox, unless one message is larger. It is Redis's default for subscribers.
const BYTES_MAX: usize = 32 << 20;

/// The memory of a queued message, apart from its channel and its payload.
const MESSAGE_BYTES: usize = size_of::<InboxMessage>();

pub struct SubscriberInbox {
    /// The ID of the connection.
    pub connection: u64,
    state: RefCell<InboxState>,
    changed: Notify,
}

struct InboxState {
    messages: VecDeque<InboxMessage>,
    bytes: usize,
    reservation: BufferReservation,
    /// Messages are missing after those in the queue.
    failure: Option<RespReply>,
}

struct InboxMessage {
    topic: Topic,
    channel: Bytes,
    payload: Bytes,
}

impl InboxMessage {
    fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.channel.len() + self.payload.len()
    }
}

impl SubscriberInbox {
    #[must_use]
    pub fn new(connection: u64, reservation: BufferReservation) -> SubscriberInbox {
        let state = InboxState { messages: VecDeque::new(), bytes: 0, reservation, failure: None };
        SubscriberInbox { connection, state: RefCell::new(state), changed: Notify::new() }
    }

    pub(super) fn push(&self, topic: &Topic, channel: &Bytes, payload: &Bytes) {
        let state = &mut *self.state.borrow_mut();
        if state.failure.is_some() {
            return;
        }
        let message = InboxMessage {
            topic: topic.clone(),
            channel: channel.clone(),
            payload: payload.clone(),
        };
        if state.bytes < BYTES_MAX && state.reservation.resize(state.bytes + message.bytes()) {
            state.bytes += message.bytes();
            state.messages.push_back(message);
        } else {
            tracing::warn!(
                client = self.connection,
                buffered_bytes = state.bytes,
                "closing a Redis connection that is not reading its messages"
            );
            (state.messages, state.bytes) = (VecDeque::new(), 0);
            state.reservation.resize(0);
            state.failure =
                Some(RespReply::error("ERR messages were missed: the subscriber reads too slowly"));
        }
        self.changed.notify_one();
    }

    /// Ends the delivery after the queued messages.
    pub(super) fn fail(&self, error: RespReply) {
        self.state.borrow_mut().failure.get_or_insert(error);
        self.changed.notify_one();
    }

    /// Removes the next message, in the form in which it is sent.
    pub fn pop(&self) -> Option<RespReply> {
        let state = &mut *self.state.borrow_mut();
        let message = state.messages.pop_front()?;
        state.bytes -= message.bytes();
        state.reservation.resize(state.bytes);
        if state.messages.is_empty() {
            state.messages.shrink_to(16);
        }
        let InboxMessage { topic: Topic { kind, name }, channel, payload } = message;
        let pattern = (kind == SubscriptionKind::Pattern).then_some(name);
        let texts = pattern.into_iter().chain([channel, payload]).map(RespReply::Bulk);
        Some(RespReply::Push(std::iter::once(push_label(kind, "message")).chain(texts).collect()))
    }

    /// Waits until there is a message, if the connection `can_send` one. Cancel safe.
    ///
    /// # Errors
    /// The next message was missed, so the connection has to end.
    pub async fn ready(&self, can_send: bool) -> Result<(), RespReply> {
        loop {
            match &*self.state.borrow() {
                InboxState { messages, .. } if !messages.is_empty() && can_send => return Ok(()),
                InboxState { messages, failure: Some(error), .. } if messages.is_empty() => {
                    return Err(error.clone());
                }
                _ => {}
            }
            self.changed.notified().await;
        }
    }
}
