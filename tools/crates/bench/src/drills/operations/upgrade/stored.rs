//! The keys and TTLs that are stored before an upgrade, and that it must keep.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_client::{Operation, Session, block_on};
use tandem_os::clock;
use tandem_protocol::time::Time;

use crate::harness::load::run_batch;

pub const KEYS: u32 = 10_000;
const VALUE_BYTES: usize = 1_000;

/// One key in this many has a TTL.
pub const TTL_EVERY: u32 = 10;
const TTL: Duration = Duration::from_secs(86_400);

/// The allowed error of a remaining TTL, which covers the TTL clock's drift in failovers.
const TTL_ERROR_MAX: Duration = Duration::from_secs(5);

/// The interval in which the keys were stored.
pub struct StoredKeys {
    started: Time,
    finished: Time,
}

impl StoredKeys {
    pub fn store(session: &Session) -> Result<StoredKeys> {
        let started = clock::now();
        let put = |number: u32| {
            let (key, value) = (key(number).into(), value(number).into());
            if number.is_multiple_of(TTL_EVERY) {
                Operation::PutFor { key, value, lifetime_ms: TTL.as_secs() * 1_000 }
            } else {
                Operation::Put { key, value }
            }
        };
        for part in 0..KEYS / 500 {
            run_batch(session, (part * 500..(part + 1) * 500).map(put)).context("storing data")?;
        }
        Ok(StoredKeys { started, finished: clock::now() })
    }

    /// Checks every value, and that every TTL has neither restarted nor shrunk.
    pub fn verify(&self, session: &Session) -> Result<()> {
        let left_since = |stored| TTL - Duration::from(clock::now().since(stored));
        for number in 0..KEYS {
            let (key, most) = (key(number), left_since(self.finished) + TTL_ERROR_MAX);
            let read = block_on(session.get_with_ttl(key.clone()))?;
            let found = read.item.map(|it| it.value.to_vec());
            ensure!(found == Some(value(number)), "key {key} is not what was stored");
            let expected = left_since(self.started) - TTL_ERROR_MAX..=most;
            let is_kept = match read.expires_in {
                Some(left) => number.is_multiple_of(TTL_EVERY) && expected.contains(&left),
                None => !number.is_multiple_of(TTL_EVERY),
            };
            ensure!(is_kept, "key {key} has the TTL {:?}", read.expires_in);
        }
        Ok(())
    }
}

fn key(number: u32) -> String {
    format!("kept-{number}")
}

fn value(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(VALUE_BYTES / 4)
}
