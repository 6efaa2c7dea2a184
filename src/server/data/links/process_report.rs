//! Reports this process's nonce and wall clock to the metaserver (rules 11 and 78).

use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::rand::{GetRandomFlags, getrandom};
use tandem_net::CloseReason;
use tandem_os::clock;
use tandem_protocol::message::{ProcessNonce, ProcessReport, ToMeta};
use tandem_protocol::types::WorkerId;

use super::super::thread::WorkerDriver;

/// The wall clock may be stepped or drift, so the report is repeated at this interval.
const INTERVAL: Duration = Duration::from_secs(30);

/// Sends the reports of worker 0. It must live as long as the process.
pub(super) struct ProcessReporter {
    /// `None` in the other workers.
    nonce: Option<ProcessNonce>,
}

impl ProcessReporter {
    pub(super) fn new(worker: WorkerId) -> ProcessReporter {
        let mut bytes = [0; 16];
        let drawn = retry_on_intr(|| getrandom(&mut bytes[..], GetRandomFlags::empty()));
        // Without a nonce, the metaserver treats this process like one of version 0.2.0.
        let has_nonce = worker == WorkerId(0) && drawn == Ok(bytes.len());
        ProcessReporter { nonce: has_nonce.then_some(ProcessNonce(bytes)) }
    }

    pub(super) fn send(&self, driver: &WorkerDriver) {
        let Some(nonce) = self.nonce else { return };
        let unix_ms = clock::wall_ahead_ms() + clock::now().0 / 1_000_000;
        let message = ToMeta::Process(ProcessReport { nonce, unix_ms });
        driver.with(|_, runtime| runtime.send_meta(&message, false));
    }

    /// Never returns. The caller drops this future when the link ends.
    pub(super) async fn repeat(&self, driver: &WorkerDriver) -> CloseReason {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.send(driver);
        }
    }
}
