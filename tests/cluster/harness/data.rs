//! Generating, writing and verifying the keys and values of tests.

use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tandem::client::{Client, Operation, Session, block_on};
use tandem_protocol::placement;

/// Runs a request that must succeed, and returns its result.
#[track_caller]
pub fn served<T, E: Debug>(request: impl Future<Output = Result<T, E>>) -> T {
    block_on(request).expect("the cluster serves")
}

/// The keys of key set `set`, out of `key_sets`, that consist of `prefix` and a number.
pub fn keys_in_set(prefix: &str, set: u16, key_sets: u16) -> impl Iterator<Item = String> + use<> {
    let prefix = prefix.to_owned();
    let keys = (0_u64..).map(move |number| format!("{prefix}{number}"));
    keys.filter(move |key| placement::key_set(key.as_bytes(), key_sets).0 == set)
}

/// A value that does not compress.
pub fn noise(seed: u32, bytes: usize) -> Bytes {
    let mut state = u64::from(seed) << 32 | 0x9e37_79b9;
    let words = (0..bytes.div_ceil(8)).flat_map(|_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    words.take(bytes).collect()
}

/// Writes `value` to `count` keys: `key-0`, `key-1` and so on.
pub fn fill_keys(session: &Session, count: u32, value: &str) {
    for number in 0..count {
        block_on(session.put(format!("key-{number}"), value.to_owned()))
            .expect("the write succeeds");
    }
}

/// Runs `operations` in one batch, and panics if any of them fails.
pub fn run_batch(session: &Session, operations: Vec<Operation>) {
    for answer in block_on(session.batch(operations)) {
        answer.unwrap_or_else(|error| panic!("{error}"));
    }
}

/// Asserts that the keys of `fill_keys` have `value`.
pub fn assert_keys(session: &Session, count: u32, value: &str) {
    for number in 0..count {
        let found = stored_value(session, format!("key-{number}"));
        assert_eq!(found.as_deref(), Some(value.as_bytes()), "key {number}");
    }
}

/// The value of `key`; none if the key is absent.
#[track_caller]
pub fn stored_value(session: &Session, key: impl Into<Bytes>) -> Option<Bytes> {
    served(session.get(key.into())).item.map(|it| it.value)
}

/// The value of a counter; 0 if the key is absent.
pub fn read_number(session: &Session, key: &str) -> u64 {
    let item = block_on(session.get(key.to_owned())).expect("the cluster serves").item;
    item.map_or(0, |it| String::from_utf8_lossy(&it.value).parse().expect("a number"))
}

/// The number of keys that a scan of `prefix` returns.
pub fn count_keys(client: &Client, prefix: &str) -> usize {
    let mut scan = client.session().scan(prefix.to_owned(), Default::default());
    std::iter::from_fn(|| block_on(scan.next()).expect("a scan")).count()
}

/// Sets a flag when it is dropped, so that a failed test stops its writers.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
