//! `CONFIG GET`, `SET` and `RESETSTAT`.
//!
//! A parameter that is safe to ignore is remembered (`parameters.rs`). One that would promise
//! something false accepts only the value that describes Tandem.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tandem_protocol::collections::glob;
use tandem_protocol::settings::{ConfigParameters, EvictionPolicy};

use super::parameters::{self, bytes_of, former_name, number};
use crate::commands::{help, is_keyword, quoted, syntax_error, unknown_subcommand};
use crate::pubsub::NotificationClasses;
use crate::resp::reply::RespReply;
use crate::state::parameters::{
    IDLE_TIMEOUT, KEEPALIVE, NOTIFICATIONS, SLOWLOG_LENGTH, SLOWLOG_LENGTH_MAX, SLOWLOG_THRESHOLD,
    TRACKED_KEYS,
};
use crate::state::stats::SidecarCounters;
use crate::state::{RespServer, cluster_usage};

const FIXED: &[(&str, &str)] =
    &[("cluster-enabled", "no"), ("maxmemory", "0"), ("min-replicas-to-write", "0")];

/// The limit of Linux.
const KEEPALIVE_SECONDS_MAX: i64 = 32_767;

/// Runs `CONFIG` with the arguments after its name.
pub async fn run(server: &RespServer, args: &[Bytes]) -> Result<RespReply, RespReply> {
    match args {
        [arg, patterns @ ..] if is_keyword(arg, "get") && !patterns.is_empty() => {
            let patterns = Vec::from_iter(patterns.iter().map(|it| it.to_ascii_lowercase()));
            let mut found = parameters(server);
            found.retain(|name, _| patterns.iter().any(|it| glob::matches(it, name.as_bytes())));
            if let Some(value) = found.get_mut("maxmemory") {
                *value = cluster_usage::current(server).await.totals.bytes_max.to_string();
            }
            let pair = |(name, value)| (RespReply::bulk(name), RespReply::bulk(value));
            Ok(RespReply::Map(found.into_iter().map(pair).collect()))
        }
        [arg, pairs @ ..] if is_keyword(arg, "set") && pairs.len() >= 2 => {
            set(server, pairs).await?;
            server.call_all(|it| it.on_parameters_changed()).await;
            Ok(RespReply::OK)
        }
        [arg] if is_keyword(arg, "resetstat") => {
            server.call_all(|it| *it.counters() = SidecarCounters::default()).await;
            Ok(RespReply::OK)
        }
        [arg] if is_keyword(arg, "help") => Ok(help("CONFIG")),
        [arg] if is_keyword(arg, "rewrite") => {
            Err(RespReply::error("ERR The server is running without a config file"))
        }
        _ => Err(unknown_subcommand("config", &args[0], &["get", "set", "resetstat", "rewrite"])),
    }
}

fn parameters(server: &RespServer) -> ConfigParameters {
    let assigned = server.user.parameters.lock();
    let slowlog = &server.user.slowlog;
    let mut all = ConfigParameters::new();
    let mut add = |name: &str, value: &dyn ToString| {
        all.insert(former_name(name), value.to_string());
        all.insert(name.to_owned(), value.to_string());
    };
    let ignored = parameters::all().map(|parameter| (parameter.name, parameter.default));
    for (name, default) in FIXED.iter().copied().chain(ignored) {
        add(name, &assigned.values.get(name).map_or(default, String::as_str));
    }
    add("maxmemory-policy", &memory_policy(server, 0));
    add("databases", &server.cluster.user().database_count());
    if let Some(options) = &*server.cluster.user().namespace.read() {
        add("maxmemory", &options.bytes_max.unwrap_or(0));
    }
    add("maxclients", &server.cluster.options.clients_max);
    add("proto-max-bulk-len", &server.cluster.value_bytes_max());
    add(KEEPALIVE, &server.user.keepalive_seconds.load(Relaxed));
    add(IDLE_TIMEOUT, &server.user.idle_timeout_seconds.load(Relaxed));
    add(NOTIFICATIONS, &*server.user.pubsub.notification_classes.lock());
    add(SLOWLOG_THRESHOLD, &slowlog.threshold.load(Relaxed));
    add(SLOWLOG_LENGTH, &slowlog.length_max());
    add(TRACKED_KEYS, &server.user.pubsub.tracked_keys_max.load(Relaxed));
    all
}

/// Redis's name for the eviction in a database. A cache of the shared keyspace may be only a part.
pub(super) fn memory_policy(server: &RespServer, database: u8) -> &'static str {
    let namespace = server.cluster.user().namespace.read();
    match namespace.as_ref().and_then(|options| options.policy_of(database)) {
        Some(EvictionPolicy::Expiry) => "volatile-ttl",
        Some(policy) => policy.name(),
        None => "noeviction",
    }
}

/// Applies all assignments or none.
async fn set(server: &RespServer, pairs: &[Bytes]) -> Result<(), RespReply> {
    let (pairs, []) = pairs.as_chunks::<2>() else { return Err(syntax_error()) };
    let current = parameters(server);
    let mut changes = ConfigParameters::new();
    for [name, value] in pairs {
        changes.extend(validate(server, &current, name, value)?);
    }
    if changes.is_empty() {
        return Ok(());
    }
    let is_repetition = changes.iter().all(|(name, value)| current.get(name) == Some(value));
    Box::pin(server.set_parameters(changes, is_repetition)).await
}

/// The name and the value as `CONFIG GET` returns them, unless the parameter cannot change.
fn validate(
    server: &RespServer,
    current: &ConfigParameters,
    name: &[u8],
    value: &[u8],
) -> Result<Option<(String, String)>, RespReply> {
    let name = quoted(name).to_lowercase();
    let refuse = |cause: &str| {
        let message = format!("ERR CONFIG SET failed (possibly related to argument '{name}')");
        RespReply::error(format!("{message} - {cause}"))
    };
    let Some(current) = current.get(&name) else {
        return Err(RespReply::error(format!(
            "ERR Unknown option or number of arguments for CONFIG SET - '{name}'"
        )));
    };
    if let Some(ignored) =
        parameters::all().find(|it| it.name == name || former_name(it.name) == name)
    {
        let value = ignored.parse(value).map_err(|cause| refuse(&cause))?;
        return Ok(Some((ignored.name.to_owned(), value)));
    }
    let user = server.cluster.user();
    let is_namespace = user.namespace.read().is_some();
    let has_policy = |database| is_keyword(value, memory_policy(server, database));
    let value = match name.as_str() {
        KEEPALIVE => number(value, 0, KEEPALIVE_SECONDS_MAX),
        IDLE_TIMEOUT => number(value, 0, i32::MAX.into()),
        SLOWLOG_THRESHOLD => number(value, -1, i64::MAX),
        SLOWLOG_LENGTH => number(value, 0, SLOWLOG_LENGTH_MAX as i64),
        TRACKED_KEYS => number(value, 0, i64::MAX),
        NOTIFICATIONS => NotificationClasses::parse(value)
            .map(|classes| classes.to_string())
            .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.".into()),
        "maxmemory-policy" if (0..user.database_count()).any(has_policy) => return Ok(None),
        _ if is_keyword(value, current) => return Ok(None),
        _ if bytes_of(value).is_some_and(|bytes| bytes.to_string() == *current) => return Ok(None),
        "maxmemory" | "maxmemory-policy" if is_namespace => {
            Err("use `tandem namespace set` with --size, --cache-databases and --cache-policy"
                .into())
        }
        "maxmemory" | "maxmemory-policy" => {
            Err("the servers limit the space; to evict keys, add [[cache]] to cluster.toml".into())
        }
        _ => Err(format!("Tandem supports only the value '{current}'")),
    };
    Ok(Some((name.clone(), value.map_err(|cause| refuse(&cause))?)))
}
