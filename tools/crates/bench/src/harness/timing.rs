//! Measures elapsed time.

use std::time::Duration;

use anyhow::Result;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

/// Runs `work`, and returns how long it took.
pub fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<Span> {
    let begun = clock::now();
    work()?;
    Ok(clock::now().since(begun))
}

pub fn seconds_since(begun: Time) -> f64 {
    Duration::from(clock::now().since(begun)).as_secs_f64()
}
