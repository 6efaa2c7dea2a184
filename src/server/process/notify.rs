//! Reports to a service manager, by the protocol of `sd_notify(3)`.
//!
//! Datagrams with `NAME=value` lines are sent to the socket that `NOTIFY_SOCKET` names. Without
//! that variable nothing is sent. The watchdog is fed only if every loop of the process has turned
//! since the last time, so that the manager restarts a process with a stuck thread.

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

/// Variables that a manager sets for its services. They mean nothing to the processes that those
/// start.
pub(super) const ENVIRONMENT: [&str; 3] = [SOCKET, WATCHDOG, WATCHDOG_PID];
const SOCKET: &str = "NOTIFY_SOCKET";
const WATCHDOG: &str = "WATCHDOG_USEC";
const WATCHDOG_PID: &str = "WATCHDOG_PID";

/// How long to wait until a manager has room for a message that is sent only once.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// How often `alive_during` feeds the watchdog.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports that the process is ready.
pub fn ready() {
    notify("READY=1");
}

/// Feeds the watchdog of a process that only waits, until `wait` returns.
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

/// Reports that the process stops on purpose.
pub fn stopping() {
    notify("STOPPING=1");
}

/// Sets the text that `systemctl status` shows.
pub fn status(message: &str) {
    notify(&format!("STATUS={message}"));
}

/// Whether the manager of this process may end its child processes together with it. That is so for
/// a service of systemd, and for the first process of a container.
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

/// Sends `words`. If `patience` is zero, this does not block.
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

/// The state of a loop: whether it has turned since the watchdog was fed.
const STALLED: u8 = 0;
const PROGRESSED: u8 = 1;
/// The loop has not begun or has ended, so it is not expected to turn.
const INACTIVE: u8 = 2;

/// The loops of a process, by number. The watchdog is fed while they turn.
#[derive(Clone, Debug)]
pub struct Watchdog {
    loops: Arc<[AtomicU8]>,
    /// The interval in which the manager expects a message; none if it expects no messages.
    interval: Option<Duration>,
}

impl Watchdog {
    /// Creates a watchdog over `count` loops that have not begun, with the interval from the
    /// environment.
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

    /// Runs within loop `number` and reports for ever that it turns. The loop is at rest once this
    /// is dropped.
    pub async fn follow(self, number: usize) {
        let Some(interval) = self.interval else { return };
        let guard = self.enter_loop(number);
        loop {
            guard.record_progress();
            tokio::time::sleep(interval / 8).await;
        }
    }

    /// Reports that loop `number` turns, and is expected to from here on.
    pub(super) fn enter_loop(&self, number: usize) -> LoopGuard<'_> {
        LoopGuard(&self.loops[number])
    }

    /// Feeds the watchdog for ever, while all loops turn.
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

    /// Whether every loop has turned since this last returned true.
    pub(super) fn all_progressed(&self) -> bool {
        if self.loops.iter().any(|it| it.load(Ordering::Relaxed) == STALLED) {
            return false;
        }
        for it in self.loops.iter() {
            // A loop that comes to rest meanwhile stays at rest.
            let _ = it.compare_exchange(PROGRESSED, STALLED, Ordering::Relaxed, Ordering::Relaxed);
        }
        true
    }
}

/// A loop that turns until this is dropped.
pub(super) struct LoopGuard<'a>(&'a AtomicU8);

impl LoopGuard<'_> {
    pub(super) fn record_progress(&self) {
        self.0.store(PROGRESSED, Ordering::Relaxed);
    }
}

impl Drop for LoopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(INACTIVE, Ordering::Relaxed);
    }
}
