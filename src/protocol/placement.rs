//! Partitioning and placement: maps keys to key sets, and key sets to servers and workers.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::database::Database;
use super::keyspace::{Keyspace, NamespacePrefix};
use super::types::{KeySet, ServerId, WorkerId};

/// The key set of a key: `xxh3_64(key) mod count`, seed 0. Part of the stored format: it never
/// changes for a cluster, and `count` is fixed at its creation.
///
/// # Panics
/// If `count` is zero: a cluster has at least one key set.
#[must_use]
pub fn key_set(key: &[u8], count: u16) -> KeySet {
    assert!(count > 0, "a cluster has at least one key set");
    let (hash, count) = (xxh3_64(key), u64::from(count));
    // A division takes longer than the hash of a short key.
    KeySet(if count.is_power_of_two() { hash & (count - 1) } else { hash % count } as u16)
}

/// How a cluster maps keys to key sets. This is fixed when the cluster is created.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Partitioner {
    /// The number of key sets.
    pub count: u16,
    /// Enables hash tags: if the first pair of braces in a key is not empty, as in
    /// `user:{42}:name`, only its content is hashed.
    pub by_tag: bool,
}

impl From<u16> for Partitioner {
    fn from(count: u16) -> Partitioner {
        Partitioner { count, by_tag: false }
    }
}

impl Partitioner {
    /// The key set of a key. A numbered database is always placed by its tag (rule 57), and a
    /// sharded namespace by the names of its keys (rule 83).
    ///
    /// # Panics
    /// If there are no key sets.
    #[must_use]
    pub fn key_set(self, key: &[u8]) -> KeySet {
        let (hashed, by_tag) = match NamespacePrefix::split(key).map(|(it, _)| it.key_set()) {
            // A backup may come from a cluster with more key sets.
            Some(Some(KeySet(set))) => return KeySet(set % self.count),
            Some(None) => (Database::split(key).1, self.by_tag),
            None => (key, self.by_tag || Database::is_numbered(key)),
        };
        key_set(if by_tag { tag(hashed).unwrap_or(hashed) } else { hashed }, self.count)
    }

    /// The key set of all keys with `prefix`, if their database or namespace is in only one.
    ///
    /// # Panics
    /// If there are no key sets.
    #[must_use]
    pub fn sole_key_set(self, prefix: &[u8]) -> Option<KeySet> {
        let is_in_one = match Keyspace::of(prefix) {
            Keyspace::Shared => Database::is_numbered(prefix),
            Keyspace::Namespace(namespace) => namespace.key_set().is_some(),
        };
        is_in_one.then(|| self.key_set(prefix))
    }

    /// The key sets that can have keys with `prefix`.
    ///
    /// # Panics
    /// If there are no key sets.
    pub fn key_sets_of(self, prefix: &[u8]) -> impl Iterator<Item = KeySet> + use<> {
        self.sole_key_set(prefix).map_or(0..self.count, |set| set.0..set.0 + 1).map(KeySet)
    }
}

/// The key's hash tag: the content of its first pair of braces, unless that is empty.
fn tag(key: &[u8]) -> Option<&[u8]> {
    let (_, rest) = key.split_at_checked(key.iter().position(|&it| it == b'{')? + 1)?;
    let end = rest.iter().position(|&it| it == b'}')?;
    Some(&rest[..end]).filter(|it| !it.is_empty())
}

/// The worker that serves a key set on a server with `workers` workers.
///
/// # Panics
/// If `workers` is zero.
#[must_use]
pub fn worker(set: KeySet, workers: u16) -> WorkerId {
    assert!(workers > 0, "a server has at least one worker");
    WorkerId(set.0 % workers)
}

/// The target placement of one key set, primary first, over `servers` in their given order.
///
/// Primaries are assigned round-robin. The offset of the secondaries changes with every round, so
/// that the key sets of a failed primary spread over all other servers. The result has fewer than
/// `copies` servers if there are not enough.
#[must_use]
pub fn target(set: KeySet, servers: &[ServerId], copies: usize) -> Vec<ServerId> {
    let count = servers.len();
    if count == 0 {
        return Vec::new();
    }
    let index = usize::from(set.0);
    let first = index % count;
    let mut chosen = vec![servers[first]];
    if count > 1 {
        let skew = (index / count) % (count - 1);
        for step in 0..copies.saturating_sub(1).min(count - 1) {
            let distance = 1 + (skew + step) % (count - 1);
            chosen.push(servers[(first + distance) % count]);
        }
    }
    chosen
}

/// Like `target`, but zone-aware: two replicas share a zone only if no server in another zone
/// remains. `zones` contains the servers that have a zone.
#[must_use]
pub fn target_across_zones(
    set: KeySet,
    servers: &[ServerId],
    copies: usize,
    zones: &BTreeMap<ServerId, u16>,
) -> Vec<ServerId> {
    if zones.is_empty() {
        return target(set, servers, copies);
    }
    let mut left = target(set, servers, servers.len());
    let mut chosen: Vec<ServerId> = Vec::new();
    while chosen.len() < copies && !left.is_empty() {
        let is_apart = |it: &ServerId| {
            let zone = zones.get(it);
            zone.is_none() || chosen.iter().all(|other| zones.get(other) != zone)
        };
        let first = left.iter().position(is_apart).unwrap_or(0);
        let zone = zones.get(&left[first]);
        // Rotate among the servers of the zone.
        let equal: Vec<usize> = (0..left.len())
            .filter(|&it| it == first || zone.is_some() && zones.get(&left[it]) == zone)
            .collect();
        let turn = if chosen.is_empty() { 0 } else { usize::from(set.0) / servers.len() };
        chosen.push(left.remove(equal[turn % equal.len()]));
    }
    chosen
}

#[cfg(test)]
mod tests {
    //! Goal: placement is stable and even, and never uses a server twice.
    //! Method: golden hash values, and an enumeration of all key sets of small clusters.

    use super::*;

    #[test]
    fn the_hash_of_a_key_never_changes() {
        assert_eq!(key_set(b"a", 256), KeySet((xxh3_64(b"a") % 256) as u16));
        assert_eq!(xxh3_64(b""), 0x2d06_8005_38d3_94c2);
        assert_eq!(key_set(b"anything", 1), KeySet(0));
    }

    #[test]
    fn keys_with_the_same_tag_share_a_key_set() {
        let by_tag = Partitioner { count: 4_096, by_tag: true };
        let tagged = key_set(b"42", 4_096);
        for key in ["{42}", "user:{42}:name", "{42}{43}", "a{42}b}"] {
            assert_eq!(by_tag.key_set(key.as_bytes()), tagged, "{key}");
            assert_eq!(
                Partitioner::from(4_096).key_set(key.as_bytes()),
                key_set(key.as_bytes(), 4_096)
            );
        }
        for key in ["42", "{}42", "{42", "42}", "{"] {
            assert_eq!(by_tag.key_set(key.as_bytes()), key_set(key.as_bytes(), 4_096), "{key}");
        }
    }

    #[test]
    fn replicas_are_on_different_servers_and_spread_evenly() {
        for count in 1..=6u16 {
            let servers: Vec<_> = (1..=count).map(ServerId).collect();
            for copies in 1..=4 {
                let mut primaries: BTreeMap<ServerId, usize> = BTreeMap::new();
                for set in 0..240 {
                    let chosen = target(KeySet(set), &servers, copies);
                    assert_eq!(chosen.len(), copies.min(servers.len()));
                    let mut unique = chosen.clone();
                    unique.sort();
                    unique.dedup();
                    assert_eq!(unique.len(), chosen.len());
                    *primaries.entry(chosen[0]).or_default() += 1;
                }
                assert!(primaries.values().all(|&held| held == 240 / usize::from(count)));
            }
        }
    }
    #[test]
    fn replicas_are_in_different_zones_if_possible() {
        let servers: Vec<_> = (1..=6).map(ServerId).collect();
        let zones: BTreeMap<_, _> = servers.iter().map(|&it| (it, (it.0 - 1) / 2)).collect();
        let mut held: BTreeMap<ServerId, usize> = BTreeMap::new();
        for set in (0..240).map(KeySet) {
            assert_eq!(
                target_across_zones(set, &servers, 3, &BTreeMap::new()),
                target(set, &servers, 3)
            );
            let chosen = target_across_zones(set, &servers, 3, &zones);
            let mut found: Vec<_> = chosen.iter().map(|it| zones[it]).collect();
            found.sort_unstable();
            assert_eq!(found, [0, 1, 2]);
            chosen.into_iter().for_each(|it| *held.entry(it).or_default() += 1);
            assert_eq!(
                target_across_zones(set, &servers, 4, &zones).len(),
                4,
                "a zone has two replicas"
            );
        }
        assert!(held.values().all(|held| (90..=150).contains(held)), "{held:?}");
    }
}
