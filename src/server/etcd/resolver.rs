//! Gives `ureq` the addresses of a `NameCache`.
//!
//! `ureq` resolves the host before every request, even on an open connection. Without a cache a
//! slow name server would delay lease renewals until the lease expires.

use std::time::Duration;

use tandem_net::{LookupPolicy, NameCache};
use tandem_protocol::time::Span;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// The age at which addresses are looked up again.
const TTL: Span = Span::from_millis(5_000);

#[derive(Debug)]
pub struct CachingResolver {
    pub names: NameCache,
    /// The address at this index, modulo their number, is returned first.
    pub rotation: usize,
}

impl Resolver for CachingResolver {
    fn resolve(
        &self,
        uri: &Uri,
        _: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let parts = uri.scheme().zip(uri.authority());
        let host = parts.and_then(|(scheme, host)| DefaultResolver::host_and_port(scheme, host));
        let host = host.ok_or(ureq::Error::HostNotFound)?;
        let policy =
            LookupPolicy { ttl: TTL, refresh_wait: Duration::ZERO, timeout: *timeout.after };
        let mut addresses = self.names.look_up(&host, policy)?;
        let first = self.rotation % addresses.len();
        addresses.rotate_left(first);
        let mut resolved = self.empty();
        // `ResolvedSocketAddrs` holds 16 addresses.
        for address in addresses.into_iter().take(16) {
            resolved.push(address);
        }
        Ok(resolved)
    }
}
