//! Drives a `CommitPointReader`: sends its holds and releases, and runs its timer (rule 42).

use std::time::Duration;

use tandem_client::engine::CommandPipeline;
use tandem_client::{Error, Session};
use tandem_os::clock;
use tandem_protocol::types::KeySet;
use tandem_session::cut::{CommitPointReader, CommitPointReading, RoundOutcome};
use tokio::time::sleep;

use super::positions::unexpected_reply;

pub struct HoldDriver {
    pub reader: CommitPointReader,
    /// The tag of a request is its key set.
    requests: CommandPipeline,
}

/// What one step has learned.
#[derive(Default)]
pub struct HoldProgress {
    pub readings: Vec<CommitPointReading>,
    pub failures: Vec<(KeySet, Error)>,
    pub outcome: Option<RoundOutcome>,
}

impl HoldDriver {
    pub fn new(session: &Session, reader: CommitPointReader, timeout: Duration) -> HoldDriver {
        let requests =
            session.engine().for_watch().with_timeout(timeout).engine().command_pipeline();
        HoldDriver { reader, requests }
    }

    /// Whether no round is in progress, and no request is in flight.
    pub fn is_idle(&self) -> bool {
        self.reader.deadline().is_none() && self.requests.in_flight() == 0
    }

    /// Waits for replies or for the reader's deadline. This method is cancel safe.
    pub async fn step(&mut self) -> HoldProgress {
        self.submit();
        let timeout = self.reader.deadline().map(|at| at.since(clock::now()).into());
        let mut results = Vec::new();
        tokio::select! {
            biased;
            () = self.requests.next_batch(&mut results), if self.requests.in_flight() > 0 => {}
            () = sleep(timeout.unwrap_or_default()), if timeout.is_some() => {}
            else => {}
        }
        let now = clock::now();
        let mut progress = HoldProgress::default();
        for (tag, result) in results {
            let set = KeySet(tag as u16);
            match result.and_then(|reply| reply.position().ok_or_else(unexpected_reply)) {
                Ok(position) => {
                    let reading = self.reader.on_reply(now, set, Some(position.revision()));
                    progress.readings.extend(reading);
                }
                Err(error) => {
                    self.reader.on_reply(now, set, None);
                    progress.failures.push((set, error));
                }
            }
        }
        progress.outcome = self.reader.poll(now);
        self.submit();
        progress
    }

    fn submit(&mut self) {
        while let Some((set, command)) = self.reader.next_query() {
            self.requests.submit(command, set.0.into());
        }
    }
}
