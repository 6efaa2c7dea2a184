//! Compiled scripts by their SHA-1 digest, bounded in number and size.
//!
//! Eviction is LRU. Scripts from `SCRIPT LOAD` are evicted only if no script from `EVAL` is left.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::compile::CompiledScript;

const SCRIPTS_MAX: usize = 10_000;
const CACHE_BYTES_MAX: usize = 64 << 20;

/// The command that brought a script, in the order of eviction.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum CachedScriptOrigin {
    Eval,
    Load,
}

/// The script with the lowest rank is evicted first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct EvictionRank {
    origin: CachedScriptOrigin,
    last_use: u64,
}

#[derive(Default)]
pub struct ScriptCache {
    programs: HashMap<String, (Arc<CompiledScript>, EvictionRank)>,
    by_rank: BTreeMap<EvictionRank, String>,
    uses: u64,
    bytes: usize,
}

fn size(program: &CompiledScript) -> usize {
    program.source.len() + program.bytecode.len()
}

impl ScriptCache {
    pub fn contains(&self, digest: &str) -> bool {
        self.programs.contains_key(digest)
    }

    /// Looks up a script, and marks it as used by a command of this kind.
    pub fn get(&mut self, digest: &str, origin: CachedScriptOrigin) -> Option<Arc<CompiledScript>> {
        let (program, rank) = self.programs.get_mut(digest)?;
        let digest = self.by_rank.remove(rank).expect("every script has a rank");
        self.uses += 1;
        *rank = EvictionRank { origin: origin.max(rank.origin), last_use: self.uses };
        self.by_rank.insert(*rank, digest);
        Some(program.clone())
    }

    /// Adds a script that is not in the cache.
    pub fn insert(
        &mut self,
        digest: &str,
        program: Arc<CompiledScript>,
        origin: CachedScriptOrigin,
    ) {
        self.bytes += size(&program);
        while (self.programs.len() >= SCRIPTS_MAX || self.bytes > CACHE_BYTES_MAX)
            && let Some((_, victim)) = self.by_rank.pop_first()
        {
            let (victim, _) = self.programs.remove(&victim).expect("every rank has a script");
            self.bytes -= size(&victim);
        }
        self.uses += 1;
        let rank = EvictionRank { origin, last_use: self.uses };
        self.by_rank.insert(rank, digest.to_owned());
        self.programs.insert(digest.to_owned(), (program, rank));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the cache stays within its limits, and keeps loaded and recently used scripts.
    //! Method: insert more scripts, and more bytes, than fit.

    use super::super::compile::DeclaredWriteMode;
    use super::*;

    #[test]
    fn eviction_spares_loaded_and_recently_used_scripts() {
        for (bytes, fitting) in [(1, SCRIPTS_MAX), (1 << 20, CACHE_BYTES_MAX >> 20)] {
            let (source, writes) = (vec![b' '; bytes].into(), DeclaredWriteMode::Undeclared);
            let (digest, bytecode, statements) = Default::default();
            let program = Arc::new(CompiledScript {
                source,
                digest,
                bytecode,
                statements,
                writes,
                is_library: false,
            });
            let mut cache = ScriptCache::default();
            cache.insert("loaded", program.clone(), CachedScriptOrigin::Load);
            cache.insert("used", program.clone(), CachedScriptOrigin::Eval);
            for number in 0..2 * fitting {
                cache.insert(&number.to_string(), program.clone(), CachedScriptOrigin::Eval);
                assert!(cache.get("used", CachedScriptOrigin::Eval).is_some());
            }
            assert_eq!(cache.programs.len(), fitting);
            assert!(cache.contains("loaded") && !cache.contains("0"));
        }
    }
}
