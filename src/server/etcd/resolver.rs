//! A DNS cache that refreshes in the background.
//!
//! `ureq` resolves the host before every request, even on an open connection. Without this cache a
//! slow name server would delay lease renewals until the lease expires.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

/// The age at which addresses are looked up again.
const TTL: Span = Span::from_millis(5_000);

type DnsLookupFn = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// Clones share the cache, which has one entry per configured endpoint.
#[derive(Clone, Debug)]
pub struct CachingResolver {
    cache: Arc<(Mutex<BTreeMap<String, DnsCacheEntry>>, Condvar)>,
    lookup: DnsLookupFn,
    ttl: Span,
    /// How far this clone rotates the addresses of a host.
    rotation: usize,
}

#[derive(Debug, Default)]
struct DnsCacheEntry {
    /// The last successful result. A failed lookup does not replace it.
    addresses: Vec<SocketAddr>,
    error: Option<String>,
    finished: Option<Time>,
    pending: bool,
}

impl CachingResolver {
    pub fn new() -> CachingResolver {
        CachingResolver::with_lookup(|host| host.to_socket_addrs().map(Iterator::collect))
    }

    pub fn with_lookup(lookup: DnsLookupFn) -> CachingResolver {
        CachingResolver { cache: Arc::default(), lookup, ttl: TTL, rotation: 0 }
    }

    /// A clone that returns the address at `rotation`, modulo their number, first.
    pub fn rotated(&self, rotation: usize) -> CachingResolver {
        CachingResolver { rotation, ..self.clone() }
    }

    /// The largest number of addresses that a host has.
    pub fn addresses_max(&self) -> usize {
        let entries = self.cache.0.lock().unwrap_or_else(PoisonError::into_inner);
        entries.values().map(|it| it.addresses.len()).max().unwrap_or(0)
    }

    /// Blocks, for at most `timeout`, only if `host` has never been resolved.
    fn addresses(&self, host: &str, timeout: Duration) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let (entries, finished) = &*self.cache;
        let mut entries = entries.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.entry(host.to_owned()).or_default();
        if !entry.pending && entry.finished.is_none_or(|at| clock::now().since(at) >= self.ttl) {
            let (resolver, host) = (self.clone(), host.to_owned());
            thread::Builder::new().name("dns".to_owned()).spawn(move || resolver.refresh(host))?;
            entry.pending = true;
        }
        let waited = finished.wait_timeout_while(entries, timeout, |entries| {
            entries[host].pending && entries[host].addresses.is_empty()
        });
        let (entries, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let entry = &entries[host];
        if entry.addresses.is_empty() {
            let reason = entry.error.as_deref().unwrap_or("the DNS lookup timed out");
            return Err(io::Error::other(reason.to_owned()));
        }
        let mut addresses = entry.addresses.clone();
        addresses.rotate_left(self.rotation % entry.addresses.len());
        Ok(addresses)
    }

    fn refresh(&self, host: String) {
        let found = (self.lookup)(&host);
        let (entries, finished) = &*self.cache;
        let mut entries = entries.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.entry(host).or_default();
        match found {
            Ok(mut addresses) => {
                // Name servers shuffle their answers, but a rotation needs a stable order.
                let position = |new: &SocketAddr| entry.addresses.iter().position(|it| it == new);
                addresses.sort_by_key(|it| position(it).unwrap_or(usize::MAX));
                entry.addresses = addresses;
            }
            Err(error) => entry.error = Some(error.to_string()),
        }
        (entry.pending, entry.finished) = (false, Some(clock::now()));
        finished.notify_all();
    }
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
        let mut resolved = self.empty();
        // `ResolvedSocketAddrs` holds 16 addresses.
        for address in self.addresses(&host, *timeout.after)?.into_iter().take(16) {
            resolved.push(address);
        }
        Ok(resolved)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a name server that fails or hangs does not affect a name that was resolved once.
    //! Method: a lookup that succeeds, then fails, then never returns.

    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[test]
    fn known_addresses_outlast_a_broken_name_server() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        let address = SocketAddr::from(([127, 0, 0, 1], 2379));
        let lookup: DnsLookupFn = |_| match LOOKUPS.fetch_add(1, SeqCst) {
            0 => Ok(vec![SocketAddr::from(([127, 0, 0, 1], 2379))]),
            1 => Err(io::Error::other("SERVFAIL")),
            _ => loop {
                thread::park();
            },
        };
        let resolver = CachingResolver { ttl: Span::ZERO, ..CachingResolver::with_lookup(lookup) };
        let resolve = || resolver.addresses("etcd.test:2379", Duration::from_secs(60));
        while LOOKUPS.load(SeqCst) < 3 {
            assert_eq!(resolve().expect("an address"), [address]);
            thread::yield_now();
        }
        assert_eq!(resolve().expect("an address"), [address]);
        assert_eq!(LOOKUPS.load(SeqCst), 3, "one lookup at a time");
    }
}
