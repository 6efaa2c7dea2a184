//! Measures how soon a watch follows a failover.
//!
//! ```text
//!   kill -9 of a primary -> put to one of its key sets -> acknowledged -> event at the watcher
//!                                                         |<--------- latency --------->|
//! ```
//!
//! The watcher is a separate client that sends nothing else, so no other request reveals the new
//! primary to it. The killed server stays down until the event has arrived, so its replacement
//! cannot reset the watcher's connection.

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tandem_client::{Client, WatchEvent, WatchFrom, block_on};
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterSpec, bar, keys_led_by};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::harness::{BenchContext, Report};

/// The highest acceptable median.
const LATENCY_MAX: Span = Span::from_millis(100);

/// The timeout of a write and of its event.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Events of the watch, each with its time of arrival.
type Events = Receiver<(tandem_client::Result<WatchEvent>, Time)>;

/// # Errors
/// A write failed, or its event was not the next event.
pub fn run(bench: &BenchContext, key_sets: u16, rounds: u16) -> Result<Report> {
    let mut testbed =
        bench.start(&ClusterSpec { key_sets, spawn: false, ..ClusterSpec::in_memory() })?;
    let (writer, watcher) = (testbed.connect()?, testbed.connect()?);
    let events = watch(&watcher)?;
    let (mut latencies, mut failovers) = (Vec::new(), Vec::new());
    let bar = bar("watch", u64::from(rounds))?;
    for round in 0..rounds {
        let status = testbed.until_healthy()?;
        let primaries: Vec<_> = status.servers.iter().filter(|it| it.primary_of > 0).collect();
        let victim = primaries[usize::from(round) % primaries.len()];
        let key = keys_led_by(victim, &status, "probe", 1)?.pop().context("a key of a primary")?;
        // After this write the watch is known to wait at the victim.
        write_and_observe(&writer, &events, &key, &format!("before-{round}"))?;
        let killed = clock::now();
        testbed.kill(victim)?;
        let write = write_and_observe(&writer, &events, &key, &format!("after-{round}"))?;
        failovers.push(write.acknowledged.since(killed));
        latencies.push(write.delivered.since(write.acknowledged));
        testbed.cluster.start_server(victim.id)?;
        testbed.until_rejoined(victim, HEALTH_TIMEOUT)?;
        bar.inc(1);
    }
    bar.finish_and_clear();
    block_on(watcher.close());
    let MedianMax { median, worst } = MedianMax::of(latencies);
    let mut report = Report::default();
    report.metric("kills", rounds);
    report.metric("kill_to_ack_median_ms", ms(MedianMax::of(failovers).median));
    report.metric("ack_to_event_median_ms", ms(median));
    report.metric("ack_to_event_worst_ms", ms(worst));
    let (found, allowed) = (ms(median), ms(LATENCY_MAX));
    report.check(median <= LATENCY_MAX, format!("the median is {found} ms, above {allowed} ms"));
    Ok(report)
}

/// Watches all keys on a thread that exits when the client closes.
fn watch(client: &Client) -> Result<Events> {
    let mut watch = client.session().watch("", WatchFrom::Now);
    block_on(watch.ready())?;
    let (sender, events) = channel();
    std::thread::spawn(move || {
        loop {
            let event = block_on(watch.next());
            let has_failed = event.is_err();
            if sender.send((event, clock::now())).is_err() || has_failed {
                return;
            }
        }
    });
    Ok(events)
}

struct ObservedWrite {
    acknowledged: Time,
    /// May precede the acknowledgement.
    delivered: Time,
}

fn write_and_observe(
    writer: &Client,
    events: &Events,
    key: &str,
    value: &str,
) -> Result<ObservedWrite> {
    block_on(writer.session().with_timeout(TIMEOUT).put(key.to_owned(), value.to_owned()))?;
    let acknowledged = clock::now();
    let next = events.recv_timeout(TIMEOUT);
    let (event, delivered) = next.with_context(|| format!("no event for '{key}' = '{value}'"))?;
    match event? {
        WatchEvent::Changed { key: changed, value: Some(stored), .. } => {
            ensure!(changed == key && stored == value, "{stored:?} arrived instead of '{value}'");
            Ok(ObservedWrite { acknowledged, delivered })
        }
        other => bail!("the watch delivered {other:?} instead of '{key}' = '{value}'"),
    }
}
