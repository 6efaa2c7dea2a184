//! The only module that reads the operating system's clocks.
//!
//! Leases are measured on CLOCK_BOOTTIME, which is monotonic. Unlike CLOCK_MONOTONIC, it also
//! counts the time during which the machine is suspended, so a primary that resumes knows that its
//! leases have expired.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};
#[cfg(feature = "hooks")]
use std::{cell::Cell, marker::PhantomData, rc::Rc};

use rustix::time::{ClockId, clock_gettime};
use tandem_protocol::time::Time;
use time::OffsetDateTime;

/// The monotonic local time that the state machines use.
#[must_use]
pub fn now() -> Time {
    #[cfg(feature = "hooks")]
    if let Some(time) = virtual_now() {
        return time;
    }
    #[expect(clippy::disallowed_methods, reason = "this is the one place that reads it")]
    let reading = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(reading.tv_sec).expect("the time since boot is positive");
    let nanoseconds = u64::try_from(reading.tv_nsec).expect("a fraction of a second is positive");
    Time(seconds * 1_000_000_000 + nanoseconds)
}

/// The CPU time that the calling thread has used. In virtual time, work takes none.
#[must_use]
pub fn thread_time() -> Duration {
    #[cfg(feature = "hooks")]
    if virtual_now().is_some() {
        return Duration::ZERO;
    }
    #[expect(clippy::disallowed_methods, reason = "this is the one place that reads it")]
    let reading = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(reading).expect("processor time is positive")
}

/// Lets other threads read the CPU time of the thread that has created it.
pub struct ThreadClock(Option<PathBuf>);

impl ThreadClock {
    #[must_use]
    pub fn of_current_thread() -> ThreadClock {
        ThreadClock(std::fs::canonicalize("/proc/thread-self/schedstat").ok())
    }

    /// `None` if the thread has ended, or the kernel does not report the time.
    #[must_use]
    pub fn read(&self) -> Option<Duration> {
        let statistics = std::fs::read_to_string(self.0.as_ref()?).ok()?;
        Some(Duration::from_nanos(statistics.split(' ').next()?.parse().ok()?))
    }
}

/// The wall clock in UTC, for messages and certificate validity. It may step in either direction,
/// and the protocol never depends on it.
#[must_use]
pub fn wall_clock() -> OffsetDateTime {
    #[cfg(feature = "hooks")]
    if let Some(time) = virtual_now() {
        let since_1970 = Duration::from_millis(wall_ahead_ms()) + Duration::from_nanos(time.0);
        return OffsetDateTime::UNIX_EPOCH + since_1970;
    }
    #[expect(clippy::disallowed_methods, reason = "this is the one place that reads it")]
    let reading = SystemTime::now();
    reading.into()
}

/// Unix time minus `now`, in milliseconds.
#[must_use]
pub fn wall_ahead_ms() -> u64 {
    #[cfg(feature = "hooks")]
    if virtual_now().is_some() {
        return 1_795_000_000_000;
    }
    let wall = wall_clock().unix_timestamp_nanos() / 1_000_000;
    u64::try_from(wall).unwrap_or(0).saturating_sub(now().0 / 1_000_000)
}

/// Test builds only: while this guard exists, the thread's clock is its Tokio runtime's clock,
/// which can be paused.
#[cfg(feature = "hooks")]
pub struct VirtualClockGuard(PhantomData<Rc<()>>);

#[cfg(feature = "hooks")]
thread_local! {
    /// The start of virtual time on this thread, or `None` if the thread uses the kernel's clock.
    static VIRTUAL_START: Cell<Option<tokio::time::Instant>> = const { Cell::new(None) };

    /// See `LentClock`.
    static BORROWED_TIME: Cell<Option<Time>> = const { Cell::new(None) };
}

/// The virtual time of a thread, for another thread that works on its behalf. Outside of the
/// simulator it is empty, and all threads have the same clock anyway.
#[derive(Clone, Copy)]
pub struct LentClock(#[cfg(feature = "hooks")] Option<Time>);

impl LentClock {
    #[must_use]
    pub fn of_current_thread() -> LentClock {
        LentClock(
            #[cfg(feature = "hooks")]
            virtual_now(),
        )
    }

    /// The calling thread's clock shows this time, until it adopts another.
    pub fn adopt(self) {
        #[cfg(feature = "hooks")]
        BORROWED_TIME.set(self.0);
    }
}

#[cfg(feature = "hooks")]
impl VirtualClockGuard {
    /// Starts virtual time at one hour after boot. Must be called within a Tokio runtime.
    #[must_use]
    pub fn begin() -> VirtualClockGuard {
        VIRTUAL_START.set(Some(runtime_now()));
        VirtualClockGuard(PhantomData)
    }
}

#[cfg(feature = "hooks")]
impl Drop for VirtualClockGuard {
    fn drop(&mut self) {
        VIRTUAL_START.set(None);
    }
}

/// Whether the thread runs in the simulator's virtual time.
#[must_use]
pub fn is_virtual() -> bool {
    #[cfg(feature = "hooks")]
    return VIRTUAL_START.get().is_some();
    #[cfg(not(feature = "hooks"))]
    false
}

#[cfg(feature = "hooks")]
fn virtual_now() -> Option<Time> {
    // A thread without virtual time may be running its destructors, when Tokio's clock panics.
    let Some(start) = VIRTUAL_START.get() else { return BORROWED_TIME.get() };
    let passed = runtime_now().duration_since(start);
    let passed = u64::try_from(passed.as_nanos()).expect("tests end within centuries");
    Some(Time(3_600_000_000_000 + passed))
}

#[cfg(feature = "hooks")]
fn runtime_now() -> tokio::time::Instant {
    #[expect(clippy::disallowed_methods, reason = "this is the one place that reads it")]
    tokio::time::Instant::now()
}

#[cfg(test)]
mod tests {
    //! Goal: the local clock is the kernel's CLOCK_BOOTTIME in nanoseconds, and is monotonic.
    //! Method: a reading must lie between two readings of /proc/uptime, which has a resolution of
    //! 10 ms.

    use super::*;

    fn uptime() -> f64 {
        let text = std::fs::read_to_string("/proc/uptime").expect("/proc is mounted");
        text.split(' ').next().and_then(|first| first.parse().ok()).expect("seconds since boot")
    }

    #[test]
    fn the_clock_is_the_time_since_boot() {
        let before = uptime();
        let reading = now().0 as f64 / 1e9;
        let after = uptime();
        assert!(before <= reading && reading <= after + 0.01, "{before} {reading} {after}");
    }

    #[test]
    fn the_clock_never_goes_back() {
        let readings: Vec<Time> = (0..1000).map(|_| now()).collect();
        assert!(readings.is_sorted());
        assert!(readings.first() < readings.last(), "the clock does not advance");
    }

    #[test]
    fn the_wall_clock_is_this_century() {
        assert!((2020..2100).contains(&wall_clock().year()));
    }
}
