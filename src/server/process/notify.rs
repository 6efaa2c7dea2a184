//! Notifies a service manager with the `sd_notify(3)` protocol.
//!
//! Datagrams with `NAME=value` lines are sent to the socket in `NOTIFY_SOCKET`, if that is set. A
//! watchdog keep-alive is sent only if every event loop has made progress since the last one, so
//! that the manager restarts a process with a stuck thread.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// The variables that a service manager sets. Child processes must not inherit them.
pub const ENVIRONMENT: [&str; 3] = [SOCKET, WATCHDOG, WATCHDOG_PID];
const SOCKET: &str = "NOTIFY_SOCKET";
const WATCHDOG: &str = "WATCHDOG_USEC";
const WATCHDOG_PID: &str = "WATCHDOG_PID";

/// The send timeout for a notification that is sent only once.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval of watchdog keep-alives in `alive_during`.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports that the process is ready.
pub fn ready() {
    notify("READY=1");
}

/// Sends watchdog keep-alives until `wait` returns.
///
/// # Errors
/// A thread cannot be started.
pub fn alive_during<T>(wait: impl FnOnce() -> T) -> std::io::Result<T> {
    let (_waiting, done) = mpsc::channel::<()>();
    std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
        notify("WATCHDOG=1");
        while done.recv_timeout(ALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            notify("WATCHDOG=1");
        }
    })?;
    Ok(wait())
}

/// Reports that the process is shutting down gracefully.
pub fn stopping() {
    notify("STOPPING=1");
}

/// Sets the text that `systemctl status` shows.
pub fn status(message: &str) {
    notify(&format!("STATUS={message}"));
}

/// Whether this process's children may be killed when it exits, as for a systemd service or PID 1
/// of a container.
#[must_use]
pub fn children_are_killed_on_exit() -> bool {
    let own = std::process::id();
    own == 1 || env::var("SYSTEMD_EXEC_PID").is_ok_and(|it| it.parse() == Ok(own))
}

fn socket() -> Option<OsString> {
    env::var_os(SOCKET).filter(|it| !it.is_empty())
}

fn notify(message: &str) {
    let Some(socket) = socket() else { return };
    if let Err(error) = send(&socket, message, SEND_TIMEOUT) {
        tracing::warn!(
            "cannot notify the service manager at {} of {message}: {error}",
            socket.display()
        );
    }
}

/// Sends `message`. A zero `timeout` makes the call non-blocking.
pub(super) fn send(socket: &OsStr, message: &str, timeout: Duration) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let from = UnixDatagram::unbound()?;
    if timeout.is_zero() {
        from.set_nonblocking(true)?;
    } else {
        from.set_write_timeout(Some(timeout))?;
    }
    from.send_to_addr(message.as_bytes(), &address).map(drop)
}

/// The state of an event loop: whether it has made progress since the last keep-alive.
const STALLED: u8 = 0;
const PROGRESSED: u8 = 1;
/// The loop has not started or has exited, so no progress is expected.
const INACTIVE: u8 = 2;

/// Monitors a process's event loops, and sends keep-alives while all of them make progress.
#[derive(Clone, Debug)]
pub struct Watchdog {
    loops: Arc<[AtomicU8]>,
    /// The manager's watchdog timeout, or `None` if the watchdog is disabled.
    interval: Option<Duration>,
}

impl Watchdog {
    /// Creates a watchdog for `count` inactive loops, with the timeout from the environment.
    #[must_use]
    pub fn new(count: usize) -> Watchdog {
        let for_other = |it: String| it.parse() != Ok(std::process::id());
        let interval = env::var(WATCHDOG).ok().and_then(|it| it.parse::<u64>().ok());
        let interval = interval.filter(|_| !env::var(WATCHDOG_PID).is_ok_and(for_other));
        Watchdog::every(count, interval.filter(|&it| it > 0).map(Duration::from_micros))
    }

    pub(super) fn every(count: usize, interval: Option<Duration>) -> Watchdog {
        Watchdog { loops: (0..count).map(|_| AtomicU8::new(INACTIVE)).collect(), interval }
    }

    /// Periodically records progress for loop `number`, on which it must run. The loop becomes
    /// inactive when the future is dropped.
    pub async fn follow(self, number: usize) {
        let Some(interval) = self.interval else { return };
        let guard = self.enter_loop(number);
        loop {
            guard.record_progress();
            tokio::time::sleep(interval / 8).await;
        }
    }

    /// A guard through which loop `number` records its progress.
    pub(super) fn enter_loop(&self, number: usize) -> WatchdogLoopGuard<'_> {
        WatchdogLoopGuard(&self.loops[number])
    }

    /// Sends keep-alives whenever all loops have made progress. Never returns.
    pub async fn feed(self) {
        let Some(interval) = self.interval else { return std::future::pending().await };
        loop {
            if let Some(socket) = socket().filter(|_| self.all_progressed())
                && let Err(error) = send(&socket, "WATCHDOG=1", Duration::ZERO)
            {
                tracing::debug!("cannot send the watchdog keep-alive: {error}");
            }
            tokio::time::sleep(interval / 3).await;
        }
    }

    /// Whether every active loop has made progress since this last returned true.
    pub(super) fn all_progressed(&self) -> bool {
        if self.loops.iter().any(|it| it.load(Ordering::Relaxed) == STALLED) {
            return false;
        }
        for it in self.loops.iter() {
            // A loop that has just become inactive stays inactive.
            let _ = it.compare_exchange(PROGRESSED, STALLED, Ordering::Relaxed, Ordering::Relaxed);
        }
        true
    }
}

/// Marks its loop as inactive when dropped.
pub(super) struct WatchdogLoopGuard<'a>(&'a AtomicU8);

impl WatchdogLoopGuard<'_> {
    pub(super) fn record_progress(&self) {
        self.0.store(PROGRESSED, Ordering::Relaxed);
    }
}

impl Drop for WatchdogLoopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(INACTIVE, Ordering::Relaxed);
    }
}
