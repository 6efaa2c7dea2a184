//! How much a client holds back while the cluster, or its own machine, is overloaded.
//!
//! A call that waits makes its client ask for views and dial other servers, because its server may
//! have failed. In a crowd all calls wait, and that work makes them wait longer. Two signs tell a
//! crowd from a failure: a server turns a dial away, or the client's own timer is late.

use std::cell::Cell;
use std::rc::Rc;

use tandem_net::Patience;
use tandem_protocol::session::Waits;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

/// How long a client counts as part of a crowd after the last sign.
const CROWDED: Span = Span::from_millis(8_000);

/// How long a late timer counts.
const LATE_FOR: Span = Span::from_millis(8_000);

/// In a crowd a link and an answer are late after this long.
const IN_CROWD: Waits = Waits { link: Span::from_millis(4_000), answer: Span::from_millis(1_000) };

/// A timer that is this late is a sign of an overloaded machine.
pub(crate) const LATE: Span = Span::from_millis(30);

/// One late timer counts for no more than this, or four times the last one: the process may have
/// been stopped.
const LATE_AT_FIRST: Span = Span::from_millis(125);

/// A client that is this late cannot end a handshake within the time of a brief dial.
const TOO_LATE: Span = Span::from_millis(200);

/// A request and a handshake take this many steps, each of which may be as late as the timer.
const ANSWER_STEPS: u64 = 8;
const LINK_STEPS: u64 = 24;

/// A client that has had no answer yet counts as having waited this much longer. So it does not
/// queue behind all those that return to a restarted server.
const HEAD_START: Span = Span::from_millis(20_000);

/// The client is congested if so many samples in a row show it.
const QUEUEING_SAMPLES: usize = 16;

/// The signs of overload that a client has seen. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Restraint(Rc<Signs>);

#[derive(Debug, Default)]
struct Signs {
    crowded_until: Cell<Time>,
    /// Dials under way that a crowd has made patient.
    in_line: Cell<usize>,
    /// How late the last timers were, and until when that counts.
    late: Cell<(Span, Time)>,
    /// The first dial since the last answer.
    waits_since: Cell<Option<Time>>,
    was_served: Cell<bool>,
    /// How long packets queue on the links that brought the last answers.
    queueing: [Cell<Span>; QUEUEING_SAMPLES],
    /// The index of the newest sample, and its server.
    newest: Cell<(usize, Option<ServerId>)>,
}

impl Restraint {
    /// A server has turned a dial away, or has let it wait in line.
    pub(crate) fn on_crowd(&self, now: Time) {
        self.0.crowded_until.set(now + CROWDED);
    }

    /// The client's timer fired, so much too late.
    pub(crate) fn on_timer(&self, now: Time, late: Span) {
        let before = self.late(now);
        let most = before.scaled(4, 1).clamp(LATE_AT_FIRST, LATE_FOR);
        let late = late.min(most).max(before.scaled(3, 4));
        self.0.late.set((late, now + LATE_FOR));
    }

    /// A server has answered an operation.
    pub(crate) fn on_answer(&self) {
        self.0.waits_since.set(None);
        self.0.was_served.set(true);
    }

    /// Packets to a server that has just answered wait so long in queues. The sample replaces the
    /// newest one if that is of the same server, so one server alone cannot fill them all.
    pub(crate) fn on_queueing(&self, server: ServerId, span: Span) {
        let (newest, from) = self.0.newest.get();
        let index = (newest + usize::from(from != Some(server))) % QUEUEING_SAMPLES;
        self.0.queueing[index].set(span);
        self.0.newest.set((index, Some(server)));
    }

    /// How long packets wait in queues on the best link in use. So one slow server delays no
    /// request to another.
    pub(crate) fn queueing(&self) -> Span {
        self.0.queueing.iter().map(Cell::get).min().unwrap_or_default()
    }

    pub(crate) fn is_in_crowd(&self, now: Time) -> bool {
        now < self.0.crowded_until.get() || self.0.in_line.get() > 0
    }

    /// Awaits an attempt of a dial. If it begins in a crowd, the client stays in it meanwhile.
    pub(crate) async fn wait<T>(&self, now: Time, attempt: impl Future<Output = T>) -> T {
        let count = usize::from(now < self.0.crowded_until.get());
        self.0.in_line.update(|it| it + count);
        let outcome = attempt.await;
        self.0.in_line.update(|it| it - count);
        outcome
    }

    fn late(&self, now: Time) -> Span {
        let (late, until) = self.0.late.get();
        if late >= LATE && now < until { late } else { Span::ZERO }
    }

    /// How long a wait is no sign of a failure. It is zero without overload.
    pub(crate) fn waits(&self, now: Time) -> Waits {
        let least = if self.is_in_crowd(now) { IN_CROWD } else { Waits::default() };
        let after = |steps| self.late(now).scaled(steps, 1).min(IN_CROWD.link);
        Waits {
            link: after(LINK_STEPS).max(least.link),
            answer: after(ANSWER_STEPS).max(least.answer),
        }
    }

    /// The patience for an attempt of a dial that has `begun`. Only a recent sign makes it long,
    /// because a patient dial notices late that its server is gone or back.
    pub(crate) fn patience(&self, now: Time, begun: Time) -> Patience {
        let since = self.0.waits_since.get().unwrap_or(begun).min(begun);
        self.0.waits_since.set(Some(since));
        if now >= self.0.crowded_until.get() && self.late(now) < TOO_LATE {
            return Patience::Brief;
        }
        let head_start = if self.0.was_served.get() { Span::ZERO } else { HEAD_START };
        Patience::Long { waited: now.since(since) + head_start }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client holds back only under overload, and tells a server how long it has waited.
    //! Method: signs at times that the test chooses.

    use super::*;

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_millis(ms)
    }

    #[test]
    fn a_dial_tells_the_wait_since_the_last_answer() {
        let restraint = Restraint::default();
        let long = |ms| Patience::Long { waited: Span::from_millis(ms) };
        assert_eq!(restraint.patience(at(0), at(0)), Patience::Brief);
        restraint.on_crowd(at(100));
        assert_eq!(restraint.patience(at(3_000), at(2_900)), long(23_000), "with a head start");
        restraint.on_answer();
        assert_eq!(restraint.patience(at(5_000), at(4_900)), long(100));
        assert_eq!(restraint.patience(at(8_100), at(8_100)), Patience::Brief, "the crowd is over");
    }

    #[test]
    fn one_slow_server_is_no_congestion() {
        let restraint = Restraint::default();
        let queueing = |answers: &[(u16, u64)]| {
            for &(server, ms) in answers.iter().cycle().take(2 * QUEUEING_SAMPLES) {
                restraint.on_queueing(ServerId(server), Span::from_millis(ms));
            }
            restraint.queueing().as_millis()
        };
        assert_eq!(queueing(&[(1, 20), (2, 3), (3, 20)]), 3);
        assert_eq!(queueing(&[(1, 20), (2, 0), (3, 0)]), 0);
        assert_eq!(queueing(&[(1, 20)]), 0, "only the slow server has answered for a while");
    }

    #[test]
    fn one_stop_of_the_process_counts_little() {
        let restraint = Restraint::default();
        restraint.on_timer(at(60_000), Span::from_millis(60_000));
        assert_eq!(restraint.waits(at(60_000)).answer, Span::from_millis(1_000));
        assert_eq!(restraint.patience(at(60_000), at(60_000)), Patience::Brief);
        (0..5).for_each(|_| restraint.on_timer(at(61_000), Span::ZERO));
        assert_eq!(restraint.waits(at(61_000)), Waits::default());
    }

    #[test]
    fn a_client_that_stays_late_dials_patiently() {
        let restraint = Restraint::default();
        (0..2).for_each(|_| restraint.on_timer(at(1_000), Span::from_millis(400)));
        assert_ne!(restraint.patience(at(1_000), at(1_000)), Patience::Brief);
        assert_eq!(restraint.waits(at(9_000)), Waits::default());
    }
}
