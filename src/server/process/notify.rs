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
pub(super) const ENVIRONMENT: [&str; 3] = [SOCKET, WATCHDOG, WATCHDOG_OF];
const SOCKET: &str = "NOTIFY_SOCKET";
const WATCHDOG: &str = "WATCHDOG_USEC";
const WATCHDOG_OF: &str = "WATCHDOG_PID";

/// How long to wait until a manager has room for a message that is sent only once.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often `alive_during` feeds the watchdog.
const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports that the process is ready.
pub fn ready() {
    tell("READY=1");
}

/// Feeds the watchdog of a process that only waits, until `wait` returns.
///
/// # Errors
/// A thread cannot be started.
pub fn alive_during<T>(wait: impl FnOnce() -> T) -> std::io::Result<T> {
    let (_waiting, done) = mpsc::channel::<()>();
    std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
        tell("WATCHDOG=1");
        while done.recv_timeout(ALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            tell("WATCHDOG=1");
        }
    })?;
    Ok(wait())
}

/// Reports that the process stops on purpose.
pub fn stopping() {
    tell("STOPPING=1");
}

/// Sets the text that `systemctl status` shows.
pub fn status(words: &str) {
    tell(&format!("STATUS={words}"));
}

/// Whether the manager of this process may end its child processes together with it. That is so for
/// a service of systemd, and for the first process of a container.
#[must_use]
pub fn ends_with_children() -> bool {
    let own = std::process::id();
    own == 1 || env::var("SYSTEMD_EXEC_PID").is_ok_and(|it| it.parse() == Ok(own))
}

fn socket() -> Option<OsString> {
    env::var_os(SOCKET).filter(|it| !it.is_empty())
}

fn tell(words: &str) {
    let Some(socket) = socket() else { return };
    if let Err(error) = send(&socket, words, PATIENCE) {
        tracing::warn!(
            "cannot notify the service manager at {} of {words}: {error}",
            socket.display()
        );
    }
}

/// Sends `words`. If `patience` is zero, this does not block.
pub(super) fn send(socket: &OsStr, words: &str, patience: Duration) -> io::Result<()> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let from = UnixDatagram::unbound()?;
    if patience.is_zero() {
        from.set_nonblocking(true)?;
    } else {
        from.set_write_timeout(Some(patience))?;
    }
    from.send_to_addr(words.as_bytes(), &address).map(drop)
}

/// The state of a loop: whether it has turned since the watchdog was fed.
const STILL: u8 = 0;
const TURNED: u8 = 1;
/// The loop has not begun or has ended, so it is not expected to turn.
const AT_REST: u8 = 2;

/// The loops of a process, by number. The watchdog is fed while they turn.
#[derive(Clone, Debug)]
pub struct Watchdog {
    loops: Arc<[AtomicU8]>,
    /// The interval in which the manager expects a message; none if it expects no messages.
    within: Option<Duration>,
}

impl Watchdog {
    /// Creates a watchdog over `count` loops that have not begun, with the interval from the
    /// environment.
    #[must_use]
    pub fn new(count: usize) -> Watchdog {
        let for_other = |it: String| it.parse() != Ok(std::process::id());
        let within = env::var(WATCHDOG).ok().and_then(|it| it.parse::<u64>().ok());
        let within = within.filter(|_| !env::var(WATCHDOG_OF).is_ok_and(for_other));
        Watchdog::every(count, within.filter(|&it| it > 0).map(Duration::from_micros))
    }

    pub(super) fn every(count: usize, within: Option<Duration>) -> Watchdog {
        Watchdog { loops: (0..count).map(|_| AtomicU8::new(AT_REST)).collect(), within }
    }

    /// Runs within loop `number` and reports for ever that it turns. The loop is at rest once this
    /// is dropped.
    pub async fn follow(self, number: usize) {
        let Some(within) = self.within else { return };
        let turning = self.turning(number);
        loop {
            turning.note();
            tokio::time::sleep(within / 8).await;
        }
    }

    /// Reports that loop `number` turns, and is expected to from here on.
    pub(super) fn turning(&self, number: usize) -> Turning<'_> {
        Turning(&self.loops[number])
    }

    /// Feeds the watchdog for ever, while all loops turn.
    pub async fn feed(self) {
        let Some(within) = self.within else { return std::future::pending().await };
        loop {
            if let Some(socket) = socket().filter(|_| self.all_turned())
                && let Err(error) = send(&socket, "WATCHDOG=1", Duration::ZERO)
            {
                tracing::debug!("cannot send the watchdog keep-alive: {error}");
            }
            tokio::time::sleep(within / 3).await;
        }
    }

    /// Whether every loop has turned since this last returned true.
    pub(super) fn all_turned(&self) -> bool {
        if self.loops.iter().any(|it| it.load(Ordering::Relaxed) == STILL) {
            return false;
        }
        for it in self.loops.iter() {
            // A loop that comes to rest meanwhile stays at rest.
            let _ = it.compare_exchange(TURNED, STILL, Ordering::Relaxed, Ordering::Relaxed);
        }
        true
    }
}

/// A loop that turns until this is dropped.
pub(super) struct Turning<'a>(&'a AtomicU8);

impl Turning<'_> {
    pub(super) fn note(&self) {
        self.0.store(TURNED, Ordering::Relaxed);
    }
}

impl Drop for Turning<'_> {
    fn drop(&mut self) {
        self.0.store(AT_REST, Ordering::Relaxed);
    }
}
