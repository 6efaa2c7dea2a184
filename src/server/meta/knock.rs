//! Detects soon that a server is gone, if its host refuses packets for it.
//!
//! If no process listens at an address, the host refuses packets that are sent there. A process
//! that gets no processor time is silent too, but its host accepts packets for it. So a server that
//! is silent and refused is suspected at once, and a server that is merely late is given more time.
//!
//! A firewall may refuse everything. So a server is also probed while it is heard: if it is refused
//! then, a refusal is never a reason to suspect it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tandem_metaserver::effect::MetaInput;
use tandem_os::clock;
use tandem_protocol::types::Member;

use super::control::Driver;

/// Refusals mean something once this many probes were accepted while the server was heard.
const TAKEN_MIN: u8 = 3;

/// After this many refusals in a row, no process listens there.
const REFUSED_MIN: u8 = 2;

/// No QUIC packet is this short, so a server that listens drops it.
const KNOCK: [u8; 1] = [0];

/// The address of one process.
struct Door {
    socket: UdpSocket,
    /// Probes that were accepted while the process was heard.
    taken: u8,
    /// A probe was refused while the process was heard: refusals mean nothing here.
    is_walled: bool,
    /// Probes that were refused in a row.
    refused: u8,
}

impl Door {
    fn new(address: SocketAddr) -> io::Result<Door> {
        let any = match address {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let socket = UdpSocket::bind(any)?;
        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        Ok(Door { socket, taken: 0, is_walled: false, refused: 0 })
    }

    /// Sends a probe. True if it is refused at once, or if the refusal of the last one has arrived.
    fn knock(&self) -> bool {
        let refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let mut answer = [0];
        self.socket.send(&KNOCK).is_err_and(refused)
            || self.socket.recv(&mut answer).is_err_and(refused)
    }

    /// Probes the address if the answer matters; true = no process listens there.
    fn is_shut(&mut self, is_silent: bool) -> bool {
        if self.is_walled || !is_silent && self.taken >= TAKEN_MIN {
            return false;
        }
        if !is_silent {
            self.is_walled = self.knock();
            self.taken += 1;
            return false;
        }
        if self.taken < TAKEN_MIN {
            return false;
        }
        self.refused = if self.knock() { self.refused + 1 } else { 0 };
        self.refused >= REFUSED_MIN
    }
}

/// Probes the servers every `interval`, unless all of them are idle.
pub async fn watch(driver: Driver, interval: Duration) {
    let mut doors: BTreeMap<Member, Door> = BTreeMap::new();
    loop {
        let paused_until = driver.with(|machine, _| machine.paused_until()).unwrap_or_default();
        tokio::time::sleep(interval + Duration::from(paused_until.since(clock::now()))).await;
        let servers = driver.with(|machine, _| machine.running(clock::now()));
        doors.retain(|member, _| servers.iter().any(|(it, ..)| it == member));
        for (member, address, is_silent) in servers {
            if let Entry::Vacant(place) = doors.entry(member)
                && let Ok(door) = Door::new(address)
            {
                place.insert(door);
            }
            if doors.get_mut(&member).is_some_and(|door| door.is_shut(is_silent)) {
                doors.remove(&member);
                driver.submit(MetaInput::Refused { member });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a server that listens, or is behind a firewall, is not taken for gone.
    //! Method: sockets on the loopback.

    use super::*;

    #[test]
    fn a_closed_socket_is_told_from_one_that_is_not_read() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let mut door = Door::new(address).expect("a port is free");
        assert!((0..9).all(|_| !door.is_shut(false)));
        assert!((0..9).all(|_| !door.is_shut(true)), "it is silent, and takes what is sent");
        drop(listener);
        assert!((0..9).any(|_| door.is_shut(true)));
    }

    #[test]
    fn who_is_refused_while_it_is_heard_is_never_taken_for_gone() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        drop(listener);
        let mut door = Door::new(address).expect("a port is free");
        assert!((0..9).all(|_| !door.is_shut(false)));
        assert!((0..9).all(|_| !door.is_shut(true)));
    }
}
