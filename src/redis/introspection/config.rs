//! `CONFIG GET`, `SET` and `RESETSTAT`.
//!
//! A parameter that only tunes Redis's internals is remembered and has no effect. A parameter that
//! changes behaviour can only be set to the value that describes Tandem.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tandem_protocol::collections::glob;
use tandem_protocol::settings::ConfigParameters;

use crate::commands::{is_keyword, quoted, syntax_error, unknown_subcommand};
use crate::pubsub::NotificationClasses;
use crate::resp::number::integer;
use crate::resp::reply::RespReply;
use crate::state::parameters::{
    KEEPALIVE, NOTIFICATIONS, SLOWLOG_LENGTH, SLOWLOG_LENGTH_MAX, SLOWLOG_THRESHOLD, TRACKED_KEYS,
};
use crate::state::stats::SidecarCounters;
use crate::state::{RespServer, cluster_usage};

const FIXED: &[(&str, &str)] = &[
    ("appendonly", "yes"),
    ("cluster-enabled", "no"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("save", ""),
    ("timeout", "0"),
];

/// Parameters without an effect, and their defaults: a number, or `yes` or `no`.
const TUNING: &[(&str, &str)] = &[
    ("activedefrag", "no"),
    ("activerehashing", "yes"),
    ("busy-reply-threshold", "5000"),
    ("hash-max-listpack-entries", "128"),
    ("hash-max-listpack-value", "64"),
    ("hz", "10"),
    ("lazyfree-lazy-eviction", "yes"),
    ("lazyfree-lazy-expire", "yes"),
    ("lazyfree-lazy-server-del", "yes"),
    ("lazyfree-lazy-user-del", "yes"),
    ("lazyfree-lazy-user-flush", "yes"),
    ("list-compress-depth", "0"),
    ("list-max-listpack-size", "-2"),
    ("lua-time-limit", "5000"),
    ("set-max-intset-entries", "512"),
    ("set-max-listpack-entries", "128"),
    ("set-max-listpack-value", "64"),
    ("stream-node-max-bytes", "4096"),
    ("stream-node-max-entries", "100"),
    ("zset-max-listpack-entries", "128"),
    ("zset-max-listpack-value", "64"),
];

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
            server.call_all(|it| it.pubsub.limit_tracked_keys()).await;
            Ok(RespReply::OK)
        }
        [arg] if is_keyword(arg, "resetstat") => {
            server.call_all(|it| *it.counters() = SidecarCounters::default()).await;
            Ok(RespReply::OK)
        }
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
        // Redis still knows the names from before version 7.
        if !name.starts_with("set-") {
            all.insert(name.replace("listpack", "ziplist"), value.to_string());
        }
        all.insert(name.to_owned(), value.to_string());
    };
    for (name, default) in FIXED.iter().chain(TUNING) {
        add(name, &assigned.values.get(*name).map_or(*default, String::as_str));
    }
    add("databases", &server.cluster.user().database_count());
    if let Some(options) = &*server.cluster.user().namespace.read() {
        add("maxmemory", &options.bytes_max.unwrap_or(0));
    }
    add("maxclients", &server.cluster.options.clients_max);
    add("proto-max-bulk-len", &server.cluster.value_bytes_max());
    add(KEEPALIVE, &server.shared.keepalive_seconds.load(Relaxed));
    add(NOTIFICATIONS, &*server.user.pubsub.notification_classes.lock());
    add(SLOWLOG_THRESHOLD, &slowlog.threshold.load(Relaxed));
    add(SLOWLOG_LENGTH, &slowlog.length_max());
    add(TRACKED_KEYS, &server.user.pubsub.tracked_keys_max.load(Relaxed));
    all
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
    let number = |min: i64, max: i64| match integer(value) {
        Some(number) if (min..=max).contains(&number) => Ok(number.to_string()),
        Some(_) => Err(refuse(&format!("argument must be between {min} and {max} inclusive"))),
        None => Err(refuse("argument couldn't be parsed into an integer")),
    };
    let Some(current) = current.get(&name) else {
        return Err(refuse("Tandem does not have this parameter"));
    };
    if let Some((name, default)) =
        TUNING.iter().find(|it| it.0 == name.replace("ziplist", "listpack"))
    {
        let value = match integer(default.as_bytes()) {
            Some(default) => number(if default < 0 { i64::MIN } else { 0 }, i64::MAX)?,
            None if is_keyword(value, "yes") || is_keyword(value, "no") => {
                quoted(value).to_lowercase()
            }
            None => return Err(refuse("argument must be 'yes' or 'no'")),
        };
        return Ok(Some(((*name).to_owned(), value)));
    }
    let is_namespace = server.cluster.user().namespace.read().is_some();
    let value = match name.as_str() {
        // All users share the listener.
        KEEPALIVE if !server.shared.options.has_users && !is_namespace => {
            number(0, KEEPALIVE_SECONDS_MAX)
        }
        SLOWLOG_THRESHOLD => number(-1, i64::MAX),
        SLOWLOG_LENGTH => number(0, SLOWLOG_LENGTH_MAX as i64),
        TRACKED_KEYS => number(0, i64::MAX),
        NOTIFICATIONS => NotificationClasses::parse(value)
            .map(|classes| classes.to_string())
            .ok_or_else(|| refuse("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")),
        "maxmemory" | "maxmemory-policy" if is_namespace && !is_keyword(value, current) => {
            Err(refuse("use `tandem namespace set` with --size and --cache-databases"))
        }
        "maxmemory" | "maxmemory-policy" if !is_keyword(value, current) => {
            Err(refuse("the servers limit the space; to evict keys, add [[cache]] to cluster.toml"))
        }
        _ if is_keyword(value, current) => return Ok(None),
        _ => Err(refuse(&format!("Tandem supports only the value '{current}'"))),
    }?;
    Ok(Some((name, value)))
}
