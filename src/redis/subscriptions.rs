//! Keyspace notifications: each subscription is a watch of the cluster (rule 24).
//!
//! | channel | message |
//! |---|---|
//! | `__keyspace@0__:KEY` | `set` or `del` |
//! | `__keyevent@0__:set`, `__keyevent@0__:del` | the key |
//!
//! A watch is asked for more only when its client has taken the last messages. So a client that
//! does not read holds no growing queue here: it falls behind, and is told so.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream, StreamExt};
use tandem_client::{self as client, Session, Watch, WatchEvent, WatchFrom};

use super::glob;
use super::port::Port;
use super::reply::Reply;
use super::step::failed;

const KEYSPACE: &[u8] = b"__keyspace@0__:";
const KEYEVENT: &[u8] = b"__keyevent@0__:";
const EVENTS: [&str; 2] = ["set", "del"];

/// The most subscriptions of all clients: each has a request under way for each key set.
const SUBSCRIPTIONS_MAX: usize = 1_000;

/// The longest name of a channel or pattern.
const NAME_BYTES_MAX: usize = 4 << 10;

/// What the name of a subscription is.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Topic {
    Channel,
    Pattern,
}

impl Topic {
    /// The protocol's word for a channel, with a `p` before it for a pattern.
    fn word(self, word: &str) -> Reply {
        Reply::text(if self == Topic::Pattern { format!("p{word}") } else { word.to_owned() })
    }

    fn matches(self, name: &[u8], channel: &[u8]) -> bool {
        match self {
            Topic::Channel => name == channel,
            Topic::Pattern => glob::matches(name, channel),
        }
    }
}

/// The subscriptions of one client.
#[derive(Default)]
pub struct Subscriptions(Vec<Subscription>);

struct Subscription {
    topic: Topic,
    name: Bytes,
    events: LocalBoxStream<'static, client::Result<WatchEvent>>,
    _place: Place,
}

/// Counts as one of the port's subscriptions until it is dropped.
struct Place(Rc<Port>);

impl Place {
    fn take(port: &Rc<Port>) -> Result<Place, Reply> {
        if port.subscriptions.get() >= SUBSCRIPTIONS_MAX {
            return Err(Reply::Error(format!(
                "ERR the sidecar has reached its limit of {SUBSCRIPTIONS_MAX} subscriptions; \
                 subscribe to a pattern instead"
            )));
        }
        port.subscriptions.update(|it| it + 1);
        Ok(Place(port.clone()))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.subscriptions.update(|it| it - 1);
    }
}

impl Subscriptions {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Subscribes. All changes after the reply are told.
    ///
    /// # Errors
    /// The name is no channel of keys, there are too many, or the cluster refuses the watch.
    pub async fn add(
        &mut self,
        port: &Rc<Port>,
        session: &Session,
        topic: Topic,
        name: &[u8],
    ) -> Result<Reply, Reply> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Reply::Error(format!(
                "ERR the channel name exceeds the limit of {NAME_BYTES_MAX} bytes"
            )));
        }
        let name = Bytes::copy_from_slice(name);
        if !self.0.iter().any(|it| it.topic == topic && it.name == name) {
            let place = Place::take(port)?;
            let mut watch = watch(session, topic, &name).ok_or_else(|| {
                Reply::error(
                    "ERR unsupported channel; only __keyspace@0__:KEY, __keyevent@0__:set and \
                     __keyevent@0__:del are supported",
                )
            })?;
            let begun = tokio::time::timeout(port.options.timeout, watch.ready()).await;
            let begun =
                begun.map_err(|_| Reply::error("TRYAGAIN timed out waiting for the cluster"))?;
            begun.map_err(|error| failed(&error))?;
            let next = |mut watch: Watch| async move { Some((watch.next().await, watch)) };
            let events = stream::unfold(watch, next).boxed_local();
            self.0.push(Subscription { topic, name: name.clone(), events, _place: place });
        }
        Ok(self.confirm(topic.word("subscribe"), Some(name)))
    }

    /// Ends these subscriptions, or all of that kind. There is a reply for each, and at least one.
    pub fn remove(&mut self, topic: Topic, names: &[Bytes]) -> Vec<Reply> {
        let all = self.0.iter().filter(|it| it.topic == topic).map(|it| it.name.clone());
        let names = if names.is_empty() { all.collect() } else { names.to_vec() };
        if names.is_empty() {
            return vec![self.confirm(topic.word("unsubscribe"), None)];
        }
        let remove = |name: Bytes| {
            self.0.retain(|it| it.topic != topic || it.name != name);
            self.confirm(topic.word("unsubscribe"), Some(name))
        };
        names.into_iter().map(remove).collect()
    }

    fn confirm(&self, word: Reply, name: Option<Bytes>) -> Reply {
        Reply::Push(vec![word, Reply::value(name), Reply::Number(self.0.len() as i64)])
    }

    /// Waits for a change, and returns its messages, if any. Dropping the future loses nothing.
    ///
    /// # Errors
    /// Changes were missed, or may not be read any more: the connection has to end.
    pub async fn next(&mut self) -> Result<Vec<Reply>, Reply> {
        poll_fn(|context| {
            let mut told: Option<Vec<Reply>> = None;
            for it in &mut self.0 {
                let Poll::Ready(Some(event)) = it.events.poll_next_unpin(context) else { continue };
                let WatchEvent::Changed { key, value, .. } = event.map_err(|it| failed(&it))?
                else {
                    let words =
                        "ERR notifications were missed; subscribe again and reread the keys";
                    return Poll::Ready(Err(Reply::error(words)));
                };
                let event = EVENTS[usize::from(value.is_none())].into();
                told.get_or_insert_default().extend(it.messages(&key, &event));
            }
            told.map_or(Poll::Pending, |it| Poll::Ready(Ok(it)))
        })
        .await
    }
}

impl Subscription {
    fn messages(&self, key: &Bytes, event: &Bytes) -> Vec<Reply> {
        let both = [([KEYSPACE, key].concat(), event), ([KEYEVENT, event].concat(), key)];
        let wanted =
            both.into_iter().filter(|(channel, _)| self.topic.matches(&self.name, channel));
        wanted
            .map(|(channel, message)| {
                let mut parts = vec![self.topic.word("message")];
                parts
                    .extend((self.topic == Topic::Pattern).then(|| Reply::Text(self.name.clone())));
                parts.extend([Reply::Text(channel.into()), Reply::Text(message.clone())]);
                Reply::Push(parts)
            })
            .collect()
    }
}

/// A watch of all keys that a subscription may be told of; none if it would be told of none.
fn watch(session: &Session, topic: Topic, name: &[u8]) -> Option<Watch> {
    let fixed = if topic == Topic::Pattern { glob::prefix(name) } else { name.to_vec() };
    if let Some(key) = fixed.strip_prefix(KEYSPACE).map(Bytes::copy_from_slice) {
        return Some(match topic {
            Topic::Channel => session.watch_key(key, WatchFrom::Now),
            Topic::Pattern => session.watch(key, WatchFrom::Now),
        });
    }
    let has_event =
        EVENTS.iter().any(|it| topic.matches(name, &[KEYEVENT, it.as_bytes()].concat()));
    let has_keys = topic == Topic::Pattern && KEYSPACE.starts_with(&fixed);
    (has_event || has_keys).then(|| session.watch(Bytes::new(), WatchFrom::Now))
}
