//! The parameters of Redis that are safe to ignore: they tune its internals, or its persistence and
//! replication, of which Tandem always has the safest form. `CONFIG SET` only remembers them.

use crate::commands::{is_keyword, quoted};
use crate::resp::number::integer;

/// The limit on a value that is not checked, so that all values fit in the cluster settings.
const TEXT_BYTES_MAX: usize = 128;

/// The values that a parameter accepts.
#[derive(Clone, Copy)]
pub(super) enum ValueSyntax {
    Switch,
    Number,
    /// A number of bytes with an optional unit.
    Size,
    Choice(&'static [&'static str]),
    Text,
}

/// Each group has pairs of a name and its default, separated by commas.
const IGNORED: &[(ValueSyntax, &str)] = &[
    (
        ValueSyntax::Switch,
        "activedefrag=no, activerehashing=yes, aof-load-truncated=yes, \
         aof-rewrite-incremental-fsync=yes, aof-timestamp-enabled=no, aof-use-rdb-preamble=yes, \
         appendonly=yes, crash-log-enabled=yes, crash-memcheck-enabled=yes, dynamic-hz=yes, \
         hide-user-data-from-log=yes, jemalloc-bg-thread=yes, latency-tracking=yes, \
         lazyfree-lazy-eviction=yes, lazyfree-lazy-expire=yes, lazyfree-lazy-server-del=yes, \
         lazyfree-lazy-user-del=yes, lazyfree-lazy-user-flush=yes, no-appendfsync-on-rewrite=no, \
         rdb-del-sync-files=no, rdb-save-incremental-fsync=yes, rdbcompression=yes, \
         repl-disable-tcp-nodelay=no, repl-diskless-sync=yes, replica-announced=yes, \
         replica-ignore-maxmemory=yes, replica-lazy-flush=yes, replica-read-only=yes, \
         replica-serve-stale-data=yes, stop-writes-on-bgsave-error=yes",
    ),
    (
        ValueSyntax::Number,
        "acllog-max-len=128, active-defrag-cycle-max=25, active-defrag-cycle-min=1, \
         active-defrag-max-scan-fields=1000, active-defrag-threshold-lower=10, \
         active-defrag-threshold-upper=100, active-expire-effort=1, \
         auto-aof-rewrite-percentage=100, busy-reply-threshold=5000, \
         hash-max-listpack-entries=128, hz=10, io-threads=1, latency-monitor-threshold=0, \
         lfu-decay-time=1, lfu-log-factor=10, list-compress-depth=0, list-max-listpack-size=-2, \
         lua-time-limit=5000, max-new-connections-per-cycle=10, \
         max-new-tls-connections-per-cycle=1, maxmemory-eviction-tenacity=10, maxmemory-samples=5, \
         min-replicas-max-lag=10, repl-backlog-ttl=3600, repl-diskless-sync-delay=5, \
         repl-diskless-sync-max-replicas=0, repl-ping-replica-period=10, repl-timeout=60, \
         replica-priority=100, set-max-intset-entries=512, set-max-listpack-entries=128, \
         shutdown-timeout=10, stream-node-max-entries=100, zset-max-listpack-entries=128",
    ),
    (
        ValueSyntax::Size,
        "active-defrag-ignore-bytes=104857600, auto-aof-rewrite-min-size=67108864, \
         client-query-buffer-limit=1073741824, hash-max-listpack-value=64, \
         hll-sparse-max-bytes=3000, repl-backlog-size=10485760, set-max-listpack-value=64, \
         stream-node-max-bytes=4096, zset-max-listpack-value=64",
    ),
    (ValueSyntax::Choice(&["everysec", "always", "no"]), "appendfsync=always"),
    (ValueSyntax::Choice(&["debug", "verbose", "notice", "warning", "nothing"]), "loglevel=notice"),
    (ValueSyntax::Choice(&["no", "yes", "relative", "absolute"]), "oom-score-adj=no"),
    (ValueSyntax::Choice(&["no", "yes", "clients"]), "sanitize-dump-payload=yes"),
    (
        ValueSyntax::Text,
        "client-output-buffer-limit=normal 0 0 0 slave 0 0 0 pubsub 0 0 0, \
         latency-tracking-info-percentiles=50 99 99.9, maxmemory-clients=0, \
         oom-score-adj-values=0 200 800, repl-diskless-load=disabled, save=",
    ),
];

pub(super) struct IgnoredParameter {
    pub name: &'static str,
    pub default: &'static str,
    syntax: ValueSyntax,
}

pub(super) fn all() -> impl Iterator<Item = IgnoredParameter> {
    IGNORED.iter().flat_map(|&(syntax, group)| {
        let pairs = group.split(", ").filter_map(|pair| pair.split_once('='));
        pairs.map(move |(name, default)| IgnoredParameter { name, default, syntax })
    })
}

/// The name from before Redis 5 or 7, which it still knows. It may be `name` itself.
pub(super) fn former_name(name: &str) -> String {
    match name.starts_with("set-") || name.starts_with("repl-diskless") {
        true => name.to_owned(),
        false => name.replace("listpack", "ziplist").replace("replica", "slave"),
    }
}

/// A size such as `100mb`.
pub(super) fn bytes_of(value: &[u8]) -> Option<u64> {
    let text = str::from_utf8(value).ok()?;
    let digits = text.trim_end_matches(|it: char| it.is_ascii_alphabetic());
    let unit: u64 = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" => 1 << 10,
        "mb" => 1 << 20,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}

impl IgnoredParameter {
    /// The value as `CONFIG GET` returns it, or Redis's reason to refuse it.
    pub fn parse(&self, value: &[u8]) -> Result<String, String> {
        let choose =
            |words: &[&str]| words.iter().find(|it| is_keyword(value, it)).map(|it| it.to_string());
        match self.syntax {
            ValueSyntax::Switch => {
                choose(&["yes", "no"]).ok_or("argument must be 'yes' or 'no'".into())
            }
            ValueSyntax::Choice(words) => choose(words).ok_or_else(|| {
                format!("argument(s) must be one of the following: {}", words.join(", "))
            }),
            ValueSyntax::Number => {
                number(value, if self.default.starts_with('-') { i64::MIN } else { 0 }, i64::MAX)
            }
            ValueSyntax::Size => bytes_of(value)
                .map(|it| it.to_string())
                .ok_or("argument must be a memory value".into()),
            ValueSyntax::Text if value.len() <= TEXT_BYTES_MAX => Ok(quoted(value)),
            ValueSyntax::Text => Err(format!("argument must have at most {TEXT_BYTES_MAX} bytes")),
        }
    }
}

pub(super) fn number(value: &[u8], min: i64, max: i64) -> Result<String, String> {
    match integer(value) {
        Some(number) if (min..=max).contains(&number) => Ok(number.to_string()),
        Some(_) => Err(format!("argument must be between {min} and {max} inclusive")),
        None => Err("argument couldn't be parsed into an integer".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: each default is a valid value, and a namespace can store all parameters at once.
    //! Method: the whole table, with the longest values.

    use tandem_protocol::settings::NamespaceOptions;

    use super::*;

    #[test]
    fn all_parameters_are_valid_and_fit_in_the_settings() {
        let mut bytes = 0;
        for parameter in all() {
            assert_eq!(parameter.parse(parameter.default.as_bytes()), Ok(parameter.default.into()));
            let is_text = matches!(parameter.syntax, ValueSyntax::Text);
            bytes += parameter.name.len() + if is_text { 3 * TEXT_BYTES_MAX } else { 20 };
        }
        assert!(bytes + 512 <= NamespaceOptions::PARAMETER_BYTES_MAX, "{bytes}");
    }
}
