//! Stores keys that all have the same deadline, apart from the latency of their writes.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tandem_client::{Client, Session};
use tandem_local::stats::ms;
use tandem_os::clock;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::{Span, Time};

use super::{Options, TIMEOUT};
use crate::harness::Report;

pub const PREFIX: &str = "ttl/";

/// The number of sessions, and the writes that each keeps in flight.
const SESSIONS: usize = 8;
const PIPELINE: u32 = 256;

/// The time between the last write and the deadline, for the measurements before the expiry.
const MARGIN: Span = Span::from_millis(15_000);

/// Stores all keys, and returns their deadline.
pub async fn fill(client: &Client, options: &Options, report: &mut Report) -> Result<Time> {
    let lead = match options.deadline {
        Some(seconds) => Span::from_millis(u64::from(seconds) * 1_000),
        None => {
            // Writes slow down as the store grows, so the estimate is doubled.
            let sample = options.keys.min(options.keys / 20 + 10_000);
            let far = clock::now() + Span::from(options.time_max());
            let took = write(client, sample, options.value, far).await?;
            Span(took.0 / u64::from(sample) * 2 * u64::from(options.keys)) + MARGIN
        }
    };
    println!("  storing {} keys that expire in {} s", options.keys, lead.as_millis() / 1_000);
    let deadline = clock::now() + lead;
    let took = write(client, options.keys, options.value, deadline).await?;
    report.metric("writes_per_s", (f64::from(options.keys) * 1e3 / ms(took)).round());
    Ok(deadline)
}

/// Writes the keys `0..count`, and returns how long that took.
async fn write(client: &Client, count: u32, value_bytes: u16, deadline: Time) -> Result<Span> {
    let (begun, mut writers) = (clock::now(), tokio::task::JoinSet::new());
    for writer in 0..SESSIONS {
        let session = client.session().with_timeout(TIMEOUT);
        let starts = (0..count).step_by(PIPELINE as usize).skip(writer).step_by(SESSIONS);
        writers.spawn_local(async move {
            for start in starts {
                let numbers = start..count.min(start.saturating_add(PIPELINE));
                write_range(&session, numbers, value_bytes, deadline).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(written) = writers.join_next().await {
        written.context("a writer panicked")??;
    }
    Ok(clock::now().since(begun))
}

async fn write_range(
    session: &Session,
    numbers: Range<u32>,
    value_bytes: u16,
    deadline: Time,
) -> Result<()> {
    let ttl_ms = deadline.since(clock::now()).as_millis();
    ensure!(
        ttl_ms > MARGIN.as_millis() / 2,
        "only {} keys were stored in time: pass a later --deadline",
        numbers.start
    );
    let put = |number: u32| {
        // Scattered keys and varied values, which the store can neither append nor compress away.
        let scattered = u64::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let key = Bytes::from(format!("{PREFIX}{:012x}", scattered & 0xffff_ffff_ffff));
        let words =
            (1..).flat_map(|word| scattered.rotate_left(32).wrapping_mul(word).to_le_bytes());
        Command::PutWithTtl { key, value: words.take(value_bytes.into()).collect(), ttl_ms }
    };
    for reply in session.engine().execute_all(numbers.map(put).collect()).await {
        let reply = reply?;
        ensure!(matches!(reply, Reply::Written { .. }), "a write was not applied: {reply:?}");
    }
    Ok(())
}
