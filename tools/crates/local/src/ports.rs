//! Allocates free loopback ports.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use anyhow::{Context, Result, bail};

/// Ports that this process handed out. Two clusters of one test run must not share a port, although
/// a port stays free until its owner binds it.
static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// The range of allocated ports. It is below Linux's ephemeral range (32768 and up by default), so
/// no client socket can take a port between its allocation and the start of its process.
const PORT_RANGE: Range<u16> = 12_000..32_000;

/// `count` different ports of 127.0.0.1 that are free for UDP and TCP.
///
/// # Errors
/// The system has no free ports.
pub fn free(count: usize) -> Result<Vec<u16>> {
    let mut allocated = ALLOCATED.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
    // Each process begins at another port, so that concurrent searches do not collide.
    let skipped = usize::try_from(std::process::id()).unwrap_or(0) * 97 % PORT_RANGE.len();
    let ports: Vec<u16> = PORT_RANGE
        .cycle()
        .skip(skipped)
        .take(PORT_RANGE.len())
        .filter(|port| !allocated.contains(port))
        .filter(|&port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        .filter(|&port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok())
        .take(count)
        .collect();
    if ports.len() < count {
        bail!("found only {} of {count} free ports on 127.0.0.1", ports.len())
    }
    allocated.extend(&ports);
    Ok(ports)
}

/// The first of `count` consecutive free ports.
///
/// # Errors
/// The system has no such ports.
pub fn consecutive(count: u16) -> Result<u16> {
    let free = free(64)?;
    let is_row = |it: &&[u16]| it.last() == Some(&(it[0] + count - 1));
    let row = free.windows(count.into()).find(is_row);
    row.map(|it| it[0]).with_context(|| format!("found no {count} consecutive free ports"))
}

#[cfg(test)]
mod tests {
    //! Goal: ports are free and never allocated twice, even while the process spawns children.
    //! Method: allocate repeatedly while a thread spawns processes, compare, and bind all ports.
    //! Between fork and exec a child holds all sockets, including those of the port search, so the
    //! test retries each bind for up to a minute.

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

    /// Stops the other thread on drop, including during a panic.
    struct StopOnDrop<'a>(&'a AtomicBool);

    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    fn start_others(stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let mut other = Command::new("true").stdin(Stdio::null()).spawn().expect("true starts");
            other.wait().expect("true ends");
        }
    }

    #[test]
    fn ports_are_free_and_different() {
        let stop = AtomicBool::new(false);
        let found: Vec<u16> = std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            scope.spawn(|| start_others(&stop));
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
