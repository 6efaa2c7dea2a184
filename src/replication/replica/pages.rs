//! Pages of scans take turns with other requests.
//!
//! A page costs a worker a hundred times as much as a small read or write, and one client may ask
//! for hundreds of them at once. So a worker reads one page at a time, in the order of their key
//! sets. While other requests come, it leaves them several times as much time as the pages took,
//! because sending and receiving a page takes the machine longer than reading it. It leaves them
//! more if the machine is busy: this worker's own timer is late then, and other requests wait as
//! long.
//!
//! ```text
//!   pages:  |page page|                                     |page page|
//!   others:           |several times as much, and more if busy        |  ...
//! ```

use std::collections::VecDeque;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

/// Pages may take this long before others have their turn. Timers are no more exact than 1 ms, so a
/// shorter turn would leave the others more than their share.
const TURN: Span = Span::from_micros(200);

/// Others have this many times the time that the pages took. With 1, other reads wait up to four
/// times as long beside a scan on two cores.
const OTHERS_TIMES: u64 = 8;

/// A page counts for no longer than this: the process may have been stopped meanwhile.
const PAGE_MAX: Span = Span::from_millis(5);

/// What it takes to encrypt and send one byte of a page. A large value is read in no time, because
/// it is not copied.
const BYTE: Span = Span(3);

/// A timer may be this late on a machine with time to spare.
const TIMER: Span = Span::from_micros(1_200);

/// Pages wait for this many times their timers' lateness, and no longer than `PAUSE_MAX`.
const LATE_TIMES: u64 = 8;
const PAUSE_MAX: Span = Span::from_millis(50);

/// After this many pages without another request, pages have all the time.
const ALONE: u32 = 64;

/// The size of a page while other requests come, which wait until it is read and sent.
const SHARED_BYTES_MAX: u32 = 48 << 10;

/// The pages that a worker has to read.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Pages {
    /// Key sets with pages that wait, in turn.
    waiting: VecDeque<KeySet>,
    /// When the last page began, until the time that it took is known.
    begun: Option<Time>,
    /// The time that the pages of this turn took.
    spent: Span,
    /// The next page begins no sooner.
    due: Time,
    /// Pages wait for the end of a pause.
    pauses: bool,
    /// How late its timer is, on average.
    late: Span,
    /// Pages since the last other request.
    alone: u32,
}

impl Pages {
    /// Whether a page can begin at once, before those that wait.
    #[must_use]
    pub fn may_begin(&self, now: Time) -> bool {
        self.waiting.is_empty() && self.begun.is_none() && self.due <= now
    }

    /// The most bytes of the next page, where `limit` is that of all pages.
    #[must_use]
    pub fn bytes_max(&self, limit: u32) -> u32 {
        if self.alone < ALONE { limit.min(SHARED_BYTES_MAX) } else { limit }
    }

    /// Notes that a page begins.
    pub fn begin(&mut self, now: Time) {
        self.begun = Some(now);
        self.alone = (self.alone + 1).min(ALONE);
    }

    /// Notes that a page of so many bytes is sent.
    pub fn sent(&mut self, bytes: usize) {
        self.spent = (self.spent + BYTE.scaled(bytes as u64, 1)).min(PAGE_MAX);
    }

    /// Notes a request for something else.
    #[inline]
    pub fn other_came(&mut self) {
        self.alone = 0;
    }

    /// A key set has pages that wait. One of them is read before it has to say so again.
    pub fn wait(&mut self, set: KeySet) {
        self.waiting.push_back(set);
    }

    /// The key set whose page is next, if a page may begin now.
    pub fn next(&mut self, now: Time) -> Option<KeySet> {
        if let Some(begun) = self.begun.take() {
            self.spent = self.spent + now.since(begun).min(PAGE_MAX);
            if self.spent >= TURN && self.alone < ALONE {
                self.due = now
                    + (self.spent.scaled(OTHERS_TIMES, 1) + self.late.scaled(LATE_TIMES, 1))
                        .min(PAUSE_MAX);
                self.spent = Span::ZERO;
                self.pauses = true;
            }
        }
        if self.due > now || self.waiting.is_empty() {
            return None;
        }
        if std::mem::take(&mut self.pauses) {
            let late = now.since(self.due + TIMER).min(PAUSE_MAX);
            self.late = self.late.scaled(3, 4) + late.scaled(1, 4);
        }
        self.waiting.pop_front()
    }

    /// When `next` has to be called, if it has to.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        if self.begun.is_some() {
            return Some(Time(0));
        }
        (!self.waiting.is_empty()).then_some(self.due)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: pages leave others as much time as they take, and have all of it when they are alone.
    //! Method: a clock that the test moves.

    use super::*;

    #[test]
    fn pages_leave_a_busy_machine_to_others() {
        let mut pages = Pages::default();
        let (mut now, mut pauses) = (Time(0), Vec::new());
        for _ in 0..20 {
            pages.begin(now);
            pages.wait(KeySet(0));
            now += Span::from_millis(1);
            assert_eq!(pages.next(now), None);
            let due = pages.deadline().expect("a page waits");
            pauses.push(due.since(now));
            now = due + Span::from_millis(4);
            assert_eq!(pages.next(now), Some(KeySet(0)));
            pages.other_came();
        }
        assert_eq!(pauses[0], Span::from_millis(8), "nothing is known of the machine yet");
        assert!(pauses[19] > Span::from_millis(25), "{pauses:?}");
    }

    const MS: u64 = 1_000_000;

    /// Reads one page that takes `span`, as often as one may begin, until `until`.
    fn read(pages: &mut Pages, span: u64, until: u64, has_others: bool) -> u64 {
        let (mut now, mut count) = (Time(1), 0);
        while now.0 < until {
            if has_others {
                pages.other_came();
            }
            if pages.waiting.is_empty() {
                pages.wait(KeySet(0));
            }
            let Some(_) = pages.next(now) else {
                now = pages.deadline().expect("a page waits");
                continue;
            };
            pages.begin(now);
            now = Time(now.0 + span);
            count += 1;
        }
        count
    }

    #[test]
    fn others_have_their_share_of_the_time() {
        let count = read(&mut Pages::default(), MS / 10, 90 * MS, true);
        assert!((90..=110).contains(&count), "{count}");
    }

    #[test]
    fn pages_alone_have_all_of_it() {
        let mut pages = Pages { alone: ALONE, ..Pages::default() };
        let count = read(&mut pages, MS / 10, 100 * MS, false);
        assert!((900..=1_000).contains(&count), "{count}");
    }

    #[test]
    fn a_stop_of_the_process_counts_little() {
        let mut pages = Pages::default();
        pages.begin(Time(0));
        pages.wait(KeySet(3));
        assert_eq!(pages.next(Time(10_000 * MS)), None);
        let due = pages.deadline().expect("a page waits");
        assert_eq!(due, Time(10_000 * MS) + PAGE_MAX.scaled(OTHERS_TIMES, 1));
        assert_eq!(pages.next(due), Some(KeySet(3)));
    }

    #[test]
    fn a_large_page_counts_although_it_is_read_at_once() {
        let mut pages = Pages::default();
        pages.begin(Time(0));
        pages.sent(1_000_000);
        pages.wait(KeySet(3));
        assert_eq!(pages.next(Time(0)), None);
        assert_eq!(pages.deadline(), Some(Time(24 * MS)));
    }

    #[test]
    fn pages_are_small_while_others_come() {
        let mut pages = Pages { alone: ALONE, ..Pages::default() };
        assert_eq!(pages.bytes_max(1 << 20), 1 << 20);
        pages.other_came();
        assert_eq!((pages.bytes_max(1 << 20), pages.bytes_max(9)), (SHARED_BYTES_MAX, 9));
    }
}
