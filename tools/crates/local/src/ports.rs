//! Free ports of this machine.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use anyhow::{Context, Result, bail};

/// Ports that this process handed out. Two clusters of one test run must not share a port, although
/// a port stays free until its owner binds it.
static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// The range for ports of cluster members. It is below the range from which Linux chooses ports for
/// sockets without a given port (from 32768 on, unless configured otherwise). So no client's socket
/// can take a port between its choice here and the start of its process.
const CHOICE: Range<u16> = 12_000..32_000;

/// `count` different ports of 127.0.0.1 that are free for UDP and TCP.
///
/// # Errors
/// The system has no free ports.
pub fn free(count: usize) -> Result<Vec<u16>> {
    let mut given = GIVEN.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    // Each process begins at another port, so that concurrent searches do not collide.
    let skipped = usize::try_from(std::process::id()).unwrap_or(0) * 97 % CHOICE.len();
    let ports: Vec<u16> = CHOICE
        .cycle()
        .skip(skipped)
        .take(CHOICE.len())
        .filter(|port| !given.contains(port))
        .filter(|&port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        .filter(|&port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        .take(count)
        .collect();
    if ports.len() < count {
        bail!("found only {} of {count} free ports on 127.0.0.1", ports.len())
    }
    given.extend(&ports);
    Ok(ports)
}

/// The first of `count` free ports in a row.
///
/// # Errors
/// The system has no such ports.
pub fn row(count: u16) -> Result<u16> {
    let free = free(64)?;
    let is_row = |it: &&[u16]| it.last() == Some(&(it[0] + count - 1));
    let row = free.windows(count.into()).find(is_row);
    row.map(|it| it[0]).with_context(|| format!("found no {count} free ports in a row"))
}

#[cfg(test)]
mod tests {
    //! Goal: ports are free and never handed out twice, even while the process starts others.
    //! Method: ask again and again while a thread starts processes, compare, and bind all ports. A
    //! process that is being started has copies of all sockets until it executes its program,
    //! including those of the search for ports. So the test tries to bind each port for up to a
    //! minute.

    use std::process::{Command, Stdio};
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::wait::until;

    const ROUNDS: usize = 40;

    /// Binds a port as soon as it is free: a process that is being started may still hold it.
    fn bind(port: u16) -> UdpSocket {
        until("a free port", Duration::from_secs(60), || {
            UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| error.to_string())
        })
        .expect("a free port")
    }

    /// Ends the other thread when it is dropped, also by a panic.
    struct Over<'a>(&'a AtomicBool);

    impl Drop for Over<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn start_others(over: &AtomicBool) {
        while !over.load(Ordering::Relaxed) {
            let mut other = Command::new("true").stdin(Stdio::null()).spawn().expect("true starts");
            other.wait().expect("true ends");
        }
    }

    #[test]
    fn ports_are_free_and_different() {
        let over = AtomicBool::new(false);
        let found: Vec<u16> = std::thread::scope(|scope| {
            let _over = Over(&over);
            scope.spawn(|| start_others(&over));
            let round = |_| {
                let ports = free(5).expect("free ports");
                let sockets: Vec<UdpSocket> = ports.iter().map(|&port| bind(port)).collect();
                assert_eq!(sockets.len(), 5);
                ports
            };
            (0..ROUNDS).flat_map(round).collect()
        });
        assert_eq!(found.iter().collect::<BTreeSet<_>>().len(), 5 * ROUNDS);
    }
}
