//! Schedules scan pages so that they do not starve point reads and writes.
//!
//! A page costs a worker about a hundred times as much as a small request, and one client can ask
//! for hundreds of pages at once. The worker therefore reads one page at a time, round-robin across
//! key sets. While other requests arrive, scans run on a duty cycle: a short time slice, and then a
//! pause several times as long, because sending and receiving a page takes longer than reading it.
//!
//! ```text
//!   scans:   |page page|                                       |page page|
//!   others:            | 8 x (time slice + average timer lag)  |           ...
//! ```
//!
//! That is the cycle under a heavy load. With fewer other requests, the pauses are shorter and the
//! pages larger, down to a pause that is as long as the time slice.
//!
//! A small page with no other page behind it costs about as much as a point read, and causes no
//! pause. Redis clients iterate in this way, with ten keys per page.
//!
//! Timer lag shows that the machine is short of CPU. It is a moving average at the scale of a
//! millisecond, unlike the worst-case stalls that `PeerTimeouts` tracks for failure detection.

use std::collections::VecDeque;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

/// The time slice of scans. Timers have a resolution of 1 ms, so a shorter slice would give other
/// requests more than their share.
const TIME_SLICE: Span = Span::from_micros(200);

/// The longest pause, as a multiple of the time that the pages took and of the timer lag. With a
/// factor of 1, reads at full speed take up to four times as long during a scan on two cores.
const PAUSE_FACTOR: u64 = 8;

/// The factor grows by one for this many other requests a second.
const REQUESTS_PER_FACTOR: u64 = 2_000;

/// The shortest period over which that rate is measured.
const LOAD_INTERVAL: Span = Span::from_millis(100);

const PAUSE_MAX: Span = Span::from_millis(50);

/// A page is charged at most this much time, because the process may have been suspended.
const PAGE_COST_MAX: Span = Span::from_millis(5);

/// The cost of encrypting and sending one byte. Reading a large value is free, as it is not copied.
const BYTE_COST: Span = Span(3);

/// The timer lag on an idle machine.
const IDLE_TIMER_LAG: Span = Span::from_micros(1_200);

/// After this many consecutive pages without another request, scans are no longer throttled.
const UNTHROTTLED_AFTER: u32 = 64;

/// The page size under a heavy load: other requests wait while a page is read and sent.
const THROTTLED_PAGE_BYTES: u32 = 48 << 10;

/// The limits of a small page.
const SMALL_PAGE_ROWS: usize = 16;
const SMALL_PAGE_BYTES: usize = 16 << 10;

/// The scan scheduler of one worker.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ScanScheduler {
    /// The key sets with queued pages, in round-robin order.
    queue: VecDeque<KeySet>,
    /// When the last page started, until its time has been charged.
    page_started: Option<Time>,
    /// Whether that page has been sent, and was small.
    is_page_small: bool,
    /// The used part of the current time slice.
    spent: Span,
    /// The end of the last pause.
    resume_at: Time,
    is_paused: bool,
    /// An exponentially weighted moving average.
    timer_lag: Span,
    consecutive_pages: u32,
    /// The other requests since this time. `None` before the first page.
    load: Option<(Time, u64)>,
    /// How far the pause factor is below `PAUSE_FACTOR`.
    relief: u64,
}

impl ScanScheduler {
    /// Whether a new page may bypass the queue.
    pub fn may_start(&self, now: Time) -> bool {
        self.queue.is_empty() && self.page_started.is_none() && self.resume_at <= now
    }

    fn is_throttled(&self) -> bool {
        self.consecutive_pages < UNTHROTTLED_AFTER
    }

    /// The size limit of the next page, given the configured `limit`.
    pub fn page_bytes(&self, limit: u32) -> u32 {
        let bytes = u64::from(THROTTLED_PAGE_BYTES) * PAUSE_FACTOR / self.pause_factor();
        if self.is_throttled() { limit.min(bytes as u32) } else { limit }
    }

    fn pause_factor(&self) -> u64 {
        PAUSE_FACTOR - self.relief
    }

    pub fn on_page_started(&mut self, now: Time) {
        let (since, requests) = *self.load.get_or_insert((now, 0));
        if now.since(since) >= LOAD_INTERVAL {
            let per_second = requests * 1_000 / now.since(since).as_millis();
            self.relief = PAUSE_FACTOR - (per_second / REQUESTS_PER_FACTOR).clamp(1, PAUSE_FACTOR);
            self.load = Some((now, 0));
        }
        self.page_started = Some(now);
        self.is_page_small = false;
        self.consecutive_pages = (self.consecutive_pages + 1).min(UNTHROTTLED_AFTER);
    }

    pub fn on_page_sent(&mut self, rows: usize, bytes: usize) {
        self.is_page_small = rows <= SMALL_PAGE_ROWS && bytes <= SMALL_PAGE_BYTES;
        self.spent = (self.spent + BYTE_COST.scaled(bytes as u64, 1)).min(PAGE_COST_MAX);
    }

    /// Records a point read or a write.
    #[inline]
    pub fn on_other_request(&mut self) {
        self.consecutive_pages = 0;
        if let Some((_, requests)) = &mut self.load {
            *requests += 1;
        }
    }

    /// Gives `set` a turn for one page.
    pub fn enqueue(&mut self, set: KeySet) {
        self.queue.push_back(set);
    }

    /// The key set whose turn it is, if a page may start now.
    pub fn next(&mut self, now: Time) -> Option<KeySet> {
        if let Some(started) = self.page_started.take() {
            self.spent = if self.is_page_small && self.queue.is_empty() {
                Span::ZERO
            } else {
                self.spent + now.since(started).min(PAGE_COST_MAX)
            };
            let factor = self.pause_factor();
            if self.spent >= TIME_SLICE.scaled(PAUSE_FACTOR, factor) && self.is_throttled() {
                let pause = self.spent.scaled(factor, 1) + self.timer_lag.scaled(factor, 1);
                self.resume_at = now + pause.min(PAUSE_MAX);
                self.spent = Span::ZERO;
                self.is_paused = true;
            }
        }
        if self.resume_at > now || self.queue.is_empty() {
            return None;
        }
        if std::mem::take(&mut self.is_paused) {
            let lag = now.since(self.resume_at + IDLE_TIMER_LAG).min(PAUSE_MAX);
            self.timer_lag = self.timer_lag.scaled(3, 4) + lag.scaled(1, 4);
        }
        self.queue.pop_front()
    }

    /// When `next` must be called.
    pub fn deadline(&self) -> Option<Time> {
        if self.page_started.is_some() {
            return Some(Time(0));
        }
        (!self.queue.is_empty()).then_some(self.resume_at)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: scans keep to their duty cycle while other requests arrive, and run freely otherwise.
    //! Method: a manually advanced clock.

    use super::*;

    const MS: u64 = 1_000_000;

    fn unthrottled() -> ScanScheduler {
        ScanScheduler { consecutive_pages: UNTHROTTLED_AFTER, ..ScanScheduler::default() }
    }

    /// Runs pages that take `cost` each until the time `until`, and returns their number.
    fn run(scans: &mut ScanScheduler, cost: u64, until: u64, has_other_requests: bool) -> u64 {
        let (mut now, mut count) = (Time(1), 0);
        while now.0 < until {
            if has_other_requests {
                scans.on_other_request();
            }
            if scans.queue.is_empty() {
                scans.enqueue(KeySet(0));
            }
            if scans.next(now).is_none() {
                now = scans.deadline().expect("a page is queued");
                continue;
            }
            scans.on_page_started(now);
            now = Time(now.0 + cost);
            count += 1;
        }
        count
    }

    #[test]
    fn timer_lag_lengthens_the_pauses() {
        let mut scans = ScanScheduler::default();
        let (mut now, mut pauses) = (Time(0), Vec::new());
        for _ in 0..20 {
            scans.on_page_started(now);
            scans.enqueue(KeySet(0));
            now += Span::from_millis(1);
            assert_eq!(scans.next(now), None);
            let due = scans.deadline().expect("a page is queued");
            pauses.push(due.since(now));
            now = due + Span::from_millis(4);
            assert_eq!(scans.next(now), Some(KeySet(0)));
            (0..1_000).for_each(|_| scans.on_other_request());
        }
        assert_eq!(pauses[0], Span::from_millis(8), "no lag has been measured yet");
        assert!(pauses[19] > Span::from_millis(25), "{pauses:?}");
    }

    #[test]
    fn throttled_scans_use_a_ninth_of_the_time() {
        let count = run(&mut ScanScheduler::default(), MS / 10, 90 * MS, true);
        assert!((90..=110).contains(&count), "{count}");
    }

    #[test]
    fn the_share_of_scans_follows_the_rate_of_other_requests() {
        let pages_per_second = |requests_per_ms: u64| {
            let (mut scans, mut pages) = (ScanScheduler::default(), 0);
            for now in (0..2_000).map(|ms| Time(ms * MS)) {
                (0..requests_per_ms).for_each(|_| scans.on_other_request());
                if scans.queue.is_empty() {
                    scans.enqueue(KeySet(0));
                }
                // A page takes one millisecond.
                if scans.next(now).is_some() {
                    scans.on_page_started(now);
                    pages += u64::from(now.0 >= 1_000 * MS);
                }
            }
            (pages, scans.page_bytes(256 << 10) >> 10)
        };
        assert_eq!([2, 8, 50].map(pages_per_second), [(500, 256), (200, 96), (111, 48)]);
    }

    #[test]
    fn scans_without_other_requests_are_not_throttled() {
        let count = run(&mut unthrottled(), MS / 10, 100 * MS, false);
        assert!((900..=1_000).contains(&count), "{count}");
    }

    #[test]
    fn the_cost_of_a_page_is_capped_when_the_process_is_suspended() {
        let mut scans = ScanScheduler::default();
        scans.on_page_started(Time(0));
        scans.enqueue(KeySet(3));
        assert_eq!(scans.next(Time(10_000 * MS)), None);
        let due = scans.deadline().expect("a page is queued");
        assert_eq!(due, Time(10_000 * MS) + PAGE_COST_MAX.scaled(PAUSE_FACTOR, 1));
        assert_eq!(scans.next(due), Some(KeySet(3)));
    }

    #[test]
    fn a_large_page_is_charged_for_its_bytes() {
        let mut scans = ScanScheduler::default();
        scans.on_page_started(Time(0));
        scans.on_page_sent(1, 1_000_000);
        scans.enqueue(KeySet(3));
        assert_eq!(scans.next(Time(0)), None);
        assert_eq!(scans.deadline(), Some(Time(24 * MS)));
    }

    #[test]
    fn only_a_small_page_with_none_behind_it_causes_no_pause() {
        for (rows, has_next, pauses) in [(10, false, false), (10, true, true), (100, false, true)] {
            let mut scans = ScanScheduler::default();
            scans.on_page_started(Time(0));
            scans.on_page_sent(rows, 200);
            if has_next {
                scans.enqueue(KeySet(3));
            }
            assert_eq!(scans.next(Time(MS)), None);
            assert_eq!(scans.resume_at > Time(MS), pauses, "{rows} rows");
        }
    }

    #[test]
    fn throttled_pages_are_small() {
        let mut scans = unthrottled();
        assert_eq!(scans.page_bytes(1 << 20), 1 << 20);
        scans.on_other_request();
        assert_eq!((scans.page_bytes(1 << 20), scans.page_bytes(9)), (THROTTLED_PAGE_BYTES, 9));
    }
}
