//! The namespaces in `status`, the console and the metrics.

use serde_json::{Value, json};
use tandem_protocol::message::NamespaceStatus;

use super::KeySetCondition;
use crate::metrics::{MetricsSnapshot, catalog};

/// The worst critical condition of the namespace's key sets, such as "key set lost" or
/// "22 key sets unavailable". `sets` has the condition of every key set.
#[must_use]
pub fn key_set_fault(namespace: &NamespaceStatus, sets: &[KeySetCondition]) -> Option<String> {
    let own = match namespace.key_set {
        Some(set) => std::slice::from_ref(sets.get(usize::from(set.0))?),
        None => sets,
    };
    let worst = own.iter().filter(|it| it.is_critical()).min()?;
    Some(match own.iter().filter(|it| *it == worst).count() {
        1 => format!("key set {}", worst.name()),
        count => format!("{count} key sets {}", worst.name()),
    })
}

#[must_use]
pub fn json(namespace: &NamespaceStatus) -> Value {
    let NamespaceStatus { name, key_set, options, size, activity } = namespace;
    json!({
        "name": name,
        "key_set": key_set.map(|set| set.0),
        "sharded": key_set.is_none(),
        "bytes": size.bytes,
        "cache_bytes": size.cache_bytes,
        "bytes_max": options.bytes_max,
        "full": size.fills(options),
        "expired_keys": size.removed.expired,
        "evicted_keys": size.removed.evicted,
        "offline": options.is_offline,
        "databases": options.databases,
        "cache_databases": options.cache_databases,
        "cache_policy": options.cache_policy.name(),
        "flush": options.may_flush,
        "connections": activity.connections,
        "commands_per_second": activity.commands_per_second,
        "errors_per_minute": activity.errors_per_minute,
        "slow_commands_per_minute": activity.slow_commands_per_minute,
    })
}

pub(crate) fn add_metrics(sheet: &mut MetricsSnapshot, namespaces: &[NamespaceStatus]) {
    let mut gauge = |metric, value: fn(&NamespaceStatus) -> Option<u64>| {
        let rows = namespaces.iter().filter_map(|it| Some(([&it.name], value(it)? as f64)));
        sheet.gauges(metric, rows);
    };
    gauge(catalog::NAMESPACE_BYTES, |it| Some(it.size.bytes));
    gauge(catalog::NAMESPACE_CACHE_BYTES, |it| Some(it.size.cache_bytes));
    gauge(catalog::NAMESPACE_SIZE_BYTES, |it| it.options.bytes_max);
    gauge(catalog::NAMESPACE_EVICTED_KEYS, |it| Some(it.size.removed.evicted));
    gauge(catalog::NAMESPACE_CONNECTIONS, |it| Some(it.activity.connections));
    gauge(catalog::NAMESPACE_COMMANDS_PER_SECOND, |it| Some(it.activity.commands_per_second));
    gauge(catalog::NAMESPACE_ERRORS_PER_MINUTE, |it| Some(it.activity.errors_per_minute));
    gauge(catalog::NAMESPACE_SLOW_COMMANDS_PER_MINUTE, |it| {
        Some(it.activity.slow_commands_per_minute)
    });
}
