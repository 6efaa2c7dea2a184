//! The relay that distributes the TTL clock between servers (rule 30).
//!
//! Readings bypass the outbox: they reveal no durable state, and waiting for the disk would make
//! them stale.
//!
//! Invariant: the relay follows the oldest server process. Wall clocks matter only while no process
//! has the TTL clock (rule 78).

use tandem_protocol::message::ToServer;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{Expiry, Incarnation, LinkId, Member};

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEffect;
use crate::state::Ledger;

#[derive(Clone, Debug, Hash)]
pub(crate) struct TtlClockRelay {
    /// `None` until a server reports the clock, or a new clock starts.
    followed: Option<ReferenceTtlClock>,
    /// The last incarnation that was issued before this metaserver started.
    incarnation_at_start: Incarnation,
}

#[derive(Clone, Copy, Debug, Hash)]
struct ReferenceTtlClock {
    clock: TtlClock,
    origin: Incarnation,
    /// The server process whose readings are followed.
    source: Member,
}

impl TtlClockRelay {
    pub(crate) fn new(ledger: &Ledger) -> TtlClockRelay {
        TtlClockRelay { followed: None, incarnation_at_start: ledger.cluster().incarnation_last }
    }

    /// Keeps following the clock of the relay that this one replaces.
    pub(crate) fn take_over(&mut self, previous: TtlClockRelay) {
        self.followed = previous.followed;
    }

    pub(crate) fn has_clock(&self) -> bool {
        self.followed.is_some()
    }

    /// Starts a new clock at `time`. Its origin is `source`, which is about to be registered.
    pub(crate) fn start(&mut self, now: Time, time: Expiry, source: Member) {
        assert!(!self.has_clock());
        let mut clock = TtlClock::default();
        let origin = source.incarnation;
        clock.follow(now, time, origin);
        self.followed = Some(ReferenceTtlClock { clock, origin, source });
    }

    /// Handles a worker's reading, and replies with the relay's own.
    pub(crate) fn on_reading(
        &mut self,
        cx: &mut MetaContext,
        link: LinkId,
        time: Expiry,
        origin: Incarnation,
    ) {
        let Some(source) = cx.registry.peer(link).map(|it| it.member) else { return };
        // An outdated metaserver does not know all running servers, but will need their clock.
        if !cx.ledger.is_live(source) && !cx.ledger.never_issued(source) {
            return;
        }
        let takes_precedence = self.followed.is_none_or(|known| {
            (origin, source.incarnation) <= (known.origin, known.source.incarnation)
                || (origin == known.origin && cx.ledger.is_dead(known.source))
        });
        let is_new_origin = self.followed.is_none_or(|known| origin < known.origin);
        if takes_precedence {
            let mut clock = self.followed.map(|it| it.clock).unwrap_or_default();
            clock.follow(cx.now, time, origin);
            self.followed = Some(ReferenceTtlClock { clock, origin, source });
        }
        if is_new_origin {
            cx.registry.links().for_each(|(link, _)| self.send_reading(cx, link));
        } else {
            self.send_reading(cx, link);
        }
    }

    /// Sends the current reading to a registered worker, ahead of all messages in the outbox.
    pub(crate) fn send_reading(&self, cx: &mut MetaContext, link: LinkId) {
        let Some(ReferenceTtlClock { clock, origin, source }) = self.followed else { return };
        if cx.registry.sender(cx.ledger, link).is_none() || planted(Mutant::ClockNotRelayed) {
            return;
        }
        let (now, _) = clock.now(cx.now, origin);
        let message = ToServer::Clock { now, origin, source: source.incarnation };
        cx.outbox.push_urgent(MetaEffect::Send { link, message });
    }

    /// Whether registrations must wait, because a server that survived this metaserver's restart
    /// may still report the clock.
    pub(crate) fn awaits_survivor(&self, state: ClusterStateRef) -> bool {
        let predates_start = |incarnation| incarnation <= self.incarnation_at_start;
        let has_clock = self.followed.is_some_and(|it| predates_start(it.origin));
        if has_clock || planted(Mutant::ClockNotAwaited) {
            return false;
        }
        state.registry.possible_survivors(state.ledger).any(|member| {
            predates_start(member.incarnation)
                && state.now < state.detector.first_report_deadline(state.ledger, member)
        })
    }
}
