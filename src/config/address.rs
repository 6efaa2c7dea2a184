//! Parses `host:port` addresses, where the host is an IP address or a DNS name.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// A host name or IP address with a port. Host names are resolved on each use.
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Address(IpOrHostAddress);

#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
enum IpOrHostAddress {
    Ip(SocketAddr),
    Name { host: String, port: u16 },
}

impl Address {
    /// Parses an address such as `127.0.0.1:4711`, `[::1]:4711` or `meta.example.org:4711`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Address> {
        let text = text.trim();
        if let Ok(address) = text.parse() {
            return Some(Address(IpOrHostAddress::Ip(address)));
        }
        let (host, port) = text.rsplit_once(':')?;
        let port = port.parse().ok()?;
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        is_name(&host).then_some(Address(IpOrHostAddress::Name { host, port }))
    }

    #[must_use]
    pub fn port(&self) -> u16 {
        match &self.0 {
            IpOrHostAddress::Ip(address) => address.port(),
            IpOrHostAddress::Name { port, .. } => *port,
        }
    }

    /// The socket address, or `None` if the host is a name.
    #[must_use]
    pub fn ip(&self) -> Option<SocketAddr> {
        match &self.0 {
            IpOrHostAddress::Ip(address) => Some(*address),
            IpOrHostAddress::Name { .. } => None,
        }
    }

    /// Whether this is a name that other machines may resolve to this one. `localhost` always means
    /// the loopback (RFC 6761).
    #[doc(hidden)]
    pub fn may_be_remote_name(&self) -> bool {
        matches!(&self.0, IpOrHostAddress::Name { host, .. }
            if host.rsplit('.').next() != Some("localhost"))
    }

    /// Returns the same host with a different port.
    #[must_use]
    pub fn at(&self, port: u16) -> Address {
        match &self.0 {
            IpOrHostAddress::Ip(address) => {
                Address(IpOrHostAddress::Ip(SocketAddr::new(address.ip(), port)))
            }
            IpOrHostAddress::Name { host, .. } => {
                Address(IpOrHostAddress::Name { host: host.clone(), port })
            }
        }
    }

    /// The socket address, with `0.0.0.0` in place of a host name.
    #[must_use]
    pub fn or_unspecified(&self) -> SocketAddr {
        let unspecified = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), self.port());
        self.ip().unwrap_or(unspecified)
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address(IpOrHostAddress::Ip(address))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            IpOrHostAddress::Ip(address) => address.fmt(f),
            IpOrHostAddress::Name { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

/// Whether `host` is a valid host name. A numeric last label indicates a mistyped IP address.
fn is_name(host: &str) -> bool {
    let is_label = |label: &str| {
        let default = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        !label.is_empty() && label.len() <= 63 && label.bytes().all(default)
    };
    let last = host.rsplit('.').next().unwrap_or_default();
    host.len() <= NAME_BYTES_MAX
        && host.split('.').all(is_label)
        && !last.bytes().all(|it| it.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    //! Goal: every common address format is accepted, and nothing else.
    //! Method: valid and invalid examples.

    use super::*;

    #[test]
    fn names_and_ip_addresses_are_understood() {
        for (text, shown) in [
            ("127.0.0.1:4711", "127.0.0.1:4711"),
            (" [::1]:80 ", "[::1]:80"),
            ("localhost:1", "localhost:1"),
            ("Meta-0.Tandem.svc.cluster.local.:4700", "meta-0.tandem.svc.cluster.local:4700"),
            ("my_host:65535", "my_host:65535"),
        ] {
            let address = Address::parse(text).unwrap_or_else(|| panic!("{text} is an address"));
            assert_eq!(address.to_string(), shown);
            assert_eq!(Address::parse(shown), Some(address));
        }
    }

    #[test]
    fn text_that_is_not_an_address_is_refused() {
        for text in ["", "meta", ":4711", "meta:", "meta:70000", "10.0.0:80", "10.0.0.256:80"] {
            assert_eq!(Address::parse(text), None, "{text}");
        }
        for text in ["::1:80", "a b:80", "a..b:80", "http://a:80", "a/b:80", "bücher:80"] {
            assert_eq!(Address::parse(text), None, "{text}");
        }
    }

    #[test]
    fn localhost_and_ip_addresses_are_not_remote_names() {
        let is_remote = |text| Address::parse(text).expect("an address").may_be_remote_name();
        assert!(["node-2:1", "localhost.example.org:1"].into_iter().all(is_remote));
        assert!(!["localhost:1", "a.localhost:1", "10.0.0.1:1"].into_iter().any(is_remote));
    }

    #[test]
    fn a_host_name_has_no_ip_address() {
        let name = Address::parse("meta:4700").expect("a name");
        assert_eq!((name.ip(), name.or_unspecified()), (None, ([0, 0, 0, 0], 4_700).into()));
        assert_eq!(name.at(1).to_string(), "meta:1");
        let ip = Address::from(SocketAddr::from(([10, 0, 0, 1], 2)));
        assert_eq!(ip.at(3).to_string(), "10.0.0.1:3");
    }
}
