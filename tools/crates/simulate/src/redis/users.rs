//! `Feature::Users`: one user stores a key, loads a function or subscribes, while another user and
//! another sidecar look for it.
//!
//! | Invariant | Rule | Requires |
//! |---|---|---|
//! | `redis-users` | 25 | No user reads or changes another's key, function or subscriber count. |
//! | `redis-functions` | 72 | A new function is found; its sidecar calls no older version. |
//! | `redis-subscribers` | 73 | Another sidecar counts a subscriber, also after a failover. |

use std::time::Duration;

use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_os::clock;
use tandem_protocol::message::{Access, DEFAULT_CLIENT, Grant};
use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tokio::time::sleep;

use super::clients::Round;
use super::connection::Connection;
use super::ledger::Broken;

/// The restricted users. Each may write the keys that start with its name.
pub const USERS: [&str; 2] = ["shop", "blog"];

const SECRET: &str = "secret";

/// The share of the subscribers whose counts the metaserver loses.
const RESTART_PPM: u64 = 300_000;

/// A new metaserver answers the polls of running sidecars within 4 s.
const COUNT_DELAY_MAX: Span = Span::from_millis(6_000);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn access() -> Access {
    let own = |user: &str| Grant { write: vec![format!("{user}/").into()], ..Grant::default() };
    let restricted = USERS.map(|user| (user.to_owned(), own(user)));
    let others = [(DEFAULT_CLIENT.to_owned(), Grant::everything())];
    Access { grants: Some(restricted.into_iter().chain(others).collect()) }
}

/// An error counts only if no key set has lost data.
pub async fn run(round: &Round, mut rng: Rng) -> Result<(), Broken> {
    if !round.has_users {
        return Ok(());
    }
    let (owner, near) = (rng.below(2) as usize, rng.below(2) as usize);
    let name = round.key_of(&mut rng, USERS[owner]);
    let (owner, other, far) = (USERS[owner], USERS[1 - owner], 1 - near);
    let mut visit = Visit { round, owner, other, near, far, name, broken: None };
    match rng.below(3) {
        0 => {
            visit.store_key().await;
            round.insist(&mut rng, &format!("DEL {}", visit.name)).await;
        }
        1 => drop(visit.load_function().await),
        _ => drop(visit.subscribe(rng.chance(RESTART_PPM)).await),
    }
    visit.broken.map_or(Ok(()), Err)
}

/// Its methods return `None` if a command fails, a connection is closed, or a check fails.
struct Visit<'a> {
    round: &'a Round,
    owner: &'static str,
    other: &'static str,
    /// The sidecar that the owner uses, and the other one.
    near: usize,
    far: usize,
    /// The owner's key or channel.
    name: String,
    broken: Option<Broken>,
}

impl Visit<'_> {
    async fn log_in(&self, sidecar: usize, user: &str) -> Option<Connection> {
        let mut connection = self.round.connect_to(sidecar);
        connection.succeed(&format!("AUTH {user} {user}")).await?;
        Some(connection)
    }

    fn require(&mut self, holds: bool, invariant: &'static str, message: String) -> Option<()> {
        self.broken = (!holds).then_some((invariant, message));
        holds.then_some(())
    }

    fn count(&self, count: Count) {
        self.round.ledger.borrow_mut().counts.add(count, 1);
    }

    /// One connection changes its user, as in a connection pool.
    async fn store_key(&mut self) -> Option<()> {
        let (key, owner, other) = (self.name.clone(), self.owner, self.other);
        let mut connection = self.log_in(self.near, owner).await?;
        connection.succeed(&format!("SET {key} {SECRET}\nAUTH {other} {other}")).await?;
        for command in [
            format!("GET {key}"),
            format!("MULTI\nGETDEL {key}\nEXEC"),
            format!("EVAL return(redis.call('getset',KEYS[1],0)) 1 {key}"),
            "KEYS *".to_owned(),
        ] {
            let reply = connection.ask(&command).await?;
            let is_own = |item: &Frame| match item {
                Frame::BulkString(name) => name.starts_with(other.as_bytes()),
                item => matches!(item, Frame::Error(_)),
            };
            let is_hidden = match &reply {
                Frame::Array(items) => items.iter().all(is_own),
                reply => matches!(reply, Frame::Error(_)),
            };
            self.require(is_hidden, "redis-users", format!("{other}: {command:?}: {reply:?}"))?;
            if matches!(&reply, Frame::Error(text) if text.starts_with("NOPERM")) {
                self.count(Count::RedisDenials);
            }
        }
        Some(())
    }

    async fn load_function(&mut self) -> Option<()> {
        let function = format!("f{}", self.round.number);
        let call = format!("FCALL {function} 0");
        let mut near = self.log_in(self.near, self.owner).await?;
        let mut far = self.log_in(self.far, self.owner).await?;
        for version in 1..=2 {
            let code = format!(
                "#!lua name=own\n\
                 redis.register_function('{function}', function() return {version} end)"
            );
            let loaded = near.ask_words(&["FUNCTION", "LOAD", "REPLACE", &code]).await?;
            matches!(loaded, Frame::BulkString(_)).then_some(())?;
            for (connection, oldest) in [(&mut near, version), (&mut far, 1)] {
                let reply = connection.ask(&call).await?;
                let is_current = match &reply {
                    Frame::Error(text) if !text.contains("not found") => return None,
                    reply => matches!(reply, Frame::Integer(it) if (oldest..=version).contains(it)),
                };
                self.require(is_current, "redis-functions", format!("{reply:?} after {code:?}"))?;
                self.count(Count::RedisFunctionCalls);
            }
        }
        let reply = self.log_in(self.near, self.other).await?.ask(&call).await?;
        let message = format!("{}: {call}: {reply:?}", self.other);
        self.require(matches!(reply, Frame::Error(_)), "redis-users", message)
    }

    async fn subscribe(&mut self, has_restart: bool) -> Option<()> {
        let mut subscriber = self.log_in(self.near, self.owner).await?;
        let mut channels = Vec::new();
        for index in 0..2 {
            let channel = format!("{}/{index}", self.name);
            subscriber.succeed(&format!("SUBSCRIBE {channel}")).await?;
            channels.push(channel);
            self.until_counted(&mut subscriber, &channels).await?;
            if has_restart {
                self.round.reports.borrow_mut().restart();
            }
        }
        Some(())
    }

    async fn until_counted(
        &mut self,
        subscriber: &mut Connection,
        channels: &[String],
    ) -> Option<()> {
        let (command, since) = (format!("PUBSUB NUMSUB {}", channels.join(" ")), clock::now());
        let mut owner = self.log_in(self.far, self.owner).await?;
        let mut other = self.log_in(self.far, self.other).await?;
        loop {
            let hidden = counts_in(other.succeed(&command).await?);
            let message = format!("{}: {command}: {hidden:?}", self.other);
            self.require(hidden.iter().all(|count| *count == 0), "redis-users", message)?;
            let counts = counts_in(owner.succeed(&command).await?);
            if counts == vec![1; channels.len()] {
                self.count(Count::RedisSubscribersCounted);
                return Some(());
            }
            subscriber.succeed("PING").await?;
            let waited = clock::now().since(since).min(self.round.reports.borrow().uptime());
            let message = format!("{command}: {counts:?} after {} ms", waited.as_millis());
            self.require(waited < COUNT_DELAY_MAX, "redis-subscribers", message)?;
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn counts_in(reply: Frame) -> Vec<i64> {
    let Frame::Array(items) = reply else { unreachable!("PUBSUB NUMSUB replied {reply:?}") };
    let count = |item| if let Frame::Integer(count) = item { Some(count) } else { None };
    items.into_iter().filter_map(count).collect()
}
