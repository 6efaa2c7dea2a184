//! Admission: decides when a handshake begins. Handshakes under way are finished first, and other
//! diallers wait before any cryptography is done for them.
//!
//! All clients dial a restarted server at once. It begins one handshake at a time, between all its
//! other work. The others wait in three lines:
//!
//! | line | diallers | wait for at most |
//! |---|---|---|
//! | known | other servers; they go first, and do not wait for the limit of handshakes | 0.7 s |
//! | brief | those that expect an answer at once; only `BRIEF_MAX` may wait | 0.7 s |
//! | patient | those that were refused before (`Patience::Long`) | 7 s |
//!
//! The brief and the patient line take turns, so that a new client does not wait for a crowd that
//! returns. A dialler that waits too long, or finds its line full, is refused, and dials again
//! later. Each dial costs both sides, also one that is refused, so a crowd should wait rather than
//! dial again and again.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quinn::Incoming;
use quinn_proto::{ConnectionIdGenerator, RandomConnectionIdGenerator};
use tokio::sync::Notify;

use super::endpoint::EndpointOptions;
use crate::clock;
use crate::protocol::time::{Span, Time};

/// The longest wait of a dialler in its line: shorter than `Patience::answer_max`, because a
/// handshake with a dialler that gave up is wasted work.
const WAIT_MAX: [Span; LINES] =
    [Span::from_millis(700), Span::from_millis(700), Span::from_millis(7_000)];

/// Brief diallers that may wait: about as many as a server admits in 0.7 s.
const BRIEF_MAX: usize = 128;

/// More handshakes under way than this are a crowd.
const CROWDED: usize = 32;

/// The length of the first connection id of a patient dialler. Others, also those of earlier
/// versions, use 20 bytes.
const PATIENT_ID_BYTES: usize = 16;

/// Interval at which waiting diallers are looked at.
const LOOK: Duration = Duration::from_millis(20);

/// One connection in this many is reserved for known diallers.
const KEPT_SHARE: usize = 64;

/// Handshakes under way that the other side began.
#[derive(Default)]
pub(super) struct Places {
    taken: Cell<usize>,
    freed: Notify,
}

/// One of the handshakes under way; it ends when this is dropped.
pub(super) struct Place(Rc<Places>);

impl Place {
    /// Whether so many handshakes are under way that answers are late rather than lost.
    pub(super) fn is_crowded(&self) -> bool {
        self.0.taken.get() > CROWDED
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.taken.set(self.0.taken.get().saturating_sub(1));
        self.0.freed.notify_one();
    }
}

/// How long a dialler waits for the accepting side's first answer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Patience {
    /// A second. QUIC repeats its own first packet at growing intervals, which are half a second by
    /// then. So a new attempt finds a peer that has just started sooner than the old one.
    Brief,
    /// Several seconds. For a server that has refused a dial: it runs, and has many to admit.
    Long,
}

impl Patience {
    pub(super) fn answer_max(self) -> Duration {
        match self {
            Patience::Brief => Duration::from_secs(1),
            Patience::Long => Duration::from_secs(8),
        }
    }

    /// Tells the accepting side, which sees nothing else of a dialler before the cryptography.
    pub(super) fn tell(self, config: &mut quinn::ClientConfig) {
        if self == Patience::Long {
            let id = || RandomConnectionIdGenerator::new(PATIENT_ID_BYTES).generate_cid();
            config.initial_dst_cid_provider(Arc::new(id));
        }
    }

    pub(super) fn of(incoming: &Incoming) -> Patience {
        match incoming.orig_dst_cid().len() {
            PATIENT_ID_BYTES => Patience::Long,
            _ => Patience::Brief,
        }
    }
}

/// A line of diallers that wait.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Line {
    Known,
    Brief,
    Patient,
}

const LINES: usize = 3;

/// A dialler that waits.
struct Waiting {
    incoming: Incoming,
    since: Time,
}

/// What happens to a dialler that arrives.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Reception {
    Wait,
    /// The dialler must first prove its address.
    Prove,
    TurnAway,
}

/// The diallers that wait for their handshake.
pub(super) struct Door {
    options: Rc<EndpointOptions>,
    places: Rc<Places>,
    /// By `Line`, each in the order of arrival.
    lines: [VecDeque<Waiting>; LINES],
    /// The last one that was admitted had been patient.
    was_patient: bool,
}

impl Door {
    pub(super) fn new(options: Rc<EndpointOptions>) -> Door {
        let (places, lines) = (Rc::default(), Default::default());
        Door { options, places, lines, was_patient: false }
    }

    /// Receives a dialler while `open` connections are open; false = it was refused.
    pub(super) fn receive(&mut self, incoming: Incoming, known: bool, open: usize) -> bool {
        let proven = incoming.remote_address_validated() || !incoming.may_retry();
        let line = match Patience::of(&incoming) {
            _ if known => Line::Known,
            Patience::Brief => Line::Brief,
            Patience::Long => Line::Patient,
        };
        match self.judge(proven, line, open) {
            Reception::TurnAway => {
                incoming.refuse();
                return false;
            }
            // This fails only if no retry is possible, which was checked above.
            Reception::Prove => drop(incoming.retry()),
            Reception::Wait => {
                self.lines[line as usize].push_back(Waiting { incoming, since: clock::now() });
            }
        }
        true
    }

    fn judge(&self, proven: bool, line: Line, open: usize) -> Reception {
        let EndpointOptions { connections_max, handshakes_max, .. } = *self.options;
        let kept = if line == Line::Known { 0 } else { connections_max / KEPT_SHARE };
        let waiting: usize = self.lines.iter().map(VecDeque::len).sum();
        // Every dialler that waits will be a connection.
        if open + waiting >= connections_max - kept {
            return Reception::TurnAway;
        }
        if line == Line::Brief && self.lines[line as usize].len() >= BRIEF_MAX {
            return Reception::TurnAway;
        }
        let busy = self.places.taken.get() + waiting >= handshakes_max / 2;
        if busy && !proven { Reception::Prove } else { Reception::Wait }
    }

    /// The next dialler whose handshake may begin, if the limit allows one.
    pub(super) fn next(&mut self) -> Option<(Incoming, Place)> {
        let line = self.next_line()?;
        let first = self.lines[line as usize].pop_front()?;
        self.was_patient = line == Line::Patient;
        self.places.taken.set(self.places.taken.get() + 1);
        Some((first.incoming, Place(self.places.clone())))
    }

    /// The line whose first dialler is next.
    fn next_line(&self) -> Option<Line> {
        let [known, brief, patient] = self.lines.each_ref().map(|it| !it.is_empty());
        if known {
            return Some(Line::Known);
        }
        let (first, second) = match self.was_patient {
            true => ((brief, Line::Brief), (patient, Line::Patient)),
            false => ((patient, Line::Patient), (brief, Line::Brief)),
        };
        let room = self.places.taken.get() < self.options.handshakes_max;
        [first, second].into_iter().find(|(waits, _)| *waits && room).map(|(_, line)| line)
    }

    /// Refuses the diallers that waited too long, and returns how many.
    pub(super) fn turn_away(&mut self) -> u64 {
        let now = clock::now();
        let mut count = 0;
        for (line, wait_max) in self.lines.iter_mut().zip(WAIT_MAX) {
            while let Some(late) = line.pop_front_if(|it| now.since(it.since) > wait_max) {
                late.incoming.refuse();
                count += 1;
            }
        }
        count
    }

    /// Waits until a handshake may begin, if the endpoint is `ready`, or a dialler waited too long.
    pub(super) async fn change(&self, ready: bool) {
        if self.lines.iter().all(VecDeque::is_empty) {
            return std::future::pending().await;
        }
        if !(ready && self.next_line().is_some()) {
            // Either outcome is a reason to look again.
            let _ = tokio::time::timeout(LOOK, self.places.freed.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: known diallers get a connection where others find the limit reached, and unknown
    //! addresses are proven while the endpoint is busy.
    //! Method: judgements at each limit.

    use super::*;

    #[test]
    fn some_connections_are_reserved_for_known_diallers() {
        let options = EndpointOptions {
            connections_max: 128,
            handshakes_max: 4,
            ..EndpointOptions::default()
        };
        let door = Door::new(Rc::new(options));
        let judge = |line, open| door.judge(true, line, open);
        for (line, room) in [(Line::Brief, 126), (Line::Patient, 126), (Line::Known, 128)] {
            let judged = (judge(line, room - 1), judge(line, room));
            assert_eq!(judged, (Reception::Wait, Reception::TurnAway), "{line:?}");
        }
    }

    #[test]
    fn unknown_diallers_prove_their_address_under_load() {
        let options = EndpointOptions { handshakes_max: 4, ..EndpointOptions::default() };
        let door = Door::new(Rc::new(options));
        for (taken, expected) in [(0, Reception::Wait), (2, Reception::Prove)] {
            door.places.taken.set(taken);
            assert_eq!(door.judge(false, Line::Brief, 0), expected, "{taken} under way");
            assert_eq!(door.judge(true, Line::Brief, 0), Reception::Wait);
        }
    }
}
