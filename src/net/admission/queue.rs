//! Admission: decides when a handshake begins. Handshakes under way are finished first, and other
//! diallers wait before any cryptography is done for them.
//!
//! All clients dial a restarted server at once. It has a few handshakes under way at a time, beside
//! its other work. The others wait in three lines:
//!
//! | line | diallers | order | wait for at most |
//! |---|---|---|---|
//! | known | other servers; they go first, beyond the limit of handshakes | arrival | 0.7 s |
//! | brief | those that expect an answer at once; only `BRIEF_MAX` may wait | arrival | 0.7 s |
//! | patient | those that know of a crowd | the longest wait of a client | 14 s |
//!
//! The brief and the patient line take turns, so that a new client does not wait for a crowd that
//! returns. A dialler that waits too long, or finds its line full, is refused, and dials again
//! later. Each dial costs both sides, also one that is refused, so a crowd should wait rather than
//! dial again and again.
//!
//! A proof of the address (QUIC's retry) costs a round trip too. It is demanded when handshakes do
//! not end, or the lines are very long: both happen under packets with forged senders.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quinn::Incoming;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tokio::sync::Notify;

use crate::admission::dial_mode::Patience;
use crate::endpoint::EndpointOptions;

/// The longest wait of a dialler in its line: shorter than `Patience::answer_max`, because a
/// handshake with a dialler that gave up is wasted work.
const WAIT_MAX: [Span; LINES] =
    [Span::from_millis(700), Span::from_millis(700), Span::from_millis(14_000)];

/// Brief diallers that may wait: about as many as a server admits in 0.7 s.
const BRIEF_MAX: usize = 64;

/// The same while a crowd waits. Most of them belong to it, and learn that only from a refusal.
const BRIEF_MAX_IN_CROWD: usize = 4;

/// Patient diallers that begin for each brief one.
const PATIENT_TURNS: usize = 3;

/// Once one connection in this many waits in a line, diallers must prove their address.
const UNPROVEN_SHARE: usize = 8;

/// More diallers than this, under way and waiting, are a crowd.
const CROWDED: usize = 32;

/// No client's handshake begins while so many are under way: more would only make each of them
/// slower.
const WINDOW: usize = 32;

/// A handshake counts for the window this long, so that diallers that are slow or gone do not hold
/// up the others.
const WINDOW_TIME: Span = Span::from_millis(250);

/// Interval at which waiting diallers are looked at.
const LOOK: Duration = Duration::from_millis(20);

/// One connection in this many is reserved for known diallers.
const KEPT_SHARE: usize = 64;

/// Handshakes under way that the other side began.
#[derive(Default)]
pub(crate) struct Places {
    /// When each began, in order.
    begun: RefCell<Vec<Time>>,
    freed: Notify,
}

/// One of the handshakes under way; it ends when this is dropped.
pub(crate) struct Place {
    places: Rc<Places>,
    begun: Time,
    /// So many dial that answers are late rather than lost.
    pub(crate) is_crowded: bool,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut begun = self.places.begun.borrow_mut();
        if let Ok(index) = begun.binary_search(&self.begun) {
            begun.remove(index);
        }
        self.places.freed.notify_one();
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
    incoming: Box<Incoming>,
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
pub(crate) struct Door {
    options: Rc<EndpointOptions>,
    places: Rc<Places>,
    /// By `Line`, each by the time since which its client waits, and by arrival.
    lines: [BTreeMap<(i64, u64), Waiting>; LINES],
    arrivals: u64,
    /// When the lines were last searched for diallers that waited too long.
    searched: Time,
    /// Diallers that were admitted since the last brief one.
    patient_turns: usize,
}

impl Door {
    pub(crate) fn new(options: Rc<EndpointOptions>) -> Door {
        let (places, lines) = (Rc::default(), Default::default());
        Door { options, places, lines, arrivals: 0, searched: Time(0), patient_turns: 0 }
    }

    /// Receives a dialler while `open` connections are open; false = it was refused.
    pub(crate) fn receive(&mut self, incoming: Incoming, known: bool, open: usize) -> bool {
        let (line, waited) = match Patience::of(&incoming) {
            _ if known => (Line::Known, Span::ZERO),
            Patience::Brief => (Line::Brief, Span::ZERO),
            Patience::Long { waited } => (Line::Patient, waited),
        };
        match self.judge(is_proven(&incoming), line, open) {
            Reception::TurnAway => {
                incoming.refuse();
                return false;
            }
            // This fails only if no retry is possible, which was checked above.
            Reception::Prove => drop(incoming.retry()),
            Reception::Wait => {
                let since = clock::now();
                self.arrivals += 1;
                let place = (since.0.cast_signed() - waited.0.cast_signed(), self.arrivals);
                self.lines[line as usize]
                    .insert(place, Waiting { incoming: Box::new(incoming), since });
            }
        }
        true
    }

    fn judge(&self, proven: bool, line: Line, open: usize) -> Reception {
        let connections_max = self.options.connections_max;
        let kept = if line == Line::Known { 0 } else { connections_max / KEPT_SHARE };
        let waiting = self.waiting();
        // Every dialler that waits will be a connection.
        if open + waiting >= connections_max - kept {
            return Reception::TurnAway;
        }
        let [_, brief, patient] = self.lines.each_ref().map(BTreeMap::len);
        let brief_max = if patient > CROWDED { BRIEF_MAX_IN_CROWD } else { BRIEF_MAX };
        if line == Line::Brief && brief >= brief_max {
            return Reception::TurnAway;
        }
        let needs_proof = self.is_stalled() || waiting >= connections_max / UNPROVEN_SHARE;
        if needs_proof && !proven { Reception::Prove } else { Reception::Wait }
    }

    /// Whether many handshakes have begun and do not end.
    fn is_stalled(&self) -> bool {
        self.under_way() >= self.options.handshakes_max / 2
    }

    /// The next dialler whose handshake may begin, if the limit allows one.
    pub(crate) fn next(&mut self) -> Option<(Incoming, Place)> {
        loop {
            let line = self.next_line()?;
            let (_, first) = self.lines[line as usize].pop_first()?;
            if self.is_stalled() && !is_proven(&first.incoming) {
                // A real dialler comes again, and tells its wait.
                drop(first.incoming.retry());
                continue;
            }
            self.patient_turns = if line == Line::Brief { 0 } else { self.patient_turns + 1 };
            let (places, begun) = (self.places.clone(), clock::now());
            places.begun.borrow_mut().push(begun);
            let is_crowded = self.under_way() + self.waiting() > CROWDED;
            return Some((*first.incoming, Place { places, begun, is_crowded }));
        }
    }

    fn under_way(&self) -> usize {
        self.places.begun.borrow().len()
    }

    fn waiting(&self) -> usize {
        self.lines.iter().map(BTreeMap::len).sum()
    }

    /// The line whose first dialler is next.
    fn next_line(&self) -> Option<Line> {
        let waits = |line: &Line| !self.lines[*line as usize].is_empty();
        if waits(&Line::Known) {
            return Some(Line::Known);
        }
        let order = match self.patient_turns >= PATIENT_TURNS {
            true => [Line::Brief, Line::Patient],
            false => [Line::Patient, Line::Brief],
        };
        order.into_iter().find(waits).filter(|_| self.has_room())
    }

    fn has_room(&self) -> bool {
        let (now, begun) = (clock::now(), self.places.begun.borrow());
        let recent = begun.iter().rev().take_while(|it| now.since(**it) < WINDOW_TIME);
        begun.len() < self.options.handshakes_max && recent.count() < WINDOW
    }

    /// Refuses the diallers that waited too long, and returns how many.
    pub(crate) fn turn_away(&mut self) -> u64 {
        let now = clock::now();
        if now.since(self.searched) < LOOK.into() {
            return 0;
        }
        self.searched = now;
        let mut count = 0;
        for (line, wait_max) in self.lines.iter_mut().zip(WAIT_MAX) {
            for (_, late) in line.extract_if(.., |_, it| now.since(it.since) > wait_max) {
                late.incoming.refuse();
                count += 1;
            }
        }
        count
    }

    /// Waits until a handshake may begin, if the endpoint is `ready`, or a dialler waited too long.
    pub(crate) async fn change(&self, ready: bool) {
        if self.lines.iter().all(BTreeMap::is_empty) {
            return std::future::pending().await;
        }
        if !(ready && self.next_line().is_some()) {
            // Either outcome is a reason to look again.
            let _ = tokio::time::timeout(LOOK, self.places.freed.notified()).await;
        }
    }
}

fn is_proven(incoming: &Incoming) -> bool {
    incoming.remote_address_validated() || !incoming.may_retry()
}

#[cfg(test)]
mod tests {
    //! Goal: known diallers get a connection where others find the limit reached, and unknown
    //! addresses are proven while handshakes do not end.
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
        for (line, writable) in [(Line::Brief, 126), (Line::Patient, 126), (Line::Known, 128)] {
            let judged = (judge(line, writable - 1), judge(line, writable));
            assert_eq!(judged, (Reception::Wait, Reception::TurnAway), "{line:?}");
        }
    }

    #[test]
    fn unknown_diallers_prove_their_address_under_load() {
        let options = EndpointOptions { handshakes_max: 4, ..EndpointOptions::default() };
        let door = Door::new(Rc::new(options));
        for (taken, expected) in [(0, Reception::Wait), (2, Reception::Prove)] {
            door.places.begun.replace(vec![Time(0); taken]);
            assert_eq!(door.judge(false, Line::Brief, 0), expected, "{taken} under way");
            assert_eq!(door.judge(true, Line::Brief, 0), Reception::Wait);
        }
    }
}
