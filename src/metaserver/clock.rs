//! The metaserver relays the TTL clock between servers (rule 30).
//!
//! It follows the oldest server process, and never reads its own wall clock. Readings bypass the
//! outbox: they reveal no durable state, and waiting for the disk would make them stale.

use tandem_protocol::message::ToServer;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{Expiry, Incarnation, LinkId, Member};

use super::MetaServer;
use crate::effect::MetaEffect;

/// How much longer than `settled_at` a silent server is awaited for its clock. An idle worker needs
/// about a second to notice that the metaserver has restarted.
pub(super) const SURVIVOR_WAIT: Span = Span::from_millis(2_000);

/// The metaserver's copy of the TTL clock.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct RelayedClock {
    clock: TtlClock,
    origin: Incarnation,
    /// The server process whose readings are followed.
    source: Member,
}

impl MetaServer {
    /// A worker reports its reading.
    pub(super) fn on_clock(&mut self, now: Time, link: LinkId, time: Expiry, origin: Incarnation) {
        let Some(source) = self.links.get(&link).map(|it| it.member) else { return };
        // An outdated metaserver does not know all running servers, and needs their clock later.
        if self.speaker(link).is_none() && !self.never_issued(source) {
            return;
        }
        let wins = self.clock.is_none_or(|known| {
            (origin, source.incarnation) <= (known.origin, known.source.incarnation)
                || (origin == known.origin && self.ledger.is_dead(known.source))
        });
        let is_new_origin = self.clock.is_none_or(|known| origin < known.origin);
        if wins {
            let mut clock = self.clock.map(|it| it.clock).unwrap_or_default();
            clock.follow(now, time, origin);
            self.clock = Some(RelayedClock { clock, origin, source });
        }
        let links = if is_new_origin { self.links.keys().copied().collect() } else { vec![link] };
        for link in links {
            self.send_clock(link);
        }
    }

    /// Sends the current reading to a registered worker, ahead of all messages in the outbox.
    pub(super) fn send_clock(&mut self, link: LinkId) {
        let Some(RelayedClock { clock, origin, source }) = self.clock else { return };
        if self.speaker(link).is_none() || planted(Mutant::ClockNotRelayed) {
            return;
        }
        let (now, _) = clock.now(self.handled_at, origin);
        let message = ToServer::Clock { now, origin, source: source.incarnation };
        self.outbox.push_urgent(MetaEffect::Send { link, message });
    }

    /// Whether registrations wait, because a server that survived this metaserver's restart may
    /// still report the clock.
    pub(super) fn awaits_clock(&self, now: Time) -> bool {
        let predates = |incarnation| incarnation <= self.incarnation_at_start;
        if self.clock.is_some_and(|it| predates(it.origin)) || planted(Mutant::ClockNotAwaited) {
            return false;
        }
        let rows = self.ledger.servers().filter(|it| !it.dead && !self.is_enrolling(it.entry.id));
        rows.map(|it| it.entry.member()).filter(|it| predates(it.incarnation)).any(|member| {
            // A server that is heard and reports no clock runs an older version.
            let extra = if self.is_heard(member) { Span::ZERO } else { SURVIVOR_WAIT };
            now < self.settled_at() + extra
        })
    }
}
