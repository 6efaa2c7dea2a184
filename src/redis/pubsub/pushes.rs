//! The invalidations and `MONITOR` lines that wait for one connection. Any thread can add them.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::Poll;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use crate::resp::reply::{RespReply, RespVersion};

/// The limit on the waiting messages. It is Redis's default for subscribers.
const BYTES_MAX: usize = 32 << 20;

pub(super) const INVALIDATION_CHANNEL: &str = "__redis__:invalidate";

#[derive(Clone, Debug, PartialEq)]
pub enum PushMessage {
    Invalidate(Vec<Bytes>),
    InvalidateAll,
    /// The connection with this ID, which received the invalidations, has ended.
    RedirectBroken(u64),
    Command(Bytes),
    /// A monitor has fallen too far behind.
    CommandsMissed,
}

#[derive(Default)]
pub struct PushQueue {
    /// The messages, and their size.
    messages: Mutex<(Vec<PushMessage>, usize)>,
    /// Saves the lock, because every connection polls its queue whenever it waits.
    has_messages: AtomicBool,
    is_closed: AtomicBool,
    waker: AtomicWaker,
}

impl PushMessage {
    /// A RESP2 connection gets invalidations only as a subscriber.
    pub fn into_reply(self, version: RespVersion, is_subscriber: bool) -> Option<RespReply> {
        let keys = match self {
            PushMessage::Invalidate(names) => RespReply::bulks(names),
            PushMessage::InvalidateAll => RespReply::Null,
            PushMessage::RedirectBroken(id) => {
                let fields =
                    vec![RespReply::bulk("tracking-redir-broken"), RespReply::Integer(id as i64)];
                return (version == RespVersion::Resp3).then_some(RespReply::Push(fields));
            }
            PushMessage::Command(line) => return Some(RespReply::Status(line)),
            PushMessage::CommandsMissed => {
                return Some(RespReply::error(
                    "ERR commands were missed: the monitor reads too slowly",
                ));
            }
        };
        let labels = match version {
            RespVersion::Resp3 => &["invalidate"][..],
            RespVersion::Resp2 if is_subscriber => &["message", INVALIDATION_CHANNEL],
            RespVersion::Resp2 => return None,
        };
        Some(RespReply::Push(labels.iter().copied().map(RespReply::bulk).chain([keys]).collect()))
    }

    fn bytes(&self) -> usize {
        size_of::<PushMessage>()
            + match self {
                PushMessage::Invalidate(names) => {
                    names.iter().map(|it| size_of::<Bytes>() + it.len()).sum()
                }
                PushMessage::Command(line) => line.len(),
                _ => 0,
            }
    }
}

impl PushQueue {
    /// A full queue is replaced by messages that say that the client has missed some.
    pub fn push(&self, message: PushMessage) {
        if self.is_closed() {
            return;
        }
        let (messages, bytes) = &mut *self.messages.lock();
        // During an outage, each key set asks for this again and again.
        if message == PushMessage::InvalidateAll && messages.last() == Some(&message) {
            return;
        }
        *bytes += message.bytes();
        messages.push(message);
        if *bytes > BYTES_MAX {
            let is_command = |it: &PushMessage| {
                matches!(it, PushMessage::Command(_) | PushMessage::CommandsMissed)
            };
            let missed = messages.iter().any(is_command).then_some(PushMessage::CommandsMissed);
            let all = (!messages.iter().all(is_command)).then_some(PushMessage::InvalidateAll);
            (*messages, *bytes) = (all.into_iter().chain(missed).collect(), 0);
        }
        self.has_messages.store(true, Release);
        self.waker.wake();
    }

    pub fn has_messages(&self) -> bool {
        self.has_messages.load(Acquire)
    }

    pub fn take(&self) -> Vec<PushMessage> {
        let mut messages = self.messages.lock();
        self.has_messages.store(false, Release);
        std::mem::take(&mut *messages).0
    }

    /// Waits until there is a message. Cancel safe.
    pub async fn ready(&self) {
        std::future::poll_fn(|context| {
            self.waker.register(context.waker());
            if self.has_messages() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub fn close(&self) {
        self.is_closed.store(true, Release);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Acquire)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client that does not read costs bounded memory, and misses no invalidation.
    //! Method: more keys than fit.

    use super::*;

    #[test]
    fn a_full_queue_invalidates_everything() {
        let (queue, name) = (PushQueue::default(), Bytes::from(vec![0; BYTES_MAX / 4]));
        (0..5).for_each(|_| queue.push(PushMessage::Invalidate(vec![name.clone()])));
        assert!(queue.take() == [PushMessage::InvalidateAll, PushMessage::Invalidate(vec![name])]);
        assert!(!queue.has_messages());
    }
}
