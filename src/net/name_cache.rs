//! Resolves host names, and remembers the last result for when DNS fails.
//!
//! A host's failure must not need DNS for its repair: that host may have been the name server. A
//! stale address is harmless, because the handshake verifies the peer. The names come from the
//! configuration, so their number is bounded.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tokio::task::spawn_blocking;

/// Resolves a name for a dial.
///
/// # Errors
/// The name cannot be resolved, and never could.
pub(crate) async fn look_up(address: &str) -> io::Result<Vec<SocketAddr>> {
    static NAMES: LazyLock<NameCache> = LazyLock::new(NameCache::default);
    const POLICY: LookupPolicy = LookupPolicy {
        ttl: Span::ZERO,
        refresh_wait: Duration::from_millis(100),
        timeout: Duration::MAX,
    };
    if let Ok(ip) = address.parse() {
        return Ok(vec![ip]);
    }
    let name = address.to_owned();
    spawn_blocking(move || NAMES.look_up(&name, POLICY)).await?
}

/// When a lookup asks DNS, and how long it waits for the reply.
#[derive(Clone, Copy, Debug)]
pub struct LookupPolicy {
    /// The age at which a result is refreshed.
    pub ttl: Span,
    /// How long to wait for a refresh that this lookup has started, if addresses are known.
    pub refresh_wait: Duration,
    /// How long to wait if no address is known.
    pub timeout: Duration,
}

/// The addresses of names, which background threads refresh. Clones share them.
#[derive(Clone, Debug)]
pub struct NameCache {
    names: Arc<Mutex<BTreeMap<String, KnownName>>>,
    refreshed: Arc<Condvar>,
    resolve: fn(&str) -> io::Result<Vec<SocketAddr>>,
}

#[derive(Debug, Default)]
struct KnownName {
    /// The last successful result.
    addresses: Vec<SocketAddr>,
    /// Why the last refresh failed.
    error: Option<String>,
    refreshed_at: Option<Time>,
    /// At most one refresh runs, so that a silent name server blocks few threads.
    is_refreshing: bool,
}

impl Default for NameCache {
    fn default() -> NameCache {
        NameCache::with_resolver(|name| name.to_socket_addrs().map(Vec::from_iter))
    }
}

impl NameCache {
    /// A cache that calls `resolve` instead of the system's resolver.
    pub fn with_resolver(resolve: fn(&str) -> io::Result<Vec<SocketAddr>>) -> NameCache {
        NameCache { names: Arc::default(), refreshed: Arc::default(), resolve }
    }

    /// The largest number of addresses that a name has.
    #[must_use]
    pub fn addresses_max(&self) -> usize {
        self.lock().values().map(|known| known.addresses.len()).max().unwrap_or(0)
    }

    /// Resolves `host:port` to at least one address, and blocks as `policy` allows. Addresses keep
    /// their order, although name servers shuffle them.
    ///
    /// # Errors
    /// The name cannot be resolved, and never could.
    pub fn look_up(&self, name: &str, policy: LookupPolicy) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = name.parse() {
            return Ok(vec![ip]);
        }
        let mut names = self.lock();
        let known = names.entry(name.to_owned()).or_default();
        let is_fresh = known.refreshed_at.is_some_and(|at| clock::now().since(at) < policy.ttl);
        let mut wait = Duration::ZERO;
        if !known.is_refreshing && !is_fresh {
            let (cache, name) = (self.clone(), name.to_owned());
            thread::Builder::new().name("dns".to_owned()).spawn(move || cache.refresh(name))?;
            (known.is_refreshing, wait) = (true, policy.refresh_wait);
        }
        if known.addresses.is_empty() {
            wait = policy.timeout;
        }
        let earlier = known.refreshed_at;
        let waited = self.refreshed.wait_timeout_while(names, wait, |names| {
            names[name].is_refreshing && names[name].refreshed_at == earlier
        });
        let (names, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let KnownName { addresses, error, .. } = &names[name];
        if addresses.is_empty() {
            return Err(io::Error::other(error.as_deref().unwrap_or("the DNS lookup timed out")));
        }
        Ok(addresses.clone())
    }

    fn refresh(&self, name: String) {
        let found = (self.resolve)(&name).and_then(|found| match found.is_empty() {
            true => Err(io::Error::other("the host name resolves to no address")),
            false => Ok(found),
        });
        let mut names = self.lock();
        let known = names.entry(name.clone()).or_default();
        match found {
            Ok(mut addresses) => {
                let position = |new: &SocketAddr| known.addresses.iter().position(|it| it == new);
                addresses.sort_by_key(|address| position(address).unwrap_or(usize::MAX));
                (known.addresses, known.error) = (addresses, None);
            }
            Err(error) => {
                // Without addresses, the caller reports the error.
                if known.error.is_none() && !known.addresses.is_empty() {
                    tracing::warn!(%error, "cannot resolve {name}; using its last known addresses");
                }
                known.error = Some(error.to_string());
            }
        }
        (known.is_refreshing, known.refreshed_at) = (false, Some(clock::now()));
        self.refreshed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, KnownName>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a known name survives a failing or silent name server, and follows a change.
    //! Method: mock resolvers whose reply depends on the number of the lookup.

    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    const PATIENT: LookupPolicy =
        LookupPolicy { ttl: Span::ZERO, refresh_wait: Duration::MAX, timeout: Duration::MAX };

    fn addresses(ports: &[u16]) -> Vec<SocketAddr> {
        ports.iter().map(|&port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
    }

    #[test]
    fn the_last_addresses_outlive_the_name_server_and_keep_their_order() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        let cache = NameCache::with_resolver(|_| match LOOKUPS.fetch_add(1, SeqCst) {
            0 | 2 => Err(io::Error::other("SERVFAIL")),
            1 => Ok(addresses(&[1, 2, 3])),
            3 => Ok(Vec::new()),
            _ => Ok(addresses(&[4, 3, 1])),
        });
        let look_up = || cache.look_up("node.invalid:1", PATIENT).map_err(|it| it.to_string());
        assert_eq!(look_up(), Err("SERVFAIL".to_owned()));
        for _ in 1..=3 {
            assert_eq!(look_up(), Ok(addresses(&[1, 2, 3])));
        }
        assert_eq!(look_up(), Ok(addresses(&[1, 3, 4])));
    }

    #[test]
    fn a_silent_name_server_blocks_one_thread_and_no_caller() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        static LATE_REPLY: OnceLock<Vec<SocketAddr>> = OnceLock::new();
        let cache = NameCache::with_resolver(|_| match LOOKUPS.fetch_add(1, SeqCst) {
            0 => Ok(addresses(&[1])),
            _ => Ok(LATE_REPLY.wait().clone()),
        });
        let policy = LookupPolicy { refresh_wait: Duration::ZERO, ..PATIENT };
        let look_up = |policy| cache.look_up("node.invalid:1", policy).expect("an address");
        while LOOKUPS.load(SeqCst) < 2 {
            assert_eq!(look_up(policy), addresses(&[1]));
        }
        assert_eq!(look_up(PATIENT), addresses(&[1]));
        assert_eq!(LOOKUPS.load(SeqCst), 2);
        LATE_REPLY.get_or_init(|| addresses(&[2]));
        while look_up(policy) != addresses(&[2]) {
            thread::yield_now();
        }
    }
}
