//! The keys of a namespace: a model that random transactions change, and a reader of the real ones.

use std::collections::BTreeMap;

use anyhow::Result;
use redis_protocol::resp2::types::OwnedFrame;
use tandem_sim::rng::Rng;

use super::login::{ask, strings};
use crate::apps::redis::connection::{RedisConnection, RedisRequest, request};

/// The key of database 0 that names the last transaction.
pub const VERSION_KEY: &str = "version";

/// The name of every list starts with this, and all other keys are strings.
const LIST: &str = "list";

const DATABASES: u64 = 2;
const CHANGES_PER_TRANSACTION: usize = 4;

/// A list with this many elements has pages.
const LONG_PUSH: u64 = 300;

/// Longer than any run.
const TTL_S: u64 = 1_000_000;

/// The keys by their database and name.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NamespaceContents(BTreeMap<(u64, String), KeyContents>);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct KeyContents {
    /// A string has one.
    elements: Vec<String>,
    has_ttl: bool,
}

impl NamespaceContents {
    pub fn version(&self) -> Option<&String> {
        self.0.get(&(0, VERSION_KEY.to_owned()))?.elements.first()
    }

    /// Applies a random transaction, and returns its commands. It always adds a key with a new name
    /// and deletes the previous such key, so a restore has to undo both.
    pub fn change(&mut self, version: &str, rng: &mut Rng) -> Vec<RedisRequest> {
        let mut lines = Vec::new();
        for _ in 0..CHANGES_PER_TRANSACTION {
            let database = rng.below(DATABASES);
            let text = (database, format!("text{}", rng.below(2)));
            let list = (database, LIST.to_owned());
            lines.push(format!("SELECT {database}"));
            lines.push(match rng.below(6) {
                0 => self.delete(&text),
                1 => self.delete(&list),
                2 => self.push(list, version, 1),
                3 => self.push(list, version, LONG_PUSH),
                _ => self.set(text, version, rng.chance(500_000)),
            });
        }
        lines.push("SELECT 0".to_owned());
        if let Some(previous) = self.version().cloned() {
            lines.push(self.delete(&(0, format!("at-{previous}"))));
        }
        for name in [format!("at-{version}"), VERSION_KEY.to_owned()] {
            lines.push(self.set((0, name), version, false));
        }
        lines.iter().map(|line| request(line)).collect()
    }

    fn set(&mut self, key: (u64, String), value: &str, has_ttl: bool) -> String {
        let ttl = if has_ttl { format!(" EX {TTL_S}") } else { String::new() };
        let line = format!("SET {} {value}{ttl}", key.1);
        self.0.insert(key, KeyContents { elements: vec![value.to_owned()], has_ttl });
        line
    }

    fn push(&mut self, key: (u64, String), version: &str, count: u64) -> String {
        let elements = Vec::from_iter((0..count).map(|index| format!("{version}/{index}")));
        let line = format!("RPUSH {} {}", key.1, elements.join(" "));
        self.0.entry(key).or_default().elements.extend(elements);
        line
    }

    fn delete(&mut self, key: &(u64, String)) -> String {
        self.0.remove(key);
        format!("DEL {}", key.1)
    }

    /// Reads a namespace that nobody writes. None if a command has timed out.
    pub fn read(connection: &mut RedisConnection) -> Result<Option<NamespaceContents>> {
        let mut contents = NamespaceContents::default();
        for database in 0..DATABASES {
            let listing = [request(&format!("SELECT {database}")), request("KEYS *")];
            let Some(listed) = ask(connection, &listing)?.applied() else { return Ok(None) };
            let names = strings(&listed[1]);
            let reads = names.iter().flat_map(|name| {
                let read = match name.starts_with(LIST) {
                    true => format!("LRANGE {name} 0 -1"),
                    false => format!("GET {name}"),
                };
                [request(&read), request(&format!("TTL {name}"))]
            });
            let replies = ask(connection, &Vec::from_iter(reads))?;
            let Some(replies) = replies.applied() else { return Ok(None) };
            for (name, replies) in names.into_iter().zip(replies.chunks(2)) {
                let has_ttl = matches!(replies[1], OwnedFrame::Integer(0..));
                let found = KeyContents { elements: strings(&replies[0]), has_ttl };
                contents.0.insert((database, name), found);
            }
        }
        Ok(Some(contents))
    }

    /// Describes the first key in which `found` differs from these contents.
    pub fn difference(&self, found: &NamespaceContents) -> Option<String> {
        let mut keys = self.0.keys().chain(found.0.keys());
        let key = keys.find(|key| self.0.get(key) != found.0.get(key))?;
        let describe = |contents: &NamespaceContents| match contents.0.get(key) {
            Some(KeyContents { elements, has_ttl }) => {
                let ttl = if *has_ttl { " with a TTL" } else { "" };
                format!("{} values up to {:?}{ttl}", elements.len(), elements.last())
            }
            None => "nothing".to_owned(),
        };
        let (database, name) = key;
        Some(format!(
            "'{name}' of database {database} has {} instead of {}",
            describe(found),
            describe(self)
        ))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a missing, extra or changed key is a difference, and so is a lost TTL.
    //! Method: a model after a transaction, and copies with one change each.

    use super::*;

    #[test]
    fn only_equal_contents_have_no_difference() {
        let mut saved = NamespaceContents::default();
        saved.change("a.1", &mut Rng::new(1));
        assert_eq!(saved.difference(&saved.clone()), None);
        let version = || (0, VERSION_KEY.to_owned());
        let edits: [&dyn Fn(&mut NamespaceContents) -> String; 4] = [
            &|found| found.delete(&version()),
            &|found| found.set(version(), "b.1", false),
            &|found| found.set(version(), "a.1", true),
            &|found| found.set((1, VERSION_KEY.to_owned()), "a.1", false),
        ];
        for edit in edits {
            let mut found = saved.clone();
            let line = edit(&mut found);
            assert!(saved.difference(&found).is_some(), "{line}");
        }
    }
}
