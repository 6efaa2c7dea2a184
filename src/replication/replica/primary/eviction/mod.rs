//! Evicts the keys of caches, in the order of each cache's policy (rule 71).
//!
//! ```text
//!   request: free N bytes --> read candidates --> task: delete a page of them --> commit --+
//!                                  ^-------------------- while bytes are wanted -----------+
//! ```
//!
//! An eviction is an ordinary log entry without an origin, and shares the turns of expiry. Nothing
//! here is durable: servers repeat their requests while they need space.

mod ages;
mod candidates;

use std::collections::BTreeMap;

use tandem_protocol::collections::KeyEvent;
use tandem_protocol::message::{Command, StepAction};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Expiration, Row, stored_bytes};
use tandem_protocol::settings::{CacheRule, CacheRules, EvictionPolicy};
use tandem_protocol::system::TTL_INDEX_PREFIX;
use tandem_protocol::types::{Key, KeySet, Op, ReplicationLogEntry};

pub use self::candidates::Victim;
use self::candidates::{CandidateRead, Candidates};
use super::requests::{PendingStoreRead, PendingStoreReads};
use super::task::{Job, TaskRow, TaskRows};
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// The size of a page until the size of the keys is known.
const FIRST_PAGE_KEYS: u64 = 4;

/// The eviction at one primary.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Eviction {
    /// The rules from which `caches` was built.
    rules: CacheRules,
    /// The caches in this key set. Empty until the first request.
    caches: BTreeMap<Key, CacheProgress>,
    /// The bytes that a server needs from any cache.
    wanted: u64,
    step: EvictionStep,
    /// The mean size of the keys in the last page.
    key_bytes: u64,
    /// Deadlines and ages are not comparable, so caches of both kinds take turns.
    prefers_expiring: bool,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct CacheProgress {
    candidates: Candidates,
    /// The bytes by which the cache exceeds its size.
    excess: u64,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
enum EvictionStep {
    #[default]
    Idle,
    Reading {
        cache: Key,
        read: CandidateRead,
    },
    /// The rules have changed during a read.
    Discarding,
    Evaluating,
    /// No measurement includes these freed bytes yet.
    Committing {
        op: Op,
        bytes: u64,
    },
}

/// The cache from which a key may be evicted.
fn cache_of<'a>(rules: &'a CacheRules, key: &Key, expiration: Expiration) -> Option<&'a Key> {
    match expiration {
        Expiration::WithLease(_) if !planted(Mutant::EvictsLeasedKey) => None,
        Expiration::At(_) if planted(Mutant::EvictsProtectedKey) => rules.0.keys().next(),
        Expiration::Never if !planted(Mutant::EvictsKeyWithoutTtl) => rules
            .cache_of(key)
            .filter(|cache| rules.0[*cache].policy != EvictionPolicy::VolatileLru),
        _ => rules.cache_of(key),
    }
}

/// A request has loaded `rows`. A `Stat` is no use, because tools inspect whole databases that way.
#[inline]
pub fn note_uses(
    state: &ReplicaState,
    ctx: &mut ReplicaContext<'_>,
    command: &Command,
    rows: &TaskRows,
) {
    let mut note = |row: &TaskRow| {
        if row.state.is_some() {
            note_use(state, ctx, &row.key);
        }
    };
    match command {
        Command::Stat { .. } => {}
        Command::Batch(command) if command.script().is_none() => {
            let uses =
                command.batch.steps.iter().filter(|it| !matches!(it.action, StepAction::Stat));
            uses.filter_map(|step| rows.find(&step.key)).for_each(note);
        }
        _ => rows.as_slice().iter().for_each(&mut note),
    }
}

/// A request has found `key`.
#[inline]
pub fn note_use(state: &ReplicaState, ctx: &mut ReplicaContext<'_>, key: &Key) {
    let caches = &ctx.policy.caches;
    if !caches.is_empty() && caches.cache_of(key).is_some() && !planted(Mutant::ReadsNotCounted) {
        ctx.counters.recent_uses.note(key, next_op(state), ctx.limits.recent_uses_max);
    }
}

/// The time of a use, which is later than that of all writes so far.
fn next_op(state: &ReplicaState) -> Op {
    Op(state.log.prepared().0 + 1)
}

/// When a key was last used. A new primary knows only when it was written.
fn used_at(ctx: &ReplicaContext<'_>, key: &Key, written_at: Op, now: Op) -> Op {
    let age = ctx.counters.recent_uses.age(key, now);
    age.map_or(written_at, |age| written_at.max(Op(now.0.saturating_sub(age))))
}

impl Eviction {
    /// A request is a measurement, so it replaces the earlier one. Of the servers' needs, the
    /// largest counts.
    pub fn on_request(
        &mut self,
        ctx: &ReplicaContext<'_>,
        set: KeySet,
        cache: Option<&Key>,
        bytes: u64,
    ) {
        self.follow_rules(ctx, set);
        let bytes = match self.step {
            EvictionStep::Committing { bytes: freed, .. } => bytes.saturating_sub(freed),
            _ => bytes,
        };
        match cache {
            None => self.wanted = self.wanted.max(bytes),
            Some(cache) => self.caches.get_mut(cache).into_iter().for_each(|it| it.excess = bytes),
        }
    }

    fn follow_rules(&mut self, ctx: &ReplicaContext<'_>, set: KeySet) {
        if self.rules != ctx.policy.caches {
            self.rules.clone_from(&ctx.policy.caches);
            let caches = self.rules.in_key_set(ctx.view.spread(), set);
            let start = |rule: &CacheRule| CacheProgress {
                candidates: Candidates::new(rule.policy),
                excess: 0,
            };
            self.caches = caches.map(|(cache, rule)| (cache.clone(), start(rule))).collect();
            if let EvictionStep::Reading { .. } = self.step {
                self.step = EvictionStep::Discarding;
            }
        }
    }

    /// Whether a turn has something to do.
    #[inline]
    pub fn needs_turn(&self) -> bool {
        let is_wanted = self.wanted > 0 || self.caches.values().any(|cache| cache.excess > 0);
        is_wanted && self.step == EvictionStep::Idle
    }

    /// Notes the keys that a committed entry has stored.
    #[inline]
    pub fn on_committed(&mut self, entry: &ReplicationLogEntry) {
        if matches!(self.step, EvictionStep::Committing { op, .. } if op <= entry.op) {
            self.step = EvictionStep::Idle;
        }
        if self.caches.is_empty() {
            return;
        }
        let is_reading = matches!(self.step, EvictionStep::Reading { .. });
        for change in entry.changes().filter(|change| change.value.is_some()) {
            let cache = cache_of(&self.rules, change.key, change.expiration);
            if let Some(cache) = cache.and_then(|cache| self.caches.get_mut(cache)) {
                cache.candidates.on_stored(change.key, change.expiration, is_reading);
            }
        }
    }

    /// The caches that must give up keys now.
    fn shrinking(&mut self) -> impl Iterator<Item = (&Key, &mut Candidates)> {
        let needs_any = self.wanted > 0;
        let caches = self.caches.iter_mut().filter(move |(_, cache)| needs_any || cache.excess > 0);
        caches.map(|(prefix, cache)| (prefix, &mut cache.candidates))
    }

    /// Reads candidates until each cache has one, and then returns the job for a page. `is_free`
    /// must reject every key that `evaluate` would skip, or that key would be read again and again.
    pub fn take_turn(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        reads: &mut PendingStoreReads,
        is_free: impl Fn(&Key) -> bool,
    ) -> Option<Job> {
        self.follow_rules(ctx, set);
        if !self.needs_turn() || self.start_read(ctx, set, reads) {
            return None;
        }
        let bytes = self.caches.values().map(|cache| cache.excess).fold(self.wanted, u64::max);
        let count =
            bytes.checked_div(self.key_bytes).map_or(FIRST_PAGE_KEYS, |it| it.saturating_add(1));
        let count = count.min(ctx.limits.index_page_rows_max.into()) as usize;
        let mut victims = Vec::new();
        self.prefers_expiring ^= true;
        let prefers_expiring = self.prefers_expiring;
        let rank = |victim: &Victim| match victim.used_at {
            Some(used_at) => (prefers_expiring, used_at.0),
            None => (!prefers_expiring, victim.expiration.deadline().map_or(u64::MAX, |it| it.0)),
        };
        while victims.len() < count
            && self.shrinking().all(|(_, candidates)| candidates.next_read().is_none())
        {
            let firsts = self.shrinking().filter_map(|(_, it)| Some((rank(it.first()?), it)));
            let Some((_, candidates)) = firsts.min_by_key(|(rank, _)| *rank) else { break };
            match candidates.pop().filter(|victim| is_free(&victim.key)) {
                Some(victim) => victims.push(victim),
                None => candidates.on_skipped(),
            }
        }
        if victims.is_empty() {
            // Nothing can be evicted before the next request.
            self.wanted = 0;
            self.caches.values_mut().for_each(|cache| cache.excess = 0);
            return None;
        }
        self.step = EvictionStep::Evaluating;
        Some(Job::Evict(victims))
    }

    /// Returns false if no cache needs a read.
    fn start_read(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        reads: &mut PendingStoreReads,
    ) -> bool {
        let Some((cache, read)) = self.shrinking().find_map(|(cache, candidates)| {
            let read = candidates.next_read()?;
            candidates.on_read_started(&read);
            Some((cache.clone(), read))
        }) else {
            return false;
        };
        let (prefix, after) = match &read {
            CandidateRead::Index { after } => (TTL_INDEX_PREFIX.into(), Some(after.clone())),
            CandidateRead::Keys { after } => (cache.clone(), after.clone()),
        };
        let size = PageLimits {
            keys_only: matches!(read, CandidateRead::Keys { .. }),
            ..PageLimits::new(ctx.limits.index_page_rows_max, ctx.limits.page_bytes_max)
        };
        let token = reads.start(ctx, PendingStoreRead::EvictionCandidates);
        ctx.effect(StoreRead::Range { set, token, prefix, after, size });
        self.step = EvictionStep::Reading { cache, read };
        true
    }

    pub fn on_read(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
    ) {
        ctx.pending.expiry.charge(ctx.now, rows.len().max(1));
        if let EvictionStep::Reading { cache, read } = std::mem::take(&mut self.step)
            && let Some(progress) = self.caches.get_mut(&cache)
        {
            let is_evictable =
                |key: &Key, expiration| cache_of(&self.rules, key, expiration) == Some(&cache);
            let now = next_op(state);
            let uses = (now, |row: &Row| used_at(ctx, &row.key, row.revision.op, now));
            progress.candidates.on_read(&cache, read, (rows, through), is_evictable, uses);
        }
    }

    /// Deletes as many victims as are needed, in the entry `op`. Each is checked against the newest
    /// state of its key and against the current rules.
    pub fn evaluate(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        victims: Vec<Victim>,
        rows: &mut TaskRows,
        op: Op,
        is_reserved: impl Fn(&Key) -> bool,
    ) {
        let mut freed = 0;
        let mut count = 0;
        let mut unneeded = Vec::new();
        for victim in victims {
            let row = rows.get(&victim.key);
            let prefix = cache_of(&ctx.policy.caches, &row.key, row.expiration());
            let (Some(state), Some(prefix)) = (&row.state, prefix) else { continue };
            let Some(cache) = self.caches.get_mut(prefix) else { continue };
            let written_at = state.revision.map_or(op, |revision| revision.op);
            let is_used =
                victim.used_at.is_some_and(|at| used_at(ctx, &row.key, written_at, op) > at);
            if state.expiration != victim.expiration || is_used || is_reserved(&row.key) {
                cache.candidates.on_skipped();
            } else if self.wanted == 0 && cache.excess == 0 {
                unneeded.push((prefix, victim));
            } else {
                let value_bytes = stored_bytes(state.kind, &state.value).max(state.length as u64);
                let bytes = row.key.len() as u64 + value_bytes;
                self.wanted = self.wanted.saturating_sub(bytes);
                cache.excess = cache.excess.saturating_sub(bytes);
                (freed, count) = (freed + bytes, count + 1);
                ctx.counters.count_evicted(&row.key);
                row.delete();
                row.note([KeyEvent::Evicted]);
            }
        }
        for (prefix, victim) in unneeded.into_iter().rev() {
            if let Some(cache) = self.caches.get_mut(prefix) {
                cache.candidates.put_back(victim);
            }
        }
        self.step = EvictionStep::Idle;
        if let Some(mean) = freed.checked_div(count) {
            (self.key_bytes, self.step) = (mean, EvictionStep::Committing { op, bytes: freed });
        }
    }
}
