//! The options of a namespace, which `create` and `set` share.

use std::collections::BTreeSet;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use tandem_protocol::database::DatabaseNumber;
use tandem_protocol::settings::{EvictionPolicy, Namespace, NamespaceOptions};

#[derive(Debug, clap::Args)]
pub struct OptionArgs {
    /// Limit on the keys and values, such as 20GiB, or `none`. It is the namespace's maxmemory
    /// [default: none at creation, otherwise unchanged]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    size: Option<SizeLimit>,
    /// Number of databases, up to 255. It cannot be lowered [default: 16 at creation, otherwise
    /// unchanged]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    databases: Option<u8>,

    /// Databases whose keys are evicted at the limit, such as 1,2, or `none` [default: none at
    /// creation, otherwise unchanged]
    #[arg(long, value_name = "LIST", value_parser = databases)]
    cache_databases: Option<BTreeSet<u8>>,
    /// Which of their keys are evicted first: the least recently used, the same among the keys with
    /// a TTL, or the next to expire [default: allkeys-lru at creation, otherwise unchanged]
    #[arg(long, value_name = "POLICY", value_parser = policy())]
    cache_policy: Option<EvictionPolicy>,
    /// Allow FLUSHALL, and FLUSHDB outside the cache databases [default: on at creation, otherwise
    /// unchanged]
    #[arg(long, value_name = "SWITCH", value_parser = switch())]
    flush: Option<bool>,
}

#[derive(Clone, Copy, Debug)]
struct SizeLimit(Option<u64>);

impl OptionArgs {
    pub fn is_empty(&self) -> bool {
        self.size.is_none()
            && self.databases.is_none()
            && self.cache_databases.is_none()
            && self.cache_policy.is_none()
            && self.flush.is_none()
    }

    pub fn applied_to(&self, options: NamespaceOptions) -> NamespaceOptions {
        NamespaceOptions {
            bytes_max: self.size.map_or(options.bytes_max, |size| size.0),
            databases: self.databases.unwrap_or(options.databases),
            cache_databases: self.cache_databases.clone().unwrap_or(options.cache_databases),
            cache_policy: self.cache_policy.unwrap_or(options.cache_policy),
            may_flush: self.flush.unwrap_or(options.may_flush),
            ..options
        }
    }
}

pub fn switch() -> impl TypedValueParser<Value = bool> {
    PossibleValuesParser::new(["on", "off"]).map(|word| word == "on")
}

fn policy() -> impl TypedValueParser<Value = EvictionPolicy> {
    let names = PossibleValuesParser::new(EvictionPolicy::ALL.map(EvictionPolicy::name));
    names.map(|name| EvictionPolicy::named(&name).unwrap_or_default())
}

pub fn name(text: &str) -> Result<String, String> {
    Namespace::check_name(text).map(|()| text.to_owned()).map_err(|error| error.to_string())
}

pub fn database(text: &str) -> Result<u8, String> {
    let number = text.trim().parse().ok().filter(|it| DatabaseNumber::new(*it).is_some());
    number.ok_or_else(|| format!("expected a database from 0 to {}", DatabaseNumber::COUNT_MAX - 1))
}

fn databases(text: &str) -> Result<BTreeSet<u8>, String> {
    if text.trim() == "none" {
        Ok(BTreeSet::new())
    } else {
        text.split(',').map(database).collect()
    }
}

/// As for `maxmemory`, 0 means no limit.
fn size(text: &str) -> Result<SizeLimit, &'static str> {
    match text.trim() {
        "none" | "0" => Ok(SizeLimit(None)),
        text => tandem_config::redis_bytes_of(text)
            .or(text.parse().ok())
            .map(|bytes| SizeLimit(Some(bytes).filter(|bytes| *bytes > 0)))
            .ok_or("expected a size with a unit, such as 512MiB or 20GiB, or `none`"),
    }
}
