//! Publish/subscribe and keyspace notifications (rule 56).
//!
//! ```text
//!   primaries --one long poll per key set--> feed --by channel or pattern--> inbox of a connection
//! ```
//!
//! | File | Purpose |
//! |---|---|
//! | `topic.rs` | channels and patterns, and the rows that each of them needs |
//! | `feed.rs` | the long polls that subscriptions share |
//! | `inbox.rs` | the bounded queue of one connection |
//! | `key_events.rs` | converts changes to keyspace notifications |
//! | `tracking.rs`, `key_changes.rs` | client-side caching: its table, and its watch |
//! | `pushes.rs` | the queue of one connection's invalidations and `MONITOR` lines |

mod feed;
mod inbox;
mod key_changes;
mod key_events;
mod pushes;
mod topic;
mod tracking;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tandem_client::{Error, ErrorKind, Session};
use tandem_protocol::message::Command;
use tandem_protocol::system::NotificationKind;
use tandem_protocol::types::{KeySet, Position};

use crate::commands::errors::error_reply;
use crate::commands::quoted;
use crate::execution::cluster::ClusterAccess;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;
use feed::{Feed, FeedListener};
use topic::{FeedScope, TopicSource};

pub use inbox::SubscriberInbox;
pub use key_changes::KeyTracker;
pub use key_events::NotificationClasses;
pub use pushes::{PushMessage, PushQueue};
pub use topic::Topic;
pub use tracking::TrackingTarget;

/// The limit on the feeds of a thread. Each has a session, and a poll for each of its key sets.
const FEEDS_MAX: usize = 1_000;

/// The limit on the memory of all subscriptions, and an estimate for one without its name.
const SUBSCRIPTIONS_BYTES_MAX: usize = 256 << 20;
const SUBSCRIPTION_BYTES: usize = 512;

/// The longest name of a channel or pattern.
const NAME_BYTES_MAX: usize = 4 << 10;

/// The feeds of one thread's subscriptions.
pub struct PubSub {
    cluster: Rc<ClusterAccess>,
    shared: Arc<SharedPubSub>,
    feeds: RefCell<BTreeMap<FeedScope, Rc<Feed>>>,
    tracker: tokio::sync::Mutex<Weak<KeyTracker>>,
}

/// One user's subscriptions on all threads.
#[derive(Default)]
pub struct SharedPubSub {
    /// The setting `notify-keyspace-events`.
    pub notification_classes: Mutex<NotificationClasses>,
    /// The setting `tracking-table-max-keys`, for each thread. 0 means no limit.
    pub tracked_keys_max: AtomicUsize,
    bytes: AtomicUsize,
}

/// A subscription that the cluster has permitted, and that has not started.
pub struct PreparedSubscription {
    pub topic: Topic,
    /// The feeds, with the position of each key set at which the subscription starts.
    starts: Vec<(FeedScope, Vec<(KeySet, Position)>)>,
}

/// Delivers a topic's messages to an inbox until it is dropped.
pub struct Subscription {
    pubsub: Rc<PubSub>,
    topic: Topic,
    listeners: Vec<(Rc<Feed>, Rc<FeedListener>)>,
    bytes: usize,
}

impl PreparedSubscription {
    /// Reads the current positions of the topic's key sets, which also checks `[access]`.
    ///
    /// # Errors
    /// The name is too long, or the cluster refused or did not respond.
    pub async fn new(
        pubsub: &PubSub,
        session: &Session,
        topic: Topic,
    ) -> Result<PreparedSubscription, RespReply> {
        if topic.name.len() > NAME_BYTES_MAX {
            return Err(RespReply::error(format!(
                "ERR the channel name exceeds the limit of {NAME_BYTES_MAX} bytes"
            )));
        }
        let mut starts = Vec::new();
        let channels = pubsub.cluster.user().channel_database();
        // Every user may receive its invalidations, which do not come from the cluster.
        let is_local = topic.name == pushes::INVALIDATION_CHANNEL;
        for source in topic.sources(pubsub.cluster.partitioner().await?, channels) {
            match start_of(pubsub, session, &source).await {
                Ok(start) => starts.push(start),
                Err(error) if (source.is_optional || is_local) && is_denied(&error) => {}
                Err(error) if is_denied(&error) => {
                    return Err(RespReply::Error(Failure::Denied(format!(
                        "[access] does not allow this client to read the channel '{}'",
                        quoted(&topic.name)
                    ))));
                }
                Err(error) => return Err(error_reply(&error)),
            }
        }
        Ok(PreparedSubscription { topic, starts })
    }

    /// Starts the delivery. No feed is ahead of its key set's commit point, so every message that
    /// is published from now on arrives.
    ///
    /// # Errors
    /// The sidecar has too many subscriptions.
    pub fn start(
        self,
        pubsub: &Rc<PubSub>,
        inbox: &Rc<SubscriberInbox>,
    ) -> Result<Subscription, RespReply> {
        let PreparedSubscription { topic, starts } = self;
        let shared = &pubsub.shared;
        let positions: usize = starts.iter().map(|it| size_of_val(&it.1[..])).sum();
        let bytes = SUBSCRIPTION_BYTES + topic.name.len() + positions;
        if shared.bytes.fetch_add(bytes, Relaxed) + bytes > SUBSCRIPTIONS_BYTES_MAX {
            shared.bytes.fetch_sub(bytes, Relaxed);
            return Err(too_many(&format!("{SUBSCRIPTIONS_BYTES_MAX} bytes of subscriptions")));
        }
        pubsub.cluster.user().subscribers.add(topic.kind, &topic.name);
        let mut subscription =
            Subscription { pubsub: pubsub.clone(), topic, listeners: Vec::new(), bytes };
        for (scope, start) in starts {
            let feed = pubsub.feed(scope.of_feed())?;
            if let (NotificationKind::AllEvents, &[start]) = (scope.kind, &start[..]) {
                feed.add_key_events(start);
            }
            let listener = feed.listen(subscription.topic.clone(), inbox.clone(), start);
            subscription.listeners.push((feed, listener));
        }
        Ok(subscription)
    }
}

impl Subscription {
    /// Waits for the messages that are already published to reach the inboxes of `subscriptions`.
    pub async fn catch_up(session: &Session, subscriptions: &[&Subscription]) {
        let mut polls: BTreeMap<(*const Feed, KeySet), &Rc<Feed>> = BTreeMap::new();
        for (feed, listener) in subscriptions.iter().flat_map(|it| &it.listeners) {
            polls.extend(listener.key_sets().map(|set| ((Rc::as_ptr(feed), set), feed)));
        }
        let polls = polls.into_iter();
        join_all(polls.map(|((_, set), feed)| catch_up_poll(session, feed, set))).await;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.listeners.iter().for_each(|(feed, listener)| feed.remove(listener));
        self.pubsub.cluster.user().subscribers.remove(self.topic.kind, &self.topic.name);
        self.pubsub.shared.bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl PubSub {
    pub fn new(cluster: Rc<ClusterAccess>, shared: Arc<SharedPubSub>) -> Rc<PubSub> {
        Rc::new(PubSub { cluster, shared, feeds: RefCell::default(), tracker: Default::default() })
    }

    /// Returns the thread's tracker, and starts it if necessary.
    ///
    /// # Errors
    /// See `KeyTracker::start`.
    pub async fn tracker(&self) -> Result<Rc<KeyTracker>, RespReply> {
        let mut known = self.tracker.lock().await;
        let tracker = match known.upgrade() {
            Some(tracker) => tracker,
            None => KeyTracker::start(&self.cluster).await?,
        };
        *known = Rc::downgrade(&tracker);
        tracker.table.limit_to(self.shared.tracked_keys_max.load(Relaxed));
        Ok(tracker)
    }

    /// Applies a change of `tracked_keys_max`. A tracker that is starting reads it afterwards.
    pub fn limit_tracked_keys(&self) {
        if let Some(tracker) = self.tracker.try_lock().ok().and_then(|known| known.upgrade()) {
            tracker.table.limit_to(self.shared.tracked_keys_max.load(Relaxed));
        }
    }

    /// Returns the feed for a scope, and starts it if necessary.
    fn feed(self: &Rc<PubSub>, scope: FeedScope) -> Result<Rc<Feed>, RespReply> {
        let mut feeds = self.feeds.borrow_mut();
        if feeds.len() >= FEEDS_MAX && !feeds.contains_key(&scope) {
            feeds.retain(|_, feed| feed.has_listeners());
            if feeds.len() >= FEEDS_MAX {
                return Err(too_many(&format!("{FEEDS_MAX} watched prefixes")));
            }
        }
        Ok(feeds.entry(scope).or_insert_with_key(|it| Feed::spawn(self, it.clone())).clone())
    }

    /// Keeps new subscriptions from joining a feed.
    fn retire(&self, feed: &Rc<Feed>) {
        self.feeds.borrow_mut().retain(|_, it| !Rc::ptr_eq(it, feed));
    }

    fn covering_scope(&self, scope: &FeedScope) -> Option<FeedScope> {
        let feeds = self.feeds.borrow();
        feeds
            .range(scope.truncated(0)..=scope.clone())
            .find(|it| it.0.covers(scope))
            .map(|it| it.0.clone())
    }
}

/// Chooses the feed for a source, and reads the positions from which it delivers.
async fn start_of(
    pubsub: &PubSub,
    session: &Session,
    source: &TopicSource,
) -> Result<(FeedScope, Vec<(KeySet, Position)>), Error> {
    let start = positions(session, &source.scope, &source.sets).await?;
    if source.scope.kind == NotificationKind::AllEvents {
        // The earlier messages must precede those of the poll that includes key events.
        let feed = pubsub.feeds.borrow().get(&source.scope.of_feed()).cloned();
        if let Some(feed) = feed.filter(|feed| !feed.has_key_events()) {
            catch_up_poll(session, &feed, source.sets[0]).await;
        }
    }
    if let Some(scope) = pubsub.covering_scope(&source.scope) {
        return Ok((scope, start));
    }
    if source.scope.has_key_events() {
        // A wider feed would carry the values of keys that nobody has subscribed to.
        return Ok((source.scope.clone(), start));
    }
    // The widest feed that `[access]` allows is shared by the most subscriptions.
    let widest = pubsub.cluster.user().keyspace().prefix().len();
    let (mut denied_below, mut allowed) = (widest, source.scope.prefix.len());
    while denied_below < allowed {
        let length = if denied_below == widest { widest } else { denied_below.midpoint(allowed) };
        match positions(session, &source.scope.truncated(length), &source.sets[..1]).await {
            Ok(_) => allowed = length,
            Err(error) if is_denied(&error) => denied_below = length + 1,
            Err(error) => return Err(error),
        }
    }
    Ok((source.scope.truncated(allowed), start))
}

/// Waits until a feed has reached the current position of a key set, or has nothing to deliver.
///
/// A primary answers no poll that lacks messages, so a read of the position serves as a barrier: a
/// poll that was sent before the read and has messages is answered first. A failover can reorder
/// the two.
async fn catch_up_poll(session: &Session, feed: &Feed, set: KeySet) {
    let mut target = None;
    loop {
        let before = feed.reached(set);
        // An unavailable key set must not keep a client subscribed.
        let Ok(current) = positions(session, &feed.scope, &[set]).await else { return };
        target = target.or(Some(current[0].1.revision()));
        // Both replies may have arrived together, and the feed has its own task.
        tokio::task::yield_now().await;
        let reached = feed.reached(set);
        if reached == before || reached >= target {
            return;
        }
    }
}

async fn positions(
    session: &Session,
    scope: &FeedScope,
    sets: &[KeySet],
) -> Result<Vec<(KeySet, Position)>, Error> {
    let prefix = scope.watched_prefix();
    let read = |&set| Command::Watch { set, prefix: prefix.clone(), after: None, bytes_max: 1 };
    let replies = session.engine().execute_all(sets.iter().map(read).collect()).await;
    let positions = replies.into_iter().map(|it| Ok(it?.position().unwrap_or_default()));
    sets.iter().zip(positions).map(|(&set, it): (_, Result<_, Error>)| Ok((set, it?))).collect()
}

fn is_denied(error: &Error) -> bool {
    error.kind() == ErrorKind::PermissionDenied
}

fn too_many(limit: &str) -> RespReply {
    RespReply::error(format!(
        "ERR the sidecar has reached its limit of {limit}; subscribe to a pattern instead"
    ))
}
