//! The numbers of subscribers, for the replies to `PUBLISH` and `PUBSUB`.
//!
//! The sidecar's own counts are exact. Those of other sidecars come from the metaserver (rule 73).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tandem_protocol::collections::glob;
pub use tandem_protocol::message::SubscriptionKind;
use tokio::sync::Notify;

use crate::commands::{invalid_options, is_keyword, wrong_arity};
use crate::resp::reply::RespReply;

const HELP: &[&str] = &[
    "PUBSUB <subcommand> [<arg> ...]. It describes the subscribers of all sidecars:",
    "CHANNELS [<pattern>]",
    "NUMPAT",
    "NUMSUB [<channel> ...]",
    "SHARDCHANNELS [<pattern>]",
    "SHARDNUMSUB [<shardchannel> ...]",
];

/// The type of a push message, such as `pmessage` for a pattern's `message`.
#[must_use]
pub fn push_label(kind: SubscriptionKind, label: &str) -> RespReply {
    RespReply::bulk(match kind {
        SubscriptionKind::Channel => label.to_owned(),
        SubscriptionKind::Pattern => format!("p{label}"),
        SubscriptionKind::ShardChannel => format!("s{label}"),
    })
}

const KINDS: [SubscriptionKind; 3] =
    [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::ShardChannel];

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Subscribers {
    own: u64,
    others: u64,
}

impl Subscribers {
    fn total(&self) -> u64 {
        self.own.saturating_add(self.others)
    }
}

#[derive(Debug, Default)]
pub struct SubscriberCounts {
    /// The names that have subscribers, indexed by `SubscriptionKind`.
    by_name: [RwLock<BTreeMap<Bytes, Subscribers>>; 3],
    /// The names whose own counts the metaserver lacks. They are noted only while it answers.
    unreported: Mutex<BTreeSet<(SubscriptionKind, Bytes)>>,
    is_reporting: AtomicBool,
    pub changed: Notify,
}

impl SubscriberCounts {
    pub fn add(&self, kind: SubscriptionKind, name: &Bytes) {
        self.update(kind, name, |subscribers| subscribers.own += 1);
        self.note_unreported(kind, name);
    }

    pub fn remove(&self, kind: SubscriptionKind, name: &Bytes) {
        self.update(kind, name, |subscribers| subscribers.own -= 1);
        self.note_unreported(kind, name);
    }

    fn update(&self, kind: SubscriptionKind, name: &Bytes, change: impl FnOnce(&mut Subscribers)) {
        let mut names = self.by_name[kind as usize].write();
        let subscribers = names.entry(name.clone()).or_default();
        change(subscribers);
        if *subscribers == Subscribers::default() {
            names.remove(name);
        }
    }

    fn note_unreported(&self, kind: SubscriptionKind, name: &Bytes) {
        if self.is_reporting.load(Relaxed) {
            self.unreported.lock().insert((kind, name.clone()));
            self.changed.notify_one();
        }
    }

    /// Starts with all own counts, for a metaserver that has none of them.
    pub fn start_reporting(&self) {
        self.is_reporting.store(true, Relaxed);
        for kind in KINDS {
            let names = self.by_name[kind as usize].read();
            let own = names.iter().filter(|(_, subscribers)| subscribers.own > 0);
            own.for_each(|(name, _)| self.note_unreported(kind, name));
        }
    }

    pub fn stop_reporting(&self) {
        self.is_reporting.store(false, Relaxed);
        self.unreported.lock().clear();
    }

    /// The next own count that has changed.
    pub fn pop_unreported(&self) -> Option<(SubscriptionKind, Bytes, u64)> {
        let (kind, name) = self.unreported.lock().pop_first()?;
        let own = self.by_name[kind as usize].read().get(&name).map_or(0, |it| it.own);
        Some((kind, name, own))
    }

    /// Sets the counts of other sidecars. With `is_complete`, they have no further subscribers.
    pub fn set_others(&self, counts: &[(SubscriptionKind, Bytes, u64)], is_complete: bool) {
        for kind in KINDS {
            let mut names = self.by_name[kind as usize].write();
            if is_complete {
                names.retain(|_, subscribers| {
                    subscribers.others = 0;
                    subscribers.own > 0
                });
            }
            for (_, name, count) in counts.iter().filter(|(other, ..)| *other == kind) {
                let own = names.remove(name).map_or(0, |subscribers| subscribers.own);
                let subscribers = Subscribers { own, others: *count };
                names.extend((subscribers.total() > 0).then(|| (name.clone(), subscribers)));
            }
        }
    }

    /// The number of channels or patterns that have subscribers.
    #[must_use]
    pub fn names(&self, kind: SubscriptionKind) -> usize {
        self.by_name[kind as usize].read().len()
    }

    fn subscribers(&self, kind: SubscriptionKind, name: &[u8]) -> u64 {
        self.by_name[kind as usize].read().get(name).map_or(0, Subscribers::total)
    }

    /// The subscriptions that a message matches.
    #[must_use]
    pub fn receivers(&self, is_sharded: bool, channel: &[u8]) -> u64 {
        if is_sharded {
            return self.subscribers(SubscriptionKind::ShardChannel, channel);
        }
        let subscribers = self.subscribers(SubscriptionKind::Channel, channel);
        let patterns = self.by_name[SubscriptionKind::Pattern as usize].read();
        let matching = patterns.iter().filter(|it| glob::matches(it.0, channel));
        subscribers + matching.map(|it| it.1.total()).sum::<u64>()
    }

    /// Runs `PUBSUB`.
    ///
    /// # Errors
    /// The arguments are invalid.
    pub fn describe(&self, subcommand: &Bytes, args: &[Bytes]) -> Result<RespReply, RespReply> {
        use SubscriptionKind::{Channel, Pattern, ShardChannel};
        let is = |name| is_keyword(subcommand, name);
        match args {
            [] | [_] if is("channels") => Ok(self.matching(Channel, args.first())),
            [] | [_] if is("shardchannels") => Ok(self.matching(ShardChannel, args.first())),
            _ if is("numsub") => Ok(self.counts(Channel, args)),
            _ if is("shardnumsub") => Ok(self.counts(ShardChannel, args)),
            [] if is("numpat") => Ok(RespReply::Integer(self.names(Pattern) as i64)),
            _ if is("numpat") => Err(wrong_arity("pubsub|numpat")),
            [] if is("help") => Ok(RespReply::help(HELP)),
            _ => Err(invalid_options("PUBSUB", subcommand)),
        }
    }

    fn matching(&self, kind: SubscriptionKind, pattern: Option<&Bytes>) -> RespReply {
        let names = self.by_name[kind as usize].read();
        let matching = names.keys().filter(|name| pattern.is_none_or(|it| glob::matches(it, name)));
        RespReply::array(matching.cloned().map(RespReply::Bulk))
    }

    fn counts(&self, kind: SubscriptionKind, names: &[Bytes]) -> RespReply {
        let pair = |name: &Bytes| {
            [RespReply::Bulk(name.clone()), RespReply::Integer(self.subscribers(kind, name) as i64)]
        };
        RespReply::array(names.iter().flat_map(pair))
    }
}
