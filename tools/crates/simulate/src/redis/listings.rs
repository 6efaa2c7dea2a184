//! A client that lists its keys on both sidecars, while it creates and deletes some of them.
//!
//! `redis-listings` requires what Redis promises for `SCAN`: a listing has each matching key that
//! exists from its start to its end, and no key that is absent for all of that time. `KEYS` has no
//! duplicates, and a listing in a `MULTI` or a script includes the transaction's own writes.

use std::collections::BTreeSet;

use bytes::Bytes;
use redis_protocol::resp2::types::BytesFrame as Frame;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;

use super::clients::Round;
use super::ledger::Broken;

const KEYS: usize = 8;
const LISTINGS: usize = 4;

/// A failed command is sent at most this often.
const ATTEMPTS_MAX: usize = 3;

/// The share of the pages of a `SCAN` after which the client writes a key.
const WRITE_PPM: u64 = 300_000;

/// A `SCAN` changes its sidecar after some of its first pages. The other sidecar does not know the
/// cursor and repeats a key set, so a `SCAN` that kept changing would hardly ever end.
const SWITCH_PAGES_MAX: usize = 6;
const SWITCH_PPM: u64 = 400_000;

/// The share of the patterns without a prefix, which read the keys of all clients.
const WILDCARD_PPM: u64 = 150_000;

const SET_AND_LIST: &str = "redis.call('set',KEYS[1],'v');return(redis.call('keys',ARGV[1]))";

/// An error counts only if no key set has lost data.
pub async fn run(round: &Round, mut rng: Rng) -> Result<(), Broken> {
    let key = |index| ListedKey {
        name: round.key(&mut rng, &format!("listed/{index}")),
        is_list: index % 3 == 0,
        exists: Some(false),
    };
    let keys = (0..KEYS).map(key).collect();
    let mut client = ListingClient { round, rng, sidecar: 0, keys, broken: None };
    for index in 0..KEYS - 2 {
        client.toggle(index).await;
    }
    for _ in 0..LISTINGS {
        if client.list().await.is_some() {
            round.ledger.borrow_mut().counts.add(Count::RedisListings, 1);
        }
    }
    let names = Vec::from_iter(client.keys.iter().map(|key| key.name.as_str())).join(" ");
    round.insist(&mut client.rng, &format!("DEL {names}")).await;
    client.broken.map_or(Ok(()), |message| Err(("redis-listings", message)))
}

#[derive(Clone, Debug)]
struct ListedKey {
    name: String,
    is_list: bool,
    /// `None` after a write that may still take effect.
    exists: Option<bool>,
}

/// Its methods return `None` if a command fails.
struct ListingClient<'a> {
    round: &'a Round,
    rng: Rng,
    /// The index of the sidecar in use, of two.
    sidecar: usize,
    keys: Vec<ListedKey>,
    broken: Option<String>,
}

impl ListingClient<'_> {
    async fn ask(&self, text: &str) -> Option<Frame> {
        self.round.connect_to(self.sidecar).succeed(text).await
    }

    async fn read(&self, text: &str) -> Option<Frame> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(reply) = self.ask(text).await {
                return Some(reply);
            }
        }
        None
    }

    fn require(&mut self, holds: bool, command: &str, reply: impl std::fmt::Debug) {
        if !holds {
            self.broken.get_or_insert(format!("{command:?}: {reply:?} for {:?}", self.keys));
        }
    }

    /// Creates or deletes a key, and runs `read` in the same transaction. Returns its reply.
    async fn toggle_and(&mut self, index: usize, read: &str) -> Option<Frame> {
        let ListedKey { name, is_list, exists } = &mut self.keys[index];
        let existed = exists.take()?;
        let write = match (existed, *is_list) {
            (true, _) => format!("DEL {name}"),
            (false, true) => format!("RPUSH {name} v"),
            (false, false) => format!("SET {name} v"),
        };
        let reply = self.ask(&format!("MULTI\n{write}\n{read}\nEXEC")).await?;
        let Frame::Array(mut replies) = reply else { return None };
        replies.iter().all(|reply| !matches!(reply, Frame::Error(_))).then_some(())?;
        self.keys[index].exists = Some(!existed);
        replies.pop()
    }

    /// A plain write could be acknowledged by the primary alone, and then be lost.
    async fn toggle(&mut self, index: usize) {
        let read = format!("EXISTS {}", self.keys[index].name);
        self.toggle_and(index, &read).await;
    }

    async fn list(&mut self) -> Option<()> {
        self.sidecar = self.rng.below(2) as usize;
        let start = if self.rng.chance(WILDCARD_PPM) { "*" } else { "redis" };
        let pattern = format!("{start}/{}/listed/*", self.round.number);
        let index = self.rng.below(KEYS as u64) as usize;
        let command = format!("KEYS {pattern}");
        let reply = match self.rng.below(8) {
            0 => self.read(&command).await?,
            1 => self.toggle_and(index, &command).await?,
            2 => self.list_in_script(&pattern).await?,
            3 => return self.count().await,
            4 => return self.draw().await,
            _ => return self.scan(&pattern).await,
        };
        let names = names_in(&reply);
        let is_unique = BTreeSet::from_iter(&names).len() == names.len();
        self.require(is_unique && is_listing(&self.keys, &names), &command, names);
        Some(())
    }

    async fn list_in_script(&mut self, pattern: &str) -> Option<Frame> {
        let index = self.keys.iter().position(|key| !key.is_list && key.exists == Some(false))?;
        self.keys[index].exists = None;
        let script = format!("EVAL {SET_AND_LIST} 1 {} {pattern}", self.keys[index].name);
        let reply = self.ask(&script).await?;
        self.keys[index].exists = Some(true);
        Some(reply)
    }

    /// Other clients have keys too.
    async fn count(&mut self) -> Option<()> {
        let reply = self.read("DBSIZE").await?;
        let own = self.keys.iter().filter(|key| key.exists == Some(true)).count() as i64;
        self.require(matches!(reply, Frame::Integer(count) if count >= own), "DBSIZE", reply);
        Some(())
    }

    async fn draw(&mut self) -> Option<()> {
        let reply = self.read("RANDOMKEY").await?;
        let is_possible = self.keys.iter().all(|key| match &reply {
            Frame::BulkString(name) => key.exists != Some(false) || *name != key.name,
            _ => key.exists != Some(true),
        });
        self.require(is_possible, "RANDOMKEY", reply);
        Some(())
    }

    async fn scan(&mut self, pattern: &str) -> Option<()> {
        let count = if pattern.starts_with('*') { 50 } else { 1 << self.rng.below(3) };
        let only_lists = self.rng.chance(250_000);
        let kind = if only_lists { " TYPE list" } else { "" };
        let options = format!("MATCH {pattern} COUNT {count}{kind}");
        let mut expected = self.keys.clone();
        let (mut cursor, mut names) = (0, Vec::new());
        for page in 0.. {
            let reply = self.read(&format!("SCAN {cursor} {options}")).await?;
            let Frame::Array(reply) = reply else { unreachable!("SCAN replied {reply:?}") };
            let Frame::BulkString(next) = &reply[0] else { unreachable!("no cursor: {reply:?}") };
            cursor = String::from_utf8_lossy(next).parse::<u64>().expect("a cursor is a number");
            names.extend(names_in(&reply[1]));
            if cursor == 0 {
                break;
            }
            if page < SWITCH_PAGES_MAX && self.rng.chance(SWITCH_PPM) {
                self.sidecar = 1 - self.sidecar;
            }
            if self.rng.chance(WRITE_PPM) {
                let index = self.rng.below(KEYS as u64) as usize;
                expected[index].exists = None;
                self.toggle(index).await;
            }
        }
        expected.retain(|key| key.is_list || !only_lists);
        self.require(is_listing(&expected, &names), &format!("SCAN {options}"), names);
        Some(())
    }
}

fn names_in(reply: &Frame) -> Vec<Bytes> {
    let Frame::Array(names) = reply else { unreachable!("a listing is {reply:?}") };
    let name = |frame: &Frame| match frame {
        Frame::BulkString(name) => name.clone(),
        _ => unreachable!("a listing is {reply:?}"),
    };
    names.iter().map(name).collect()
}

fn is_listing(keys: &[ListedKey], names: &[Bytes]) -> bool {
    let is_right = |key: &ListedKey| {
        key.exists.is_none_or(|exists| exists == names.iter().any(|name| *name == key.name))
    };
    keys.iter().all(is_right) && names.iter().all(|name| keys.iter().any(|key| *name == key.name))
}

#[cfg(test)]
mod tests {
    //! Goal: a missing, a deleted and a foreign key are found.
    //! Method: listings by hand, of a key that exists, one that does not, and an uncertain one.

    use super::*;

    #[test]
    fn each_wrong_listing_is_found() {
        let keys = [("a", Some(true)), ("b", Some(false)), ("c", None)]
            .map(|(name, exists)| ListedKey { name: name.to_owned(), is_list: false, exists });
        let check = |text: &'static str| {
            is_listing(&keys, &Vec::from_iter(text.split(' ').map(Bytes::from)))
        };
        assert_eq!(["a", "a c a", "c", "a b", "a d"].map(check), [true, true, false, false, false]);
    }
}
