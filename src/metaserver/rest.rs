//! Rest: while nothing changes, the metaserver looks at servers alone, and seldom at key sets.
//!
//! The metaserver rests while its agenda is empty, until the next sweep. What ends the rest
//! earlier: a server that falls silent, a report that differs, and every input that may make a step
//! possible.

use tandem_protocol::message::ToMeta;
use tandem_protocol::time::Time;

use super::MetaServer;
use crate::effect::MetaInput;

/// When the metaserver wakes up by itself while nothing changes.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Rest {
    /// The next pass over the key sets.
    pub(super) look_at: Time,
    /// No server can be silent before this time.
    pub(super) silence_at: Time,
}

impl Rest {
    pub(super) fn wake_at(self) -> Time {
        self.look_at.min(self.silence_at)
    }
}

/// Whether an input usually changes nothing. If it does, its handler says so.
pub(super) fn is_routine(input: &MetaInput) -> bool {
    match input {
        MetaInput::Tick | MetaInput::Persisted { .. } | MetaInput::Request { .. } => true,
        MetaInput::FromServer { message, .. } => {
            matches!(
                message,
                ToMeta::Heartbeat { .. }
                    | ToMeta::Idle { .. }
                    | ToMeta::Load(_)
                    | ToMeta::SetSizes(_)
                    | ToMeta::Clock { .. }
                    | ToMeta::LostWrite { .. }
                    | ToMeta::Space(_)
                    | ToMeta::Aged { .. }
            )
        }
        MetaInput::ServerUp { .. }
        | MetaInput::ServerDown { .. }
        | MetaInput::DiskFull { .. }
        | MetaInput::DiskRoomy
        | MetaInput::SettingsFile(_)
        | MetaInput::Refused { .. }
        | MetaInput::ProcessExited { .. }
        | MetaInput::ProcessStarted { .. } => false,
    }
}

impl MetaServer {
    /// Whether the pass over the key sets can be left out. Servers have been looked at.
    pub(super) fn goes_on_resting(&mut self, now: Time) -> bool {
        let silence_at = self.silence_at(now);
        let Some(rest) = self.rest.as_mut().filter(|rest| now < rest.look_at) else { return false };
        rest.silence_at = silence_at;
        true
    }

    /// Begins to rest after a pass that found nothing to do.
    pub(super) fn rest_if_done(&mut self, now: Time) {
        let is_done = now >= self.settled_at()
            && self.outbox.is_idle()
            && self.enrolling.is_empty()
            && self.ledger.open_recoveries().next().is_none()
            && !self.starts_servers()
            && self.agenda.is_empty();
        let rest = || Rest { look_at: self.agenda.sweep_at, silence_at: self.silence_at(now) };
        self.rest = is_done.then(rest);
    }
}
