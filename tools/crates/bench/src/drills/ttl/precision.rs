//! Measures how late single keys expire on a quiet cluster.
//!
//! A deadline is counted from the moment at which its write was sent. The real deadline is slightly
//! later, so the results are upper bounds.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tandem_client::{Session, WatchEvent, WatchFrom};
use tandem_local::stats::{median, ms};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use super::{TIMEOUT, sleep_until};
use crate::harness::Report;

const PREFIX: &str = "single/";
const SAMPLES: u64 = 50;

/// The highest accepted median of both delays.
const LATE_MS_MAX: f64 = 10.0;

/// Reads start this long before the deadline.
const READ_AHEAD: Span = Span::from_millis(5);

/// Reports how late a watch delivers an expiry, and how long a key stays readable.
pub async fn measure(session: &Session, report: &mut Report) -> Result<()> {
    let mut watch = session.watch(PREFIX, WatchFrom::Now);
    watch.ready().await?;
    let (mut watched, mut readable) = (Vec::new(), Vec::new());
    // Nobody reads these keys, so only the primary's timer can delete them.
    for number in 0..SAMPLES {
        let (_, deadline) = put(session, number).await?;
        let deleted = async {
            while !matches!(watch.next().await?, WatchEvent::Changed { value: None, .. }) {}
            anyhow::Ok(())
        };
        tokio::time::timeout(TIMEOUT, deleted).await.context("a watch missed an expiry")??;
        watched.push(ms(clock::now().since(deadline)));
    }
    drop(watch);
    for number in 0..SAMPLES {
        let (key, deadline) = put(session, number).await?;
        sleep_until(deadline - READ_AHEAD).await;
        let (mut sent, mut last_found) = (clock::now(), deadline);
        while session.get(key.clone()).await?.item.is_some() {
            ensure!(sent.since(deadline) < Span::from(TIMEOUT), "{key} does not expire");
            (last_found, sent) = (sent, clock::now());
        }
        readable.push(ms(last_found.since(deadline)));
    }
    for (name, delays) in [("watch_delay", watched), ("readable_after_deadline", readable)] {
        report.metric(&format!("{name}_max_ms"), delays.iter().copied().fold(0.0, f64::max));
        let usual = median(delays);
        report.metric(&format!("{name}_p50_ms"), usual);
        report.check(usual <= LATE_MS_MAX, format!("the median of {name} is {usual} ms"));
    }
    Ok(())
}

/// Stores a key and returns its deadline. The TTLs differ, so that no periodic task is in phase.
async fn put(session: &Session, number: u64) -> Result<(String, Time)> {
    let (key, ttl) = (format!("{PREFIX}{number}"), Duration::from_millis(50 + number));
    let deadline = clock::now() + Span::from(ttl);
    session.put_with_ttl(key.clone(), "value", ttl).await?;
    Ok((key, deadline))
}
