//! The namespaces in `status`, the console and the metrics.

use serde_json::{Value, json};
use tandem_protocol::message::NamespaceStatus;

use crate::metrics::MetricsSnapshot;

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
    let mut gauge = |name: &str, help: &str, value: fn(&NamespaceStatus) -> Option<u64>| {
        let row = |it: &NamespaceStatus| Some((vec![("name", it.name.clone())], value(it)? as f64));
        sheet.gauges(name, help, namespaces.iter().filter_map(row));
    };
    gauge("namespace_bytes", "Bytes of a namespace's keys and values", |it| Some(it.size.bytes));
    gauge("namespace_cache_bytes", "The part in cache databases", |it| Some(it.size.cache_bytes));
    gauge("namespace_size_bytes", "The limit on a namespace's bytes", |it| it.options.bytes_max);
    gauge("namespace_evicted_keys", "Keys that the running servers have evicted", |it| {
        Some(it.size.removed.evicted)
    });
    gauge("namespace_connections", "Redis connections to a namespace", |it| {
        Some(it.activity.connections)
    });
    gauge("namespace_commands_per_second", "Redis commands of a namespace", |it| {
        Some(it.activity.commands_per_second)
    });
    gauge("namespace_errors_per_minute", "Error replies of a namespace", |it| {
        Some(it.activity.errors_per_minute)
    });
    gauge("namespace_slow_commands_per_minute", "New entries of a namespace's slow logs", |it| {
        Some(it.activity.slow_commands_per_minute)
    });
}
