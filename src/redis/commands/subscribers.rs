//! The numbers of the sidecar's own subscribers, for the replies to `PUBLISH` and `PUBSUB`.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::RwLock;
use tandem_protocol::collections::glob;

use crate::commands::{is_keyword, quoted, wrong_arity};
use crate::resp::reply::RespReply;

const HELP: &[&str] = &[
    "PUBSUB <subcommand> [<arg> ...]. It describes the subscribers of this sidecar:",
    "CHANNELS [<pattern>]",
    "NUMPAT",
    "NUMSUB [<channel> ...]",
    "SHARDCHANNELS [<pattern>]",
    "SHARDNUMSUB [<shardchannel> ...]",
];

/// What the name of a subscription stands for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum SubscriptionKind {
    Channel,
    Pattern,
    ShardChannel,
}

impl SubscriptionKind {
    /// The type of a push message, such as `pmessage` for a pattern's `message`.
    #[must_use]
    pub fn label(self, label: &str) -> RespReply {
        RespReply::bulk(match self {
            SubscriptionKind::Channel => label.to_owned(),
            SubscriptionKind::Pattern => format!("p{label}"),
            SubscriptionKind::ShardChannel => format!("s{label}"),
        })
    }
}

/// The subscribers of each name, indexed by `SubscriptionKind`.
#[derive(Debug, Default)]
pub struct SubscriberCounts([RwLock<BTreeMap<Bytes, u64>>; 3]);

impl SubscriberCounts {
    pub fn add(&self, kind: SubscriptionKind, name: &Bytes) {
        *self.0[kind as usize].write().entry(name.clone()).or_default() += 1;
    }

    pub fn remove(&self, kind: SubscriptionKind, name: &Bytes) {
        let mut names = self.0[kind as usize].write();
        match names.get_mut(name) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(names.remove(name)),
        }
    }

    /// The number of channels or patterns that have subscribers.
    #[must_use]
    pub fn names(&self, kind: SubscriptionKind) -> usize {
        self.0[kind as usize].read().len()
    }

    fn subscribers(&self, kind: SubscriptionKind, name: &[u8]) -> u64 {
        self.0[kind as usize].read().get(name).copied().unwrap_or(0)
    }

    /// The subscriptions that a message matches.
    #[must_use]
    pub fn receivers(&self, is_sharded: bool, channel: &[u8]) -> u64 {
        if is_sharded {
            return self.subscribers(SubscriptionKind::ShardChannel, channel);
        }
        let subscribers = self.subscribers(SubscriptionKind::Channel, channel);
        let patterns = self.0[SubscriptionKind::Pattern as usize].read();
        let matching = patterns.iter().filter(|it| glob::matches(it.0, channel));
        subscribers + matching.map(|it| it.1).sum::<u64>()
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
            [] if is("help") => {
                Ok(RespReply::Array(HELP.iter().copied().map(RespReply::Simple).collect()))
            }
            _ => Err(RespReply::error(format!(
                "ERR unknown subcommand or wrong number of arguments for '{}'. Try PUBSUB HELP.",
                quoted(subcommand)
            ))),
        }
    }

    fn matching(&self, kind: SubscriptionKind, pattern: Option<&Bytes>) -> RespReply {
        let names = self.0[kind as usize].read();
        let matching = names.keys().filter(|name| pattern.is_none_or(|it| glob::matches(it, name)));
        RespReply::Array(matching.cloned().map(RespReply::Bulk).collect())
    }

    fn counts(&self, kind: SubscriptionKind, names: &[Bytes]) -> RespReply {
        let pair = |name: &Bytes| {
            [RespReply::Bulk(name.clone()), RespReply::Integer(self.subscribers(kind, name) as i64)]
        };
        RespReply::Array(names.iter().flat_map(pair).collect())
    }
}
