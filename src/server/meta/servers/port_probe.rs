//! Fast failure detection through ICMP "port unreachable" replies to UDP probes.
//!
//! A host rejects packets for a port on which no process listens. A stalled process also misses
//! heartbeats, but its host still accepts packets. A server that is both silent and rejected is
//! therefore suspected immediately, while a merely slow server gets the full timeout.
//!
//! A firewall may reject all probes. Each server is therefore also probed while its heartbeats
//! arrive. If a probe is rejected then, rejections are ignored for that server.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use tandem_metaserver::effect::MetaInput;
use tandem_os::clock;
use tandem_protocol::types::Member;

use crate::meta::control::MetaDriver;

/// Rejections are trusted after this many probes were accepted while heartbeats were arriving.
const ACCEPTED_MIN: u8 = 3;

/// The port counts as closed after this many consecutive rejections.
const REFUSED_MIN: u8 = 2;

/// No QUIC packet is this short, so a running server drops it.
const PROBE: [u8; 1] = [0];

/// The probe state for one server process.
struct PortProbe {
    socket: UdpSocket,
    /// The number of probes that were accepted while heartbeats were arriving.
    accepted: u8,
    /// A probe was rejected while heartbeats were arriving, so rejections are meaningless.
    is_firewalled: bool,
    /// The number of consecutive rejections.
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

    /// Sends a probe. Returns true if this probe or the previous one was rejected.
    fn send(&self) -> bool {
        let refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        let mut answer = [0];
        self.socket.send(&PROBE).is_err_and(refused)
            || self.socket.recv(&mut answer).is_err_and(refused)
    }

    /// Sends a probe if its result would matter. Returns true if the port is closed.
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
pub async fn watch(driver: MetaDriver, interval: Duration) {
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
    //! Goal: a server that is stalled or behind a firewall is not reported as down.
    //! Method: UDP sockets on loopback.

    use super::*;

    #[test]
    fn a_closed_port_is_distinguished_from_a_stalled_process() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let mut probe = PortProbe::new(address).expect("a port is free");
        assert!((0..9).all(|_| !probe.is_closed(false)));
        assert!((0..9).all(|_| !probe.is_closed(true)), "a stalled process still accepts packets");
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
