//! The watch requests that wait at a primary, indexed by prefix.
//!
//! A request waits until a key with its prefix changes. It is then due, and the primary answers it
//! at the end of the current batch of inputs.

use std::collections::BTreeMap;

use tandem_protocol::system::keyspace_of_row;
use tandem_protocol::time::Time;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Key, LinkId, Op};
use xxhash_rust::xxh3::xxh3_64;

/// A watch request that has not been answered.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WatchRequest {
    pub handle: RequestHandle,
    pub bytes_max: usize,
    /// The request is a `Command::WatchRows`, and its prefix is empty.
    pub has_system_rows: bool,
    /// The client has every matching change up to this op.
    pub after: Op,
    /// When the request is answered even without a change.
    pub deadline: Time,
}

/// The waiting watch requests of one key set.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WaitingWatches {
    waiting: BTreeMap<Key, Vec<WatchRequest>>,
    /// The number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    count: usize,
    /// The requests to answer, with their prefixes.
    due: Vec<(Key, WatchRequest)>,
    filter: WatchBloomFilter,
}

/// A Bloom filter over the first bytes of all prefixes. It rules out most unwatched keys with one
/// memory access.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct WatchBloomFilter {
    /// No prefix is shorter.
    length: usize,
    /// Empty until the first watch.
    words: Vec<u64>,
}

impl WatchBloomFilter {
    const WORDS: usize = 128;

    fn of<'a>(prefixes: impl Iterator<Item = &'a Key> + Clone) -> WatchBloomFilter {
        let Some(length) = prefixes.clone().map(Key::len).min() else {
            return WatchBloomFilter::default();
        };
        let mut filter = WatchBloomFilter { length, words: vec![0; WatchBloomFilter::WORDS] };
        for prefix in prefixes {
            filter.add(prefix);
        }
        filter
    }

    /// The word and the bit of `key`, unless the key is too short.
    fn slot(&self, key: &[u8]) -> Option<(usize, u64)> {
        let hash = xxh3_64(key.get(..self.length).filter(|_| !self.words.is_empty())?);
        Some(((hash / 64) as usize % WatchBloomFilter::WORDS, 1 << (hash % 64)))
    }

    /// Returns false if the filter must be rebuilt for this prefix.
    fn add(&mut self, prefix: &[u8]) -> bool {
        self.slot(prefix).map(|(word, bit)| self.words[word] |= bit).is_some()
    }

    fn may_match(&self, key: &[u8]) -> bool {
        self.slot(key).is_some_and(|(word, bit)| self.words[word] & bit != 0)
    }
}

impl WaitingWatches {
    /// The number of requests that wait for a change.
    pub fn count(&self) -> usize {
        self.count
    }

    pub fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn take_due(&mut self) -> Vec<(Key, WatchRequest)> {
        std::mem::take(&mut self.due)
    }

    pub fn add(&mut self, prefix: Key, request: WatchRequest) {
        self.count += 1;
        let length = prefix.len();
        if !self.filter.add(&prefix) {
            self.filter = WatchBloomFilter::of(self.waiting.keys().chain([&prefix]));
        }
        let others = self.waiting.entry(prefix).or_default();
        if others.is_empty() {
            *self.lengths.entry(length).or_default() += 1;
        }
        others.push(request);
    }

    /// Makes the requests due that match `key`, which the write `op` changed.
    pub fn on_change(&mut self, key: &Key, op: Op) {
        if !self.filter.may_match(key) {
            return;
        }
        // Every watched prefix of the key is also a prefix of the key's predecessor in the map, so
        // one search rules out most lengths.
        let Some((nearest, _)) = self.waiting.range::<Key, _>(..=key).next_back() else { return };
        let common = nearest.iter().zip(key).take_while(|(one, other)| one == other).count();
        let lengths = self.lengths.range(..=common).map(|it| *it.0);
        let keyspace = keyspace_of_row(key);
        let is_watched = |prefix: &[u8]| {
            self.waiting.contains_key(prefix) && keyspace_of_row(prefix) == keyspace
        };
        let lengths: Vec<usize> = lengths.filter(|it| is_watched(&key[..*it])).collect();
        for length in lengths {
            let Some((prefix, requests)) = self.waiting.remove_entry(&key[..length]) else {
                continue;
            };
            self.count -= requests.len();
            remove_length(&mut self.lengths, length);
            self.due.extend(requests.into_iter().map(|it| due(&prefix, it, Op(op.0 - 1))));
        }
    }

    /// Makes the requests due that include system rows. A backup waits for positions, so it also
    /// needs the entries that change no row.
    pub fn on_entry(&mut self, op: Op) {
        let prefix = Key::new();
        let Some(requests) = self.waiting.get_mut(&prefix) else { return };
        let before = requests.len();
        let woken = requests.extract_if(.., |it| it.has_system_rows);
        self.due.extend(woken.map(|it| due(&prefix, it, Op(op.0 - 1))));
        self.count -= before - requests.len();
        if requests.is_empty() {
            self.waiting.remove(&prefix);
            remove_length(&mut self.lengths, 0);
        }
    }

    /// Makes the requests due that match `predicate`. No change up to `committed` matched them, so
    /// their replies only advance the clients' positions.
    pub fn notify_progress(&mut self, committed: Op, predicate: impl Fn(&WatchRequest) -> bool) {
        let stale = self.extract(predicate);
        self.due.extend(stale.into_iter().map(|(prefix, it)| due(&prefix, it, committed)));
        self.filter = WatchBloomFilter::of(self.waiting.keys());
    }

    /// Drops the requests of a client that has disconnected.
    pub fn on_client_disconnected(&mut self, link: LinkId) {
        self.due.retain(|(_, it)| it.handle.link != link);
        self.extract(|it| it.handle.link == link);
    }

    /// The handles of all requests.
    pub fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        let waiting = self.waiting.into_values().flatten();
        waiting.chain(self.due.into_iter().map(|(_, it)| it)).map(|it| it.handle)
    }

    /// Removes and returns the waiting requests that match `predicate`.
    fn extract(&mut self, predicate: impl Fn(&WatchRequest) -> bool) -> Vec<(Key, WatchRequest)> {
        let mut extracted = Vec::new();
        self.waiting.retain(|prefix, requests| {
            let selected = requests.extract_if(.., |it| predicate(it));
            extracted.extend(selected.map(|it| (prefix.clone(), it)));
            if requests.is_empty() {
                remove_length(&mut self.lengths, prefix.len());
            }
            !requests.is_empty()
        });
        self.count -= extracted.len();
        extracted
    }
}

/// Advances a due request to `unmatched`, up to which no change has matched it.
fn due(prefix: &Key, request: WatchRequest, unmatched: Op) -> (Key, WatchRequest) {
    (prefix.clone(), WatchRequest { after: request.after.max(unmatched), ..request })
}

/// Records that one prefix of this length is no longer watched.
fn remove_length(lengths: &mut BTreeMap<usize, usize>, length: usize) {
    if let Some(count) = lengths.get_mut(&length) {
        *count -= 1;
        if *count == 0 {
            lengths.remove(&length);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a change makes exactly those requests due whose prefix matches its key.
    //! Method: every subset of a few nested prefixes, compared with a linear search.

    use super::*;

    #[test]
    fn a_change_matches_exactly_the_prefixes_of_its_key() {
        let all = ["abc", "aba", "ab", "aa", "b", "a", ""];
        let handle = RequestHandle { link: LinkId(1), request: 1 };
        let request = WatchRequest {
            handle,
            has_system_rows: false,
            bytes_max: 1,
            after: Op(0),
            deadline: Time(0),
        };
        for subset in 0..1_u32 << all.len() {
            let chosen = (0..).zip(all).filter(|(bit, _)| subset >> bit & 1 == 1);
            let prefixes: Vec<Key> = chosen.map(|(_, it)| Key::from(it)).collect();
            for key in ["0", "a", "ab", "abb", "abcd", "ac", "ba", "c"].map(Key::from) {
                let mut watches = WaitingWatches::default();
                prefixes.iter().for_each(|it| watches.add(it.clone(), request.clone()));
                watches.on_change(&key, Op(5));
                let mut expected: Vec<_> =
                    prefixes.iter().filter(|it| key.starts_with(it)).collect();
                expected.sort();
                let due = watches.take_due();
                assert!(due.iter().map(|it| &it.0).eq(expected), "{key:?} among {prefixes:?}");
                assert!(due.iter().all(|it| it.1.after == Op(4)));
                assert_eq!(watches.count() + due.len(), prefixes.len());
            }
        }
    }
}
