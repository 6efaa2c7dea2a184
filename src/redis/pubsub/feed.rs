//! A feed: one long poll per key set for a prefix of notifications, shared by its listeners.
//!
//! A poll starts at the position of its first listener, and continues from each reply's position,
//! so a failover loses and repeats nothing (rule 24). It ends at a reply that finds no listener.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, ErrorKind};
use tandem_protocol::collections::glob;
use tandem_protocol::database::Database;
use tandem_protocol::message::{ChangeEvent, Command, Reply};
use tandem_protocol::row::ValueKind;
use tandem_protocol::system::{MessageAssembler, NotificationKind};
use tandem_protocol::types::{KeySet, Position, Revision};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::PubSub;
use super::inbox::SubscriberInbox;
use super::key_events::notifications;
use super::topic::{FeedScope, Topic};
use crate::commands::errors::error_reply;
use crate::commands::subscribers::SubscriptionKind;
use crate::resp::reply::RespReply;

/// The timeout of a poll. Servers answer sooner, even without a message.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(70);

/// The maximum bytes of a reply to a poll. Its last entry may exceed the limit.
pub const PAGE_BYTES_MAX: u32 = 256 << 10;

/// The task of a feed ends when the feed is dropped.
pub struct Feed {
    pub scope: FeedScope,
    listeners: RefCell<FeedListeners>,
    /// In a namespace with one key set: a second poll, which includes the key events, delivers
    /// everything after this revision.
    key_events_after: Cell<Option<Revision>>,
    /// Has at most one element per key set.
    new_polls: mpsc::UnboundedSender<(KeySet, Position)>,
}

#[derive(Clone, Copy)]
struct FeedPoll {
    set: KeySet,
    after: Position,
    kind: NotificationKind,
}

/// One subscription of one connection.
pub struct FeedListener {
    topic: Topic,
    inbox: Rc<SubscriberInbox>,
    /// The listener gets the messages after these positions. Sorted by key set.
    start: Vec<(KeySet, Position)>,
}

/// By name, and then by connection.
type ListenersByName = HashMap<Bytes, BTreeMap<u64, Rc<FeedListener>>>;

#[derive(Default)]
struct FeedListeners {
    channels: ListenersByName,
    shard_channels: ListenersByName,
    patterns: ListenersByName,
    by_set: BTreeMap<KeySet, PolledKeySet>,
}

#[derive(Default)]
struct PolledKeySet {
    long_message: MessageAssembler,
    listeners: usize,
    has_poll: bool,
    /// The position of the latest reply.
    reached: Option<Position>,
}

impl FeedListener {
    pub fn key_sets(&self) -> impl Iterator<Item = KeySet> {
        self.start.iter().map(|it| it.0)
    }

    fn start_in(&self, set: KeySet) -> Option<Revision> {
        let index = self.start.binary_search_by_key(&set, |it| it.0).ok()?;
        Some(self.start[index].1.revision())
    }
}

impl FeedListeners {
    fn of_kind(&mut self, kind: SubscriptionKind) -> &mut ListenersByName {
        match kind {
            SubscriptionKind::Channel => &mut self.channels,
            SubscriptionKind::ShardChannel => &mut self.shard_channels,
            SubscriptionKind::Pattern => &mut self.patterns,
        }
    }

    fn all(&self) -> impl Iterator<Item = &Rc<FeedListener>> {
        let by_name = [&self.channels, &self.shard_channels, &self.patterns].into_iter();
        by_name.flat_map(HashMap::values).flat_map(BTreeMap::values)
    }
}

impl Feed {
    pub fn spawn(pubsub: &Rc<PubSub>, scope: FeedScope) -> Rc<Feed> {
        let (new_polls, receiver) = mpsc::unbounded_channel();
        let feed = Rc::new(Feed {
            scope,
            listeners: RefCell::default(),
            key_events_after: Cell::new(None),
            new_polls,
        });
        spawn_local(poll(pubsub.clone(), Rc::downgrade(&feed), receiver));
        feed
    }

    pub fn has_listeners(&self) -> bool {
        self.listeners.borrow().all().next().is_some()
    }

    pub fn has_key_events(&self) -> bool {
        self.scope.has_key_events() || self.key_events_after.get().is_some()
    }

    /// Makes the feed of a namespace include the key events after `start`. They cost the primary
    /// work for every write, so a feed has them only once a subscription needs them.
    pub fn add_key_events(&self, (set, start): (KeySet, Position)) {
        if self.has_key_events() {
            return;
        }
        let mut listeners = self.listeners.borrow_mut();
        let polled = listeners.by_set.entry(set).or_default();
        let start = polled.reached.filter(|it| it.revision() > start.revision()).unwrap_or(start);
        self.key_events_after.set(Some(start.revision()));
        polled.has_poll = true;
        // The task outlives the feed, except during a shutdown.
        let _ = self.new_polls.send((set, start));
    }

    /// The messages of a key set have been delivered up to this revision.
    pub fn reached(&self, set: KeySet) -> Option<Revision> {
        self.listeners.borrow().by_set.get(&set)?.reached.map(Position::revision)
    }

    pub fn listen(
        &self,
        topic: Topic,
        inbox: Rc<SubscriberInbox>,
        start: Vec<(KeySet, Position)>,
    ) -> Rc<FeedListener> {
        let mut listeners = self.listeners.borrow_mut();
        for &(set, position) in &start {
            let polled = listeners.by_set.entry(set).or_default();
            polled.listeners += 1;
            if !std::mem::replace(&mut polled.has_poll, true) {
                // The task outlives the feed, except during a shutdown.
                let _ = self.new_polls.send((set, position));
            }
        }
        let others = listeners.of_kind(topic.kind).entry(topic.name.clone()).or_default();
        let listener = Rc::new(FeedListener { topic, inbox, start });
        others.insert(listener.inbox.connection, listener.clone());
        listener
    }

    pub fn remove(&self, FeedListener { topic, inbox, start }: &FeedListener) {
        let mut listeners = self.listeners.borrow_mut();
        for (set, _) in start {
            listeners.by_set.entry(*set).and_modify(|it| it.listeners -= 1);
        }
        let by_name = listeners.of_kind(topic.kind);
        if let Some(others) = by_name.get_mut(&topic.name) {
            others.remove(&inbox.connection);
            if others.is_empty() {
                by_name.remove(&topic.name);
            }
        }
    }

    /// Handles the result of a poll from `after`. Returns the position of the next poll, if any.
    fn on_reply(
        self: &Rc<Feed>,
        pubsub: &PubSub,
        FeedPoll { set, after, kind }: FeedPoll,
        result: Result<Reply, Error>,
    ) -> Option<Position> {
        let end = self.key_events_after.get().filter(|_| kind != NotificationKind::AllEvents);
        let next = match result {
            Ok(Reply::Events { position, mut events, .. }) => {
                events.retain(|event| end.is_none_or(|end| event.revision <= end));
                self.deliver_page(pubsub, set, &events);
                Ok(position)
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => Ok(after),
            result @ (Ok(_) | Err(Error::Rejected { .. })) => {
                tracing::warn!(set = set.0, ?after, ?result, "a subscription has missed messages");
                Err(RespReply::error("ERR messages or notifications were missed; subscribe again"))
            }
            Err(error) => {
                pubsub.retire(self);
                Err(error_reply(&error))
            }
        };
        let mut listeners = self.listeners.borrow_mut();
        if let Err(error) = &next {
            let affected = listeners.all().filter(|it| it.start_in(set).is_some());
            affected.for_each(|it| it.inbox.fail(error.clone()));
        }
        if let Some(end) = end {
            return next.ok().filter(|position| position.revision() < end);
        }
        let polled = listeners.by_set.entry(set).or_default();
        let next = next.ok().filter(|_| polled.listeners > 0);
        polled.has_poll = next.is_some();
        polled.reached = next;
        if next.is_none() && listeners.by_set.values().all(|it| !it.has_poll) {
            drop(listeners);
            pubsub.retire(self);
        }
        next
    }

    fn deliver_page(&self, pubsub: &PubSub, set: KeySet, events: &[ChangeEvent]) {
        let channel_database = pubsub.cluster.user().channel_database();
        for entry in events.chunk_by(|one, next| one.revision == next.revision) {
            let revision = entry[0].revision;
            if self.has_key_events() {
                let classes = *pubsub.shared.notification_classes.lock();
                for (channel, message) in notifications(entry, classes) {
                    let to = (NotificationKind::KeyEvents, &channel[..]);
                    self.deliver(set, revision, to, || Bytes::copy_from_slice(&message));
                }
            }
            for ChangeEvent { key, value, kind, .. } in entry {
                let (Some((row_kind, channel)), Some(value)) =
                    (NotificationKind::split(key), value)
                else {
                    continue;
                };
                let (database, name) = Database::split(channel);
                if database != channel_database || row_kind == NotificationKind::KeyEvents {
                    continue;
                }
                let channel =
                    (row_kind, if database == Database::DEFAULT { channel } else { name });
                if *kind != ValueKind::MessagePart {
                    // A slice would keep the whole page in memory.
                    self.deliver(set, revision, channel, || Bytes::copy_from_slice(value));
                } else if let Some(message) = self.assemble(set, value) {
                    self.deliver(set, revision, channel, || message.clone());
                }
            }
        }
    }

    /// A key set applies one large transaction at a time, so the parts of messages do not mix.
    fn assemble(&self, set: KeySet, part: &[u8]) -> Option<Bytes> {
        self.listeners.borrow_mut().by_set.entry(set).or_default().long_message.add(part)
    }

    fn deliver(
        &self,
        set: KeySet,
        revision: Revision,
        (kind, channel): (NotificationKind, &[u8]),
        message: impl Fn() -> Bytes,
    ) {
        let listeners = self.listeners.borrow();
        let is_sharded = kind == NotificationKind::ShardMessage;
        let channels = if is_sharded { &listeners.shard_channels } else { &listeners.channels };
        let patterns =
            listeners.patterns.iter().filter(|it| !is_sharded && glob::matches(it.0, channel));
        let matching = channels.get(channel).into_iter().chain(patterns.map(|it| it.1));
        let mut copies = None;
        for listener in matching.flat_map(BTreeMap::values) {
            if listener.start_in(set).is_some_and(|start| start < revision) {
                let (channel, message) =
                    copies.get_or_insert_with(|| (Bytes::copy_from_slice(channel), message()));
                listener.inbox.push(&listener.topic, channel, message);
            }
        }
    }
}

/// The task of a feed.
async fn poll(
    pubsub: Rc<PubSub>,
    feed: Weak<Feed>,
    mut new_polls: mpsc::UnboundedReceiver<(KeySet, Position)>,
) {
    let session = pubsub.cluster.session.engine().for_watch().with_timeout(POLL_TIMEOUT);
    let mut requests = session.engine().command_pipeline();
    let mut polls = BTreeMap::new();
    let mut started = Vec::new();
    let mut replies = Vec::new();
    let mut due = Vec::new();
    loop {
        tokio::select! {
            biased;
            count = new_polls.recv_many(&mut started, usize::MAX) => if count == 0 { return },
            () = requests.next_batch(&mut replies), if requests.in_flight() > 0 => {}
        }
        let Some(feed) = feed.upgrade() else { return };
        due.extend(started.drain(..).map(|(set, after)| {
            let is_second = feed.key_events_after.get().is_some_and(|it| it <= after.revision());
            let kind = if is_second { NotificationKind::AllEvents } else { feed.scope.kind };
            FeedPoll { set, after, kind }
        }));
        for (tag, result) in replies.drain(..) {
            let Some(poll) = polls.remove(&tag) else { continue };
            due.extend(
                feed.on_reply(&pubsub, poll, result).map(|after| FeedPoll { after, ..poll }),
            );
        }
        for poll @ FeedPoll { set, after, kind } in due.drain(..) {
            let tag = u64::from(set.0) | u64::from(kind != feed.scope.kind) << u16::BITS;
            if polls.insert(tag, poll).is_some() {
                continue;
            }
            let prefix = kind.row_key(&feed.scope.prefix);
            let command =
                Command::Watch { set, prefix, after: Some(after), bytes_max: PAGE_BYTES_MAX };
            requests.submit(command, tag);
        }
    }
}
