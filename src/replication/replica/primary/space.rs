//! Which writes the space of a key set's servers allows (rules 16, 71 and 79).
//!
//! ```text
//!   caches are evicted ---> soft ---> high: caches cannot grow ---> hard: only consumers can
//! ```

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{
    Action, Batch, BatchRole, Command, Refusal, Step, StepAction, Update,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::settings::CacheRules;
use tandem_protocol::space::{FreeSpace, SpaceLevel};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, ServerId};

use super::progress::Followers;
use super::task::{TaskRow, TaskRows};
use crate::replica::ReplicaContext;
use crate::replica::state::INTENT_COPIES;
use crate::space_claims::BURST_BYTES_MIN;

/// For this long after a server has filled up, clients retry while eviction frees space. It is
/// shorter than their default timeout, so that they get the cause if there is nothing to evict.
const EVICTION_GRACE: Span = Span::from_millis(3_000);

/// A pop rewrites a page of this size and is never refused. Such an overwrite is refused only by an
/// exhausted server, which keeps locks and heartbeats working on a full one.
const SMALL_REWRITE_BYTES_MAX: usize = 1 << 10;

/// The servers that must store every write of a key set, and that lack space.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct SpaceShortage {
    pub full: Option<ServerId>,
    /// Set only if there are caches. The rest of this server's space is kept for other keys.
    pub nearly_full: Option<ServerId>,
    /// A full server has no space left for consumers either.
    pub is_exhausted: bool,
}

impl SpaceShortage {
    #[inline]
    pub fn of(ctx: &ReplicaContext<'_>, followers: &Followers) -> SpaceShortage {
        let at = |level| match ctx.level >= Some(level) {
            _ if planted(Mutant::FullIgnored) => None,
            true => Some(ctx.me.server),
            false => followers.server_at(level),
        };
        let nearly_full = if ctx.policy.caches.is_empty() { None } else { at(SpaceLevel::High) };
        let full = at(SpaceLevel::Hard);
        let is_exhausted = full.is_some() && (ctx.is_exhausted || followers.is_any_exhausted());
        SpaceShortage { full, nearly_full, is_exhausted }
    }

    /// Consumers can drain a queue on a full server, even if they move its elements elsewhere.
    pub fn for_batch(self, batch: &Batch) -> SpaceShortage {
        let has_reserve = !self.is_exhausted || planted(Mutant::DrainsWithoutLimit);
        let may_grow = self.limits_any_key() && has_reserve && batch.is_draining();
        if may_grow { SpaceShortage::default() } else { self }
    }

    /// A key with a lease belongs to no cache.
    pub fn for_leases(self) -> SpaceShortage {
        SpaceShortage { nearly_full: None, ..self }
    }

    pub fn limits_any_key(self) -> bool {
        self != SpaceShortage::default()
    }

    /// A disk keeps a replaced value until it is compacted, so overwrites could take the space that
    /// deletes need.
    ///
    /// # Errors
    /// A durable server is exhausted.
    pub fn check_overwrite(self, ctx: &ReplicaContext<'_>) -> Result<(), Refusal> {
        let is_refused =
            self.is_exhausted && ctx.is_durable && !planted(Mutant::OverwritesWithoutLimit);
        self.full.filter(|_| is_refused).map_or(Ok(()), |server| Err(Refusal::Full { server }))
    }

    /// # Errors
    /// `key` must not grow.
    pub fn check_growth(self, caches: &CacheRules, key: &Key) -> Result<(), Refusal> {
        let server = self.full.or(self.nearly_full.filter(|_| caches.cache_of(key).is_some()));
        server.map_or(Ok(()), |server| Err(Refusal::Full { server }))
    }
}

/// Checks that every replica can store an intent of `bytes`, and then apply it (rule 79).
///
/// # Errors
/// The intent does not fit in the `usable` part of a server's free space.
pub fn check_intent_space(
    ctx: &ReplicaContext<'_>,
    followers: &Followers,
    bytes: usize,
    usable: impl Fn(FreeSpace) -> u64,
) -> Result<(), Refusal> {
    let own = ctx.free_space().map(|free| (ctx.me.server, free));
    let others = followers.free_space().filter(|_| !planted(Mutant::FollowerSpaceIgnored));
    let needed = (INTENT_COPIES * bytes) as u64;
    let short = own.into_iter().chain(others).find(|&(_, free)| usable(free) < needed);
    short.map_or(Ok(()), |(server, _)| Err(Refusal::Full { server }))
}

/// Checks a batch whose steps have run on `rows`. Scripts that clean up often log an event too.
///
/// # Errors
/// It adds more than it frees, in a namespace that has used its reserve (rule 84).
pub fn check_namespace_reserve(
    ctx: &ReplicaContext<'_>,
    batch: &Batch,
    rows: &TaskRows,
) -> Result<(), Refusal> {
    let exhausted = &ctx.policy.exhausted_namespaces;
    if exhausted.is_empty() || !batch.is_draining() {
        return Ok(());
    }
    let is_limited = |row: &&TaskRow| {
        NamespacePrefix::split(&row.key).is_some_and(|(prefix, _)| exhausted.contains(&prefix))
    };
    let growth: i64 = rows.as_slice().iter().filter(is_limited).map(TaskRow::growth).sum();
    if growth > 0 { Err(Refusal::QuotaExceeded) } else { Ok(()) }
}

/// Checks a write on a full server that replaces a value by one of `bytes`, which is no longer. The
/// old value takes space until it is compacted, and the log has the new one too (rule 16).
///
/// # Errors
/// The write is a burst or part of one, and the reserve of a replica's server is used up.
pub fn check_rewrite(
    ctx: &ReplicaContext<'_>,
    followers: &Followers,
    bytes: usize,
) -> Result<(), Refusal> {
    let is_burst = bytes > BURST_BYTES_MIN || ctx.counters.recent_writes.is_burst(ctx.now);
    if bytes <= SMALL_REWRITE_BYTES_MAX || !is_burst {
        return Ok(());
    }
    check_intent_space(ctx, followers, bytes, |free| free.with_reserve)
}

/// Whether a write must wait for a measurement of space, because the writes since the last one may
/// have used up the free space of a replica's server (rule 16).
#[inline]
pub fn awaits_measurement(
    ctx: &ReplicaContext<'_>,
    followers: &Followers,
    write: &Command,
) -> bool {
    if !ctx.counters.recent_writes.is_burst(ctx.now) {
        return false;
    }
    // A follower's report may not include the entries that are on their way.
    let in_flight = (ctx.memory.primary_writes + ctx.memory.large_writes) as u64;
    let is_short = ctx.free_space().is_some_and(|free| free.for_writes == 0)
        || followers.free_space().any(|(_, free)| free.for_writes <= in_flight);
    // On a full server, the evaluation refuses the writes that add data.
    is_short && may_store(write) && SpaceShortage::of(ctx, followers).full.is_none()
}

/// Whether a write may store data, other than in the parts that `check_intent_space` admits.
fn may_store(write: &Command) -> bool {
    let stores = || write.stores() || changes_ttl(write);
    let Command::Batch(command) = write else { return stores() };
    match command.role {
        BatchRole::Upload { .. } | BatchRole::Stage { .. } => false,
        BatchRole::Script(_) => true,
        BatchRole::Standalone | BatchRole::Prepare { .. } | BatchRole::Commit { .. } => stores(),
    }
}

/// A TTL is a part of its row, so a change of it stores the value again.
fn changes_ttl(write: &Command) -> bool {
    let is_expire = |update: &Update| matches!(update.action, Action::Expire(..));
    let is_expire_step = |step: &Step| match &step.action {
        StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
            is_expire(update)
        }
        _ => false,
    };
    match write {
        Command::Update(it) => is_expire(&it.update),
        Command::Transaction { updates } => updates.iter().any(|it| is_expire(&it.update)),
        Command::Batch(command) => command.batch.steps.iter().any(is_expire_step),
        _ => false,
    }
}

/// Turns the first refusals of a shortage into retries.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct EvictionGrace {
    is_short: bool,
    since: Time,
}

impl EvictionGrace {
    /// Is called regularly, so that the end of a shortage is noticed.
    pub fn observe(&mut self, ctx: &ReplicaContext<'_>, shortage: SpaceShortage) {
        if !ctx.policy.caches.is_empty() && shortage.limits_any_key() != self.is_short {
            *self = EvictionGrace { is_short: !self.is_short, since: ctx.now };
        }
    }

    pub fn soften(&self, ctx: &ReplicaContext<'_>, refusal: Refusal) -> Refusal {
        let may_pass = !ctx.policy.caches.is_empty() && ctx.now < self.since + EVICTION_GRACE;
        if may_pass && matches!(refusal, Refusal::Full { .. }) { Refusal::Busy } else { refusal }
    }
}
