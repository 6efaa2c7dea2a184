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

use crate::meta::control::Driver;

/// Refusals mean something once this many probes were accepted while the server was heard.
const ACCEPTED_MIN: u8 = 3;

/// After this many refusals in a row, no process listens there.
const REFUSED_MIN: u8 = 2;

/// No QUIC packet is this short, so a server that listens drops it.
const PROBE: [u8; 1] = [0];

/// The address of one process.
struct PortProbe {
    socket: UdpSocket,
    /// Probes that were accepted while the process was heard.
    accepted: u8,
    /// A probe was refused while the process was heard: refusals mean nothing here.
    is_firewalled: bool,
    /// Probes that were refused in a row.
    refused: u8,
}

impl PortProbe {
    fn new(address: SocketAddr) -> io::Result<PortProbe> {
        let any = match address {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        let socket = UdpSocket::bind(any)?;
        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        Ok(PortProbe { socket, accepted: 0, is_firewalled: false, refused: 0 })
    }

    /// Sends a probe. True if it is refused at once, or if the refusal of the last one has arrived.
    fn send(&self) -> bool {
        let refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let mut answer = [0];
        self.socket.send(&PROBE).is_err_and(refused)
            || self.socket.recv(&mut answer).is_err_and(refused)
    }

    /// Probes the address if the answer matters; true = no process listens there.
    fn is_closed(&mut self, is_silent: bool) -> bool {
        if self.is_firewalled || !is_silent && self.accepted >= ACCEPTED_MIN {
            return false;
        }
        if !is_silent {
            self.is_firewalled = self.send();
            self.accepted += 1;
            return false;
        }
        if self.accepted < ACCEPTED_MIN {
            return false;
        }
        self.refused = if self.send() { self.refused + 1 } else { 0 };
        self.refused >= REFUSED_MIN
    }
}

/// Probes the servers every `interval`, unless all of them are idle.
pub async fn watch(driver: Driver, interval: Duration) {
    let mut probes: BTreeMap<Member, PortProbe> = BTreeMap::new();
    loop {
        let paused_until = driver.with(|machine, _| machine.paused_until()).unwrap_or_default();
        tokio::time::sleep(interval + Duration::from(paused_until.since(clock::now()))).await;
        let servers = driver.with(|machine, _| machine.running(clock::now()));
        probes.retain(|member, _| servers.iter().any(|(it, ..)| it == member));
        for (member, address, is_silent) in servers {
            if let Entry::Vacant(entry) = probes.entry(member)
                && let Ok(probe) = PortProbe::new(address)
            {
                entry.insert(probe);
            }
            if probes.get_mut(&member).is_some_and(|probe| probe.is_closed(is_silent)) {
                probes.remove(&member);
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
    fn a_closed_port_is_distinguished_from_a_stalled_process() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let mut probe = PortProbe::new(address).expect("a port is free");
        assert!((0..9).all(|_| !probe.is_closed(false)));
        assert!((0..9).all(|_| !probe.is_closed(true)), "it is silent, and takes what is sent");
        drop(listener);
        assert!((0..9).any(|_| probe.is_closed(true)));
    }

    #[test]
    fn a_firewalled_server_is_never_reported_as_down() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        drop(listener);
        let mut probe = PortProbe::new(address).expect("a port is free");
        assert!((0..9).all(|_| !probe.is_closed(false)));
        assert!((0..9).all(|_| !probe.is_closed(true)));
    }
}
