//! Reports a slow or hung disk to the metaserver (rule 16).

use tandem_net::CloseReason;
use tandem_os::clock;
use tandem_protocol::message::{SlowDisk, ToMeta};

use super::super::thread::WorkerDriver;

/// Never returns. The caller drops this future when the link ends.
pub(super) async fn repeat(driver: &WorkerDriver) -> CloseReason {
    loop {
        driver.with(|_, runtime| {
            if let Some(latency) = runtime.metrics.syncs.high_latency(clock::now()) {
                runtime.send_meta(&ToMeta::SlowDisk(latency), false);
            }
        });
        tokio::time::sleep(SlowDisk::REPORT_INTERVAL.into()).await;
    }
}
