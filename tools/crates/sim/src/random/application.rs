//! The interface of `Feature::Redis`. The sidecar needs a runtime, so this pure crate cannot link
//! it, and the caller of a run supplies it.

use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::features::Features;
use crate::world::{SLOW_READ_MAX, World};

/// How long the application may take to finish on a healed cluster.
const FINISH_MAX: Span = Span::from_millis(60_000);
const FINISH_POLL_INTERVAL: Span = Span::from_millis(50);

/// How long the hundreds of slow reads of a round's final transaction can take. It is retried at
/// any sidecar, so one longer timeout suffices.
const SLOW_TRANSACTION_MAX: Span = Span::from_millis(1_000);

/// Clients that run on sessions of the world, and report violations to it.
pub trait Application {
    /// Called after every event.
    fn on_event(&mut self, world: &mut World);

    /// Grants the work for this many failovers.
    fn grant(&mut self, failovers: u64);

    /// Revokes the work that has not started.
    fn pause(&mut self);

    /// The timeouts of the requests that it sends now.
    fn timeouts(&self) -> Vec<Span>;

    /// Ends the application if its work is done. Otherwise returns what it waits for.
    fn finish(&mut self, world: &mut World) -> Result<(), String>;
}

/// Creates the application of a seed.
pub type ApplicationFactory = fn(u64, Features) -> Box<dyn Application>;

impl RandomDriver<'_> {
    pub(super) fn await_application(&mut self) {
        let mut end = self.world.now() + FINISH_MAX;
        while self.world.violation.is_none()
            && let Some(application) = &mut self.application
        {
            application.pause();
            let timeouts = application.timeouts();
            let has_reads_beyond_timeout = self.world.settings.slow_reads_ppm > 0
                && (timeouts.iter().any(|&it| it < SLOW_READ_MAX)
                    || timeouts.iter().all(|&it| it < SLOW_TRANSACTION_MAX));
            match application.finish(&mut self.world) {
                Ok(()) => self.application = None,
                // A transaction on many keys may never get all of its reads within such a timeout.
                Err(_) if self.world.now() >= end && has_reads_beyond_timeout => {
                    self.world.settings.slow_reads_ppm = 0;
                    end = self.world.now() + FINISH_MAX;
                }
                Err(obstacle) if self.world.now() >= end => {
                    self.world.violate("redis-progress", obstacle);
                }
                Err(_) => self.wait_for(FINISH_POLL_INTERVAL),
            }
        }
    }
}
