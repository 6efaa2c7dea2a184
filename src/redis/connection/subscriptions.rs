//! Keyspace notifications: each subscription is a watch of the cluster (rule 24).
//!
//! | channel | message |
//! |---|---|
//! | `__keyspace@0__:KEY` | `set` or `del` |
//! | `__keyevent@0__:set`, `__keyevent@0__:del` | the key |
//!
//! A watch is polled only after the client has read the previous messages (backpressure). A slow
//! client therefore builds no queue in the sidecar: it falls behind and gets an error.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use tandem_client::{self as client, Session, Watch, WatchEvent, WatchFrom};

use crate::execution::errors::error_reply;
use crate::glob;
use crate::resp::reply::RespReply;
use crate::server::RespServer;

const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";
const EVENTS: [&str; 2] = ["set", "del"];

/// The limit across all clients. Each subscription has one request in flight per key set.
const SUBSCRIPTIONS_MAX: usize = 1_000;

/// The longest name of a channel or pattern.
const NAME_BYTES_MAX: usize = 4 << 10;

/// Whether a subscription names a channel or a pattern.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
}

impl SubscriptionKind {
    /// The type of a Pub/Sub message, prefixed with `p` for a pattern.
    fn kind(self, kind: &str) -> RespReply {
        RespReply::bulk(if self == SubscriptionKind::Pattern {
            format!("p{kind}")
        } else {
            kind.to_owned()
        })
    }

    fn matches(self, name: &[u8], channel: &[u8]) -> bool {
        match self {
            SubscriptionKind::Channel => name == channel,
            SubscriptionKind::Pattern => glob::matches(name, channel),
        }
    }
}

/// The subscriptions of one client.
#[derive(Default)]
pub struct Subscriptions(Vec<Subscription>);

struct Subscription {
    topic: SubscriptionKind,
    name: Bytes,
    events: LocalBoxStream<'static, client::Result<WatchEvent>>,
    _permit: SubscriptionPermit,
}

/// Counts against `SUBSCRIPTIONS_MAX` until it is dropped.
struct SubscriptionPermit(Rc<RespServer>);

impl SubscriptionPermit {
    fn take(server: &Rc<RespServer>) -> Result<SubscriptionPermit, RespReply> {
        if server.subscriptions.get() >= SUBSCRIPTIONS_MAX {
            return Err(RespReply::Error(format!(
                "ERR the sidecar has reached its limit of {SUBSCRIPTIONS_MAX} subscriptions; \
                 subscribe to a pattern instead"
            )));
        }
        server.subscriptions.update(|it| it + 1);
        Ok(SubscriptionPermit(server.clone()))
    }
}

impl Drop for SubscriptionPermit {
    fn drop(&mut self) {
        self.0.subscriptions.update(|it| it - 1);
    }
}

impl Subscriptions {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Subscribes. Every change after the reply is delivered.
    ///
    /// # Errors
    /// The name is not a keyspace channel, there are too many subscriptions, or the cluster refuses
    /// the watch.
    pub async fn add(
        &mut self,
        server: &Rc<RespServer>,
        session: &Session,
        topic: SubscriptionKind,
        name: &[u8],
    ) -> Result<RespReply, RespReply> {
        if name.len() > NAME_BYTES_MAX {
            return Err(RespReply::Error(format!(
                "ERR the channel name exceeds the limit of {NAME_BYTES_MAX} bytes"
            )));
        }
        let name = Bytes::copy_from_slice(name);
        if !self.0.iter().any(|it| it.topic == topic && it.name == name) {
            let permit = SubscriptionPermit::take(server)?;
            let mut watch = watch(session, topic, &name).ok_or_else(|| {
                RespReply::error(
                    "ERR unsupported channel; only __keyspace@0__:KEY, __keyevent@0__:set and \
                     __keyevent@0__:del are supported",
                )
            })?;
            let ready = tokio::time::timeout(server.options.timeout, watch.ready()).await;
            let ready = ready
                .map_err(|_| RespReply::error("TRYAGAIN timed out waiting for the cluster"))?;
            ready.map_err(|error| error_reply(&error))?;
            let next = |mut watch: Watch| async move { Some((watch.next().await, watch)) };
            let events = stream::unfold(watch, next).boxed_local();
            self.0.push(Subscription { topic, name: name.clone(), events, _permit: permit });
        }
        Ok(self.confirm(topic.kind("subscribe"), Some(name)))
    }

    /// Removes the named subscriptions, or all of that kind if `names` is empty. Returns one reply
    /// per subscription, and at least one.
    pub fn remove(&mut self, topic: SubscriptionKind, names: &[Bytes]) -> Vec<RespReply> {
        let all = self.0.iter().filter(|it| it.topic == topic).map(|it| it.name.clone());
        let names = if names.is_empty() { all.collect() } else { names.to_vec() };
        if names.is_empty() {
            return vec![self.confirm(topic.kind("unsubscribe"), None)];
        }
        let remove = |name: Bytes| {
            self.0.retain(|it| it.topic != topic || it.name != name);
            self.confirm(topic.kind("unsubscribe"), Some(name))
        };
        names.into_iter().map(remove).collect()
    }

    fn confirm(&self, kind: RespReply, name: Option<Bytes>) -> RespReply {
        RespReply::Push(vec![kind, RespReply::value(name), RespReply::Integer(self.0.len() as i64)])
    }

    /// Waits for a change, and returns its messages, if any. Cancel safe.
    ///
    /// # Errors
    /// Changes were missed, or may not be read any more: the connection has to end.
    pub async fn next(&mut self) -> Result<Vec<RespReply>, RespReply> {
        poll_fn(|context| {
            let mut messages: Option<Vec<RespReply>> = None;
            for it in &mut self.0 {
                let Poll::Ready(Some(event)) = it.events.poll_next_unpin(context) else { continue };
                let WatchEvent::Changed { key, value, .. } =
                    event.map_err(|it| error_reply(&it))?
                else {
                    let message =
                        "ERR notifications were missed; subscribe again and reread the keys";
                    return Poll::Ready(Err(RespReply::error(message)));
                };
                let event = EVENTS[usize::from(value.is_none())].into();
                messages.get_or_insert_default().extend(it.messages(&key, &event));
            }
            messages.map_or(Poll::Pending, |it| Poll::Ready(Ok(it)))
        })
        .await
    }
}

impl Subscription {
    fn messages(&self, key: &Bytes, event: &Bytes) -> Vec<RespReply> {
        let both = [([KEYSPACE, key].concat(), event), ([KEYEVENT, event].concat(), key)];
        let wanted =
            both.into_iter().filter(|(channel, _)| self.topic.matches(&self.name, channel));
        wanted
            .map(|(channel, message)| {
                let mut parts = vec![self.topic.kind("message")];
                parts.extend(
                    (self.topic == SubscriptionKind::Pattern)
                        .then(|| RespReply::Bulk(self.name.clone())),
                );
                parts.extend([RespReply::Bulk(channel.into()), RespReply::Bulk(message.clone())]);
                RespReply::Push(parts)
            })
            .collect()
    }
}

/// A watch that covers all keys that the subscription can match, or `None` if it can match no key.
fn watch(session: &Session, topic: SubscriptionKind, name: &[u8]) -> Option<Watch> {
    let fixed = if topic == SubscriptionKind::Pattern { glob::prefix(name) } else { name.to_vec() };
    if let Some(key) = fixed.strip_prefix(KEYSPACE).map(Bytes::copy_from_slice) {
        return Some(match topic {
            SubscriptionKind::Channel => session.watch_key(key, WatchFrom::Now),
            SubscriptionKind::Pattern => session.watch(key, WatchFrom::Now),
        });
    }
    let has_event =
        EVENTS.iter().any(|it| topic.matches(name, &[KEYEVENT, it.as_bytes()].concat()));
    let has_keys = topic == SubscriptionKind::Pattern && KEYSPACE.starts_with(&fixed);
    (has_event || has_keys).then(|| session.watch(Bytes::new(), WatchFrom::Now))
}
