//! `[[cache]]`: the keys that may be evicted.

use tandem_protocol::database::Database;
use tandem_protocol::settings::{CacheRule, CacheRules, EvictionPolicy};
use tandem_protocol::types::Key;
use toml::Spanned;

use super::error::ConfigError;
use super::schema::CACHE;
use super::section::TomlSection;

/// The limit on the prefixes of one cache together.
const PREFIX_BYTES_MAX: usize = 1 << 10;

pub(super) fn cache_rules(root: &TomlSection<'_>) -> Result<CacheRules, ConfigError> {
    let mut caches = CacheRules::default();
    for (table, span) in root.tables("cache")? {
        let section = TomlSection::new(root.source, "cache", CACHE, table, span)?;
        let wrong = |key, problem, remedy: &str| Err(section.error_at(key, problem, remedy));
        let number = section.number("database", 0, u64::from(Database::COUNT) - 1)?;
        let name = section.text("prefix")?.map(Spanned::into_inner);
        if number.is_none() && name.is_none_or(str::is_empty) {
            return wrong("prefix", "missing", "name the cache by `database`, `prefix` or both");
        }
        let database = number.and_then(|it| Database::new(it.into_inner())).unwrap_or_default();
        let stored = |name: &str| database.key_prefix(&Key::copy_from_slice(name.as_bytes()));
        let prefix = stored(name.unwrap_or_default());
        let except = section.texts("except")?.map(Spanned::into_inner).unwrap_or_default();
        let mut except = Vec::from_iter(except.iter().map(|name| stored(name.get_ref())));
        except.sort_unstable();
        except.dedup_by(|longer, shorter| longer.starts_with(shorter));

        let bytes = prefix.len() + except.iter().map(Key::len).sum::<usize>();
        if caches.0.len() == CacheRules::COUNT_MAX || bytes > PREFIX_BYTES_MAX {
            let remedy = format!(
                "use at most {} caches, with up to {PREFIX_BYTES_MAX} bytes of prefixes each",
                CacheRules::COUNT_MAX
            );
            return wrong("prefix", "too many caches, or the prefixes are too long", &remedy);
        }
        if except.iter().any(|longer| !longer.starts_with(&prefix) || *longer == prefix) {
            let remedy = "write each exception in full, starting with the cache's prefix";
            return wrong("except", "not a part of the cache", remedy);
        }
        let overlaps = |other: &Key| {
            Database::split(other).0 == Database::split(&prefix).0
                && (other.starts_with(&prefix) || prefix.starts_with(other))
        };
        if caches.0.keys().any(overlaps) {
            return wrong("prefix", "overlaps another cache", "remove one [[cache]] section");
        }
        let policy = eviction_policy(&section, "policy")?;
        if policy == EvictionPolicy::VolatileLru {
            let remedy = "use a namespace, or list the keys to keep in `except`";
            return wrong("policy", "only a namespace can have this policy", remedy);
        }
        caches.0.insert(prefix, CacheRule { bytes_max: section.capacity("size")?, except, policy });
    }
    Ok(caches)
}

pub(super) fn eviction_policy(
    section: &TomlSection<'_>,
    key: &'static str,
) -> Result<EvictionPolicy, ConfigError> {
    let Some(name) = section.text(key)? else { return Ok(EvictionPolicy::default()) };
    EvictionPolicy::named(name.get_ref()).ok_or_else(|| {
        let names = EvictionPolicy::ALL.map(EvictionPolicy::name).join(", ");
        section.error_at(key, "unknown policy", format!("use one of {names}"))
    })
}

#[cfg(test)]
mod tests {
    //! Goal: a cache has exactly the keys that its section names.
    //! Method: valid sections, and likely mistakes.

    use super::*;
    use crate::{ClusterConfig, loopback_example};

    fn caches(sections: &str) -> Result<CacheRules, String> {
        let text = loopback_example("test", 2, 4_700) + sections;
        let config = ClusterConfig::parse(&text, "cluster.toml");
        config.map(|it| it.cluster_settings().caches).map_err(|error| error.to_string())
    }

    #[test]
    fn a_cache_is_a_database_or_a_prefix() {
        let text = "[[cache]]\ndatabase = 1\nsize = \"2MiB\"\nexcept = [\"lock:\"]\n\
                    [[cache]]\nprefix = \"page:\"\n";
        let rules = caches(text).expect("it is valid");
        let key = |name: &'static str| Database::ALL[1].key(&name.into());
        assert_eq!(rules.cache_of(&key("a")).and_then(|it| rules.0[it].bytes_max), Some(2 << 20));
        assert!(rules.cache_of(b"page:1").is_some());
        assert_eq!((rules.cache_of(&key("lock:a")), rules.cache_of(b"a")), (None, None));
    }

    #[test]
    fn mistakes_that_would_evict_other_keys_are_errors() {
        for (text, cause) in [
            ("size = \"1GiB\"", "name the cache"),
            ("prefix = \"\"", "name the cache"),
            ("database = 1\npolicy = \"lfu\"", "use one of allkeys-lru"),
            ("database = 1\npolicy = \"volatile-lru\"", "only a namespace"),
            ("prefix = \"page:\"\nexcept = [\"lock:\"]", "not a part"),
            ("prefix = \"page:\"\n[[cache]]\ndatabase = 0", "overlaps"),
        ] {
            let error = caches(&format!("[[cache]]\n{text}\n")).expect_err(text);
            assert!(error.contains(cause), "{error}");
        }
    }
}
