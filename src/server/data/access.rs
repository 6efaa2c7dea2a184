//! Enforces `[access]`: permissions, rate limits and quotas (rule 25), and the passwords and sizes
//! of namespaces (rule 84).
//!
//! The metaserver sends the rules to worker 0, and all workers share them. A connection caches its
//! client's entry until the rules change. The connections of a client that loses a permission are
//! closed, which ends the requests and watches that started under the old rules.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use tandem_net::{CloseReason, QuicConnection};
use tandem_os::clock;
use tandem_os::token_bucket::TokenBucket;
use tandem_protocol::database::is_functions_key;
use tandem_protocol::identity::{Identity, IdentityRole};
use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::message::{
    Access, ClusterAnswer, Command, FEATURE_NAMESPACES, Grant, KeyRules, NamespaceFullness,
    NamespaceRequest, Refusal, Request, Step,
};
use tandem_protocol::settings::{CacheRules, ConnectionLogins, NamespaceDirectory};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;
use tokio::sync::watch;

use super::thread::WorkerDriver;

/// A client may use this much of its rate in one burst.
const BURST: Span = Span::from_millis(1_000);

/// The current rules, shared by all workers of a server.
#[derive(Default)]
pub struct AccessControl(watch::Sender<Arc<AccessSnapshot>>);

/// The rules, and the rate limiters of each client.
#[derive(Clone, Default)]
pub struct AccessSnapshot {
    pub access: Access,
    /// `[[keys]]`.
    pub keys: KeyRules,
    pub caches: CacheRules,
    pub namespaces: Arc<NamespaceDirectory>,
    full_namespaces: BTreeMap<NamespacePrefix, NamespaceFullness>,
    /// The clients that have reached their storage quota.
    over_quota: BTreeSet<String>,
    used: Arc<Mutex<BTreeMap<String, Arc<ClientRateLimiters>>>>,
}

/// The namespaces that a connection has logged in to. Its requests and its scripts share them.
pub type SharedLogins = Rc<RefCell<ConnectionLogins>>;

/// One client's rate limiters at this server.
#[derive(Default)]
struct ClientRateLimiters {
    requests: RateLimiter,
    bytes: RateLimiter,
}

/// A rate limit that allows a burst of `BURST`.
#[derive(Default)]
struct RateLimiter(TokenBucket);

impl RateLimiter {
    fn is_over(&self, now: Time) -> bool {
        self.0.backlog(now) > BURST
    }

    fn add(&self, now: Time, amount: u64, per_second: u32) {
        self.0.take(now, amount, NonZeroU64::new(per_second.into()).unwrap_or(NonZeroU64::MIN));
    }
}

impl AccessControl {
    /// Replaces the rules. The rate limiters are reset only if `access` has changed.
    pub fn set(&self, access: Access, keys: KeyRules) {
        self.0.send_if_modified(|rules| {
            if rules.access == access && rules.keys == keys {
                return false;
            }
            let used = if rules.access == access { rules.used.clone() } else { Arc::default() };
            *rules =
                Arc::new(AccessSnapshot { access, keys, used, ..AccessSnapshot::clone(rules) });
            true
        });
    }

    /// Sets the clients that have reached their storage quota.
    pub fn set_over_quota(&self, over_quota: BTreeSet<String>) {
        self.0.send_if_modified(|rules| {
            if rules.over_quota == over_quota {
                return false;
            }
            Arc::make_mut(rules).over_quota = over_quota;
            true
        });
    }

    pub fn set_namespaces(&self, namespaces: NamespaceDirectory) {
        self.0.send_modify(|rules| Arc::make_mut(rules).namespaces = Arc::new(namespaces));
    }

    pub fn set_full_namespaces(&self, full: BTreeMap<NamespacePrefix, NamespaceFullness>) {
        self.0.send_if_modified(|rules| {
            let is_changed = rules.full_namespaces != full;
            if is_changed {
                Arc::make_mut(rules).full_namespaces = full;
            }
            is_changed
        });
    }

    pub fn set_caches(&self, caches: &CacheRules) {
        self.0.send_if_modified(|rules| {
            let is_changed = rules.caches != *caches;
            if is_changed {
                Arc::make_mut(rules).caches = caches.clone();
            }
            is_changed
        });
    }

    pub fn current(&self) -> Arc<AccessSnapshot> {
        self.0.borrow().clone()
    }

    /// Subscribes to changes of the rules.
    pub fn subscribe(&self) -> watch::Receiver<Arc<AccessSnapshot>> {
        self.0.subscribe()
    }

    /// Creates the authorizer for a connection of `party`.
    pub fn authorizer(&self, party: &Identity, logins: SharedLogins) -> Authorizer {
        let mut rules = self.0.subscribe();
        rules.mark_changed();
        let name = (party.role == IdentityRole::Client).then(|| party.id.clone());
        Authorizer {
            rules,
            current: self.current(),
            is_server: party.role == IdentityRole::Server,
            logins,
            name,
            grant: None,
            is_over_quota: false,
            used: Arc::default(),
            sent: 0,
            is_refusal_logged: false,
        }
    }
}

impl AccessSnapshot {
    /// The full namespaces that have used their reserve too.
    pub fn exhausted_namespaces(&self) -> BTreeSet<NamespacePrefix> {
        let exhausted =
            self.full_namespaces.iter().filter(|it| *it.1 == NamespaceFullness::Exhausted);
        exhausted.map(|(prefix, _)| *prefix).collect()
    }
}

/// What a request does to a namespace.
#[derive(Clone, Copy, Eq, PartialEq)]
enum KeyUse {
    Read,
    /// It adds no data, or only changes functions: deleting one stores the others again.
    Write,
    /// It adds data, and takes elements from a queue.
    Drain,
    Store,
}

impl KeyUse {
    fn of(command: &Command) -> KeyUse {
        if !command.stores() || !command.any_key(|key| !is_functions_key(key)) {
            if command.is_write() { KeyUse::Write } else { KeyUse::Read }
        } else if matches!(command, Command::Batch(it) if it.batch.is_draining()) {
            KeyUse::Drain
        } else {
            KeyUse::Store
        }
    }

    fn of_step(step: &Step) -> KeyUse {
        if step.stores() && !is_functions_key(&step.key) {
            KeyUse::Store
        } else if step.is_write() {
            KeyUse::Write
        } else {
            KeyUse::Read
        }
    }
}

/// Authorizes the requests of one connection.
pub struct Authorizer {
    rules: watch::Receiver<Arc<AccessSnapshot>>,
    current: Arc<AccessSnapshot>,
    /// A server's calls continue requests that have been authorized already.
    is_server: bool,
    logins: SharedLogins,
    /// `None` for an administrator or a server, which have all permissions.
    name: Option<String>,
    grant: Option<Grant>,
    is_over_quota: bool,
    used: Arc<ClientRateLimiters>,
    /// The bytes that the connection had sent at the last request.
    sent: u64,
    is_refusal_logged: bool,
}

impl Authorizer {
    /// # Errors
    /// The client lacks the permission, or exceeds its rate limit or quota.
    pub fn check(&mut self, connection: &QuicConnection, request: &Request) -> Result<(), Refusal> {
        if self.name.is_some() && request.command.is_internal() {
            return Err(Refusal::PermissionDenied);
        }
        self.refresh();
        let is_shared = self.check_keyspace(connection, &request.command)? == Keyspace::Shared;
        let Some(grant) = &self.grant else { return Ok(()) };
        if is_shared && !grant.permits(&request.command) {
            // The sidecar runs the script of a client that may only read.
            let is_script = matches!(&request.command, Command::Batch(it) if it.script().is_some());
            if !is_script && !std::mem::replace(&mut self.is_refusal_logged, true) {
                let client = self.name.as_deref().unwrap_or_default();
                let operation = request.command.name();
                // Never log the key: it may be a secret, and logs go into debug bundles.
                tracing::warn!(client, operation, "permission denied by [access]");
            }
            return Err(Refusal::PermissionDenied);
        }
        if is_shared && self.is_over_quota && request.command.stores() {
            return Err(Refusal::QuotaExceeded);
        }
        // A delayed resolution would keep other clients waiting for its locks (rule 36).
        let is_resolution = matches!(request.command, Command::Resolve(_));
        if is_resolution || grant.requests.is_none() && grant.bytes.is_none() {
            return Ok(());
        }
        let now = clock::now();
        if self.used.requests.is_over(now) || self.used.bytes.is_over(now) {
            return Err(Refusal::Busy);
        }
        if let Some(per_second) = grant.requests {
            self.used.requests.add(now, 1, per_second);
        }
        if let Some(per_second) = grant.bytes {
            let sent = connection.sent_bytes();
            let answers = sent - std::mem::replace(&mut self.sent, sent);
            self.used.bytes.add(now, request.command.bytes() as u64 + answers, per_second);
        }
        Ok(())
    }

    /// In a namespace, its password and its size apply instead of the client's prefixes and quota.
    fn check_keyspace(
        &self,
        connection: &QuicConnection,
        command: &Command,
    ) -> Result<Keyspace, Refusal> {
        let is_client = self.name.is_some();
        if matches!(command, Command::ScanRows { .. } | Command::WatchRows { .. }) {
            // An older backup would not list the namespaces, and an older client cannot skip them.
            if connection.hello().features & FEATURE_NAMESPACES == 0
                && !self.current.namespaces.namespaces().is_unused()
            {
                return Err(Refusal::Unsupported);
            }
            if !self.is_server {
                self.logins.borrow_mut().on_rows_requested(&self.current.namespaces)?;
            }
        }
        match command.keyspace() {
            Some(keyspace) => self.check_in(keyspace, || KeyUse::of(command)).map(|()| keyspace),
            None if is_client => Err(Refusal::PermissionDenied),
            None => {
                let mut checked = Ok(());
                let is_refused = command.any_key(|key| {
                    checked = self.check_in(Keyspace::of(key), || KeyUse::of(command));
                    checked.is_err()
                });
                debug_assert_eq!(is_refused, checked.is_err());
                checked.map(|()| Keyspace::Shared)
            }
        }
    }

    #[inline]
    fn check_in(
        &self,
        keyspace: Keyspace,
        key_use: impl FnOnce() -> KeyUse,
    ) -> Result<(), Refusal> {
        let (Keyspace::Namespace(prefix), false) = (keyspace, self.is_server) else {
            return Ok(());
        };
        self.logins.borrow().check(&self.current.namespaces, prefix)?;
        if self.logins.borrow().is_admin() {
            // A reshard reads the namespace, and would miss a later write.
            let is_refused =
                self.current.namespaces.is_offline(prefix) && key_use() != KeyUse::Read;
            return if is_refused { Err(Refusal::PermissionDenied) } else { Ok(()) };
        }
        // The primary limits a draining transaction, because only it knows the net effect.
        let is_full = self.current.full_namespaces.contains_key(&prefix);
        if is_full && key_use() == KeyUse::Store { Err(Refusal::QuotaExceeded) } else { Ok(()) }
    }

    pub fn answer(&mut self, request: &NamespaceRequest) -> ClusterAnswer {
        self.refresh();
        crate::logins::answer(&mut self.logins.borrow_mut(), &self.current.namespaces, request)
    }

    /// Whether the executor of a script may get a copy of `key`.
    pub fn may_read(&self, key: &Key) -> bool {
        match Keyspace::of(key) {
            Keyspace::Shared => self.grant.as_ref().is_none_or(|grant| grant.reads(key)),
            namespace => self.check_in(namespace, || KeyUse::Read).is_ok(),
        }
    }

    /// Whether the permissions and the quota allow these steps of a script. Its writes count
    /// against the rate limit, which then delays the client's next requests.
    pub fn admit_steps<'s>(&mut self, steps: impl Iterator<Item = &'s Step> + Clone) -> bool {
        self.refresh();
        if steps
            .clone()
            .any(|it| self.check_in(Keyspace::of(&it.key), || KeyUse::of_step(it)).is_err())
        {
            return false;
        }
        let Some(grant) = &self.grant else { return true };
        let mut shared = steps.clone().filter(|step| Keyspace::of(&step.key) == Keyspace::Shared);
        let is_admitted = shared.all(|step| {
            let Step { key, .. } = step;
            let is_permitted = if step.is_write() { grant.writes(key) } else { grant.reads(key) };
            is_permitted && !(self.is_over_quota && step.stores())
        });
        if let Some(per_second) = grant.bytes.filter(|_| is_admitted) {
            let bytes: usize = steps.filter(|it| it.is_write()).map(Step::bytes).sum();
            self.used.bytes.add(clock::now(), bytes as u64, per_second);
        }
        is_admitted
    }

    fn refresh(&mut self) {
        // The sender lives as long as the process.
        if !self.rules.has_changed().unwrap_or(false) {
            return;
        }
        self.current = self.rules.borrow_and_update().clone();
        let (Some(name), rules) = (&self.name, &self.current) else { return };
        self.grant = rules.access.enforced_for(name);
        self.is_over_quota = rules.over_quota.contains(rules.access.entry_of(name));
        let mut used = rules.used.lock().unwrap_or_else(PoisonError::into_inner);
        self.used = match &self.grant {
            Some(Grant { requests: None, bytes: None, .. }) | None => Arc::default(),
            Some(_) => used.entry(name.clone()).or_default().clone(),
        };
        self.is_refusal_logged = false;
    }
}

/// Closes the connections of clients that lose a permission when the rules change.
pub async fn watch(driver: WorkerDriver, access: Arc<AccessControl>) {
    let mut rules = access.subscribe();
    let mut before = rules.borrow_and_update().clone();
    while rules.changed().await.is_ok() {
        let now = rules.borrow_and_update().clone();
        let grant = |rules: &AccessSnapshot, party: &Identity| {
            rules.access.of(&party.id).unwrap_or_else(Grant::everything)
        };
        let closed = driver.with(|_, runtime| {
            let is_over = |(link, it): &(_, &QuicConnection)| {
                let is_locked_out = |logins: &SharedLogins| {
                    logins.borrow().is_locked_out(&before.namespaces, &now.namespaces)
                };
                it.identity().role == IdentityRole::Client
                    && grant(&now, it.identity()).takes_from(&grant(&before, it.identity()))
                    || runtime.logins.get(*link).is_some_and(is_locked_out)
            };
            let over =
                Vec::from_iter(runtime.clients.iter().filter(is_over).map(|it| it.1.clone()));
            over.iter().for_each(|it| it.close(CloseReason::Done));
            over.len()
        });
        if closed > 0 || Arc::ptr_eq(&before.namespaces, &now.namespaces) {
            tracing::info!(closed, "access rules changed");
        }
        before = now;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client gets its configured average rate, whatever the size of its requests.
    //! Method: a rate limiter with a manually advanced clock.

    use super::*;

    #[test]
    fn a_rate_limiter_allows_its_rate() {
        let limiter = RateLimiter::default();
        let mut used = 0;
        for now in (0..10_000).map(|it| Time(it * 1_000_000 + 1)) {
            if !limiter.is_over(now) {
                limiter.add(now, 7, 1_000);
                used += 7;
            }
        }
        // Ten seconds, plus one second of burst.
        assert!((10_990..=11_010).contains(&used), "{used}");
    }

    /// The requests that pass at `ms`, at a rate of 100 a second.
    fn burst(limiter: &RateLimiter, ms: u64) -> usize {
        let now = Time(0) + Span::from_millis(ms);
        (0..1_000)
            .take_while(|_| !limiter.is_over(now))
            .inspect(|_| limiter.add(now, 1, 100))
            .count()
    }

    #[test]
    fn a_burst_is_limited_to_one_second_of_the_rate() {
        let limiter = RateLimiter::default();
        // The request that crosses the limit still passes.
        assert_eq!(burst(&limiter, 0), 101);
        assert_eq!(burst(&limiter, 9), 0);
        assert_eq!(burst(&limiter, 10), 1);
        assert_eq!(burst(&limiter, 510), 50);
        assert_eq!(burst(&limiter, 3_600_000), 101, "idle time earns no further credit");
    }
}
