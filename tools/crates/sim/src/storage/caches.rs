//! The caches of a world, and the requests to evict from them (rule 71).

use tandem_protocol::settings::{CacheRule, CacheRules, EvictionPolicy, EvictionRequest};
use tandem_protocol::types::{Key, KeySet, ServerId};
use tandem_replication::effect::WorkerInput;

use crate::Node;
use crate::oracle::Fact;
use crate::world::World;
use crate::world::node::Input;

/// Prefixes of the workload's keys. One key set has a cache with exceptions, and one has two
/// caches.
const CACHES: [(&str, EvictionPolicy); 3] = [
    ("0/", EvictionPolicy::AllKeysLru),
    ("1/0", EvictionPolicy::Expiry),
    ("1/2", EvictionPolicy::VolatileLru),
];
const EXCEPTIONS: [&str; 2] = ["0/1", "0/queue"];

/// The oracle's own reading of the rules.
pub(crate) fn may_be_evicted(key: &Key, has_ttl: bool) -> bool {
    let has = |prefix: &str| key.starts_with(prefix.as_bytes());
    let evicts =
        |(prefix, policy)| has(prefix) && (has_ttl || policy != EvictionPolicy::VolatileLru);
    CACHES.into_iter().any(evicts) && !EXCEPTIONS.into_iter().any(has)
}

impl World {
    /// A process learns the rules only here, so that the members of a key set can differ in them.
    pub(crate) fn request_eviction(&mut self, server: ServerId, bytes: u64, is_for_size: bool) {
        let node = Node::Server(server);
        let Some(process) = self.alive_at(node) else { return };
        self.record(Fact::CachesDefined);
        let rule = |(prefix, policy)| {
            let except = EXCEPTIONS.into_iter().filter(|it| it.starts_with(prefix)).map(Key::from);
            (
                Key::from(prefix),
                CacheRule { bytes_max: None, except: Vec::from_iter(except), policy },
            )
        };
        let request = |set: u16| {
            let cache = is_for_size.then(|| CACHES[usize::from(set) % CACHES.len()].0.into());
            EvictionRequest { set: KeySet(set), cache, bytes }
        };
        let rules = WorkerInput::Caches(CacheRules(CACHES.map(rule).into()));
        let requests = WorkerInput::Evict((0..self.settings.key_sets).map(request).collect());
        for input in [rules, requests] {
            self.deliver_input(node, process, Input::Worker(input));
        }
    }
}
