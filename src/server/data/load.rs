//! Counts what clients ask of each key set, and tells the metaserver every second (rule 26).

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Load, ToMeta};
use tandem_protocol::time::Span;
use tandem_protocol::types::KeySet;

use super::worker::Driver;

const EVERY: Duration = Duration::from_secs(1);

/// What was asked since the last report, by key set.
pub struct Counts(Vec<Load>);

impl Counts {
    pub fn new(key_sets: u16) -> Counts {
        Counts(vec![Load::default(); key_sets.into()])
    }

    pub fn add(&mut self, set: KeySet, requests: u64, bytes: usize) {
        if let Some(load) = self.0.get_mut(usize::from(set.0)) {
            load.requests += requests;
            load.bytes += bytes as u64;
        }
    }

    /// The load of each key set that had requests in this time. Counting begins again.
    fn take(&mut self, span: Span) -> Vec<(KeySet, Load)> {
        let rate = |count: u64| count * 1_000 / span.as_millis().max(1);
        let counts = (0..).map(KeySet).zip(self.0.iter_mut().map(std::mem::take));
        counts
            .filter(|(_, it)| it.requests > 0)
            .map(|(set, it)| (set, Load { requests: rate(it.requests), bytes: rate(it.bytes) }))
            .collect()
    }
}

/// Reports, for ever.
pub async fn report(driver: Driver) {
    loop {
        driver.until(|machine| !machine.is_idle()).await;
        let begun = clock::now();
        tokio::time::sleep(EVERY).await;
        driver.with(|_, shell| {
            let loads = shell.load.take(clock::now().since(begun));
            if !loads.is_empty() {
                shell.send_meta(&ToMeta::Load(loads), false);
            }
        });
    }
}
