//! The sections and keys of `cluster.toml`, each with its default and meaning.
//!
//! The parser accepts exactly these keys, and `docs/configuration.md` is generated from them. The
//! comment of a key is its Markdown text on that page.

use self::Applies::{AtRestart, ByCommand, Immediately, Never, OnApply};
use self::DefaultValue::{Described, Required, Toml};

/// A section of `cluster.toml`.
#[derive(Debug)]
pub struct SectionSchema {
    pub name: &'static str,
    pub keys: &'static [KeySchema],
}

/// A key of a section.
#[derive(Debug)]
pub struct KeySchema {
    pub name: &'static str,
    pub default: DefaultValue,
    pub applies: Applies,
    pub meaning: &'static str,
}

/// The value of a key that the file omits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DefaultValue {
    Required,
    /// A value as it is written in the file. A test compares it with the parser's default.
    Toml(&'static str),
    /// A default that depends on something else, or that no value expresses.
    Described(&'static str),
}

/// When a changed value takes effect in an existing cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Applies {
    AtRestart,
    /// The key is a cluster setting.
    Immediately,
    /// With `tandem namespace apply`.
    OnApply,
    /// The file has only the initial value.
    ByCommand,
    Never,
}

/// Defines `SECTIONS`, and for the parser the names of the sections and of each section's keys.
macro_rules! sections {
    ($($list:ident = $name:literal $(| $twin:literal)? {
        $($(#[doc = $meaning:literal])+ $key:ident: $default:expr, $applies:expr;)+
    })+) => {
        pub(crate) const ROOT: &[&str] = &[$($name, $($twin,)?)+];

        $(pub(crate) const $list: &[&str] = &[$(stringify!($key)),+];)+

        /// All sections. Two sections with the same keys appear once, under the first name.
        pub const SECTIONS: &[SectionSchema] = &[$(SectionSchema {
            name: $name,
            keys: &[$(KeySchema {
                name: stringify!($key),
                default: $default,
                applies: $applies,
                meaning: concat!($($meaning),+).trim_ascii(),
            }),+],
        }),+];
    };
}

sections! {
    CLUSTER = "cluster" {
        /// The cluster's name, which is part of every certificate.
        name: Required, Never;
        /// The number of key sets (shards), up to 4,096.
        key_sets: Toml("64"), Never;
        /// Keys with the same tag in braces, such as `{42}:name` and `{42}:mail`, share a key set,
        /// which makes [transactions](transactions.md) on them faster.
        hash_tags: Toml("false"), Never;
        /// Accepted for older files, and ignored.
        initial_format: Toml("3"), Never;
        /// Replicas per key set, of which all but one may fail. `"all"` uses every server,
        /// including future ones. Change it with `tandem admin set`.
        replicas: Toml("2"), ByCommand;
        /// A key set with fewer replicas serves reads but rejects writes. At most `replicas`.
        /// `tandem admin set` overrides it without a restart.
        min_write_copies: Toml("1"), AtRestart;
        /// `"durable"` syncs every write to disk. With `"memory"`, data is lost with its last
        /// replica.
        engine: Toml(r#""durable""#), AtRestart;
        /// Each server's [memory](limits.md) with the durable engine. At least 128 MiB per worker.
        /// It can lower the next two values.
        memory_budget: Described("a quarter of the host's memory"), AtRestart;
        /// The growth of a worker's write-ahead log between checkpoints, from 16 KiB to 1 GiB. Many
        /// small keys cause earlier checkpoints. Less means shorter restarts and more disk writes.
        checkpoint_log: Toml(r#""64MiB""#), AtRestart;
        /// Each worker's [watch history](watches.md), from 64 KiB to 3 GiB. The default is at least
        /// three times `inline_bytes_max`.
        watch_history: Toml(r#""64MiB""#), AtRestart;
        /// The interval of a server's heartbeats.
        heartbeat: Toml(r#""50ms""#), AtRestart;
        /// How long a primary may serve requests after a secondary's acknowledgement. Unrelated to
        /// client leases.
        lease: Toml(r#""150ms""#), AtRestart;
        /// How long a secondary waits before it takes over. It must exceed `lease`. Below about
        /// 1.25 times `lease`, the lease is shortened to cover clock drift, with a warning.
        grace: Toml(r#""200ms""#), AtRestart;
        /// The failure detection timeout, at least twice `heartbeat`. Late heartbeats raise it to
        /// at most 2 s.
        suspect: Toml(r#""250ms""#), AtRestart;
        /// The longest that a request waits for a primary.
        queue: Toml(r#""10s""#), AtRestart;
        /// A graceful shutdown that takes longer logs the reason.
        stop_after: Toml(r#""30s""#), AtRestart;
        /// How long a server may be down, or stuck in a shutdown, before its replicas are rebuilt
        /// elsewhere. It also sets the timeout of a
        /// [blocked repair](runbook.md#a-repair-is-blocked).
        replace_after: Toml(r#""1m""#), AtRestart;
        /// A server without requests for this long uses almost no CPU. `"1year"` effectively
        /// disables this.
        idle_after: Toml(r#""5s""#), AtRestart;
        /// The pause between scrubs. `"1year"` effectively disables them.
        scrub_interval: Toml(r#""1day""#), AtRestart;
        /// Servers log requests that take this long: `"1ms"` to `"1h"`, or `"off"`.
        slow_request: Toml(r#""100ms""#), AtRestart;
        /// The most processes in which each worker runs [scripts](scripts.md), up to 64. With 0,
        /// scripts run in the sidecars, which is slower.
        script_executors: Toml("4"), AtRestart;
        /// The percentage of a server's capacity at which `tandem status` warns.
        space_soft: Toml("85"), AtRestart;
        /// The percentage at which a server stops receiving replicas, and moves some away.
        space_high: Toml("90"), AtRestart;
        /// The percentage at which a server rejects writes that add data.
        space_hard: Toml("95"), AtRestart;
    }

    LIMITS = "limits" {
        /// The longest key: up to 65,533 bytes, or 64 KiB with the in-memory engine.
        key_bytes_max: Toml(r#""1KiB""#), AtRestart;
        /// The longest string, element or message: up to 64 MiB.
        value_bytes_max: Toml(r#""1MiB""#), AtRestart;
        /// Longer values are [stored in pages](limits.md). At least 1 KiB. More than 4 MiB slows
        /// failure detection.
        inline_bytes_max: Described("`value_bytes_max`"), AtRestart;
    }

    META = "meta" {
        /// The UDP address for servers.
        listen: Required, AtRestart;
        /// The address that servers connect to.
        advertise: Described("`listen`"), AtRestart;
        /// The UDP address for clients.
        client_listen: Required, AtRestart;
        /// The address that clients connect to.
        client_advertise: Described("`client_listen`"), AtRestart;
        /// The state directory.
        state: Toml(r#""state/meta""#), AtRestart;
        /// `"majority"` replicates the state on several [metaservers](metaservers.md), and `"etcd"`
        /// keeps it in [etcd](etcd-store.md). A change needs a migration.
        store: Toml(r#""file""#), ByCommand;
        /// The failure domain, for counting tolerated failures.
        zone: Described("none"), AtRestart;
    }

    SERVER = "server" {
        /// From 1 to 65,535. Adding a section [adds the server](scaling.md), and removing it drains
        /// the server.
        id: Required, Immediately;
        /// One UDP listen address per worker thread, up to 64. All servers need the same number,
        /// which cannot change.
        workers: Required, AtRestart;
        /// The addresses that others connect to, in the same order.
        advertise: Described("`workers`"), AtRestart;
        /// The metaserver starts this server on its own machine. Only editing the active
        /// metaserver's file changes this key, not `config apply`.
        spawn: Toml("false"), Immediately;
        /// The state directory.
        state: Described(r#"`"state/server-ID"`"#), AtRestart;
        /// The capacity for the `space_*` percentages. A compaction can briefly exceed it.
        disk_capacity: Described("the whole disk"), AtRestart;
        /// The capacity for keys and values with the in-memory engine.
        memory_capacity: Described("none"), AtRestart;
        /// The failure domain, such as a rack. A key set's replicas are in different zones where
        /// possible.
        zone: Described("none"), Immediately;
    }

    CERTS = "certs" {
        /// The certificate directory. Renewed files are reloaded without a restart.
        dir: Toml(r#""certs""#), AtRestart;
    }

    NAMED = "client" | "admin" {
        /// The identity. Removing the section [locks it out](security.md).
        name: Required, Immediately;
    }

    METRICS = "metrics" {
        /// The metaserver's TCP address. Server N adds N to the port.
        listen: Toml(r#""127.0.0.1:9700""#), AtRestart;
        /// A certificate file, which enables HTTPS.
        certificate: Described("none"), AtRestart;
        /// Its private key file.
        key: Described("none"), AtRestart;
    }

    ETCD = "etcd" {
        /// The members' client URLs, such as `["https://10.0.0.5:2379"]`.
        endpoints: Required, AtRestart;
        /// Precedes the cluster's name in etcd's keys. A change does not move existing state.
        prefix: Toml(r#""/tandem/""#), AtRestart;
        /// The etcd user.
        user: Described("none"), AtRestart;
        /// A file with its password.
        password_file: Described("none"), AtRestart;
        /// The CA file that verifies the members.
        ca: Described("`ca.pem` in `certs.dir`"), AtRestart;
        /// The metaserver's client certificate for etcd.
        certificate: Described("none"), AtRestart;
        /// Its private key file.
        key: Described("none"), AtRestart;
    }

    STANDBY = "standby" {
        /// From 2 to 9, for `--id`. `[meta]` is number 1.
        id: Required, AtRestart;
        /// As in `[meta]`.
        listen: Required, AtRestart;
        /// As in `[meta]`.
        advertise: Described("`listen`"), AtRestart;
        /// As in `[meta]`.
        client_listen: Required, AtRestart;
        /// As in `[meta]`.
        client_advertise: Described("`client_listen`"), AtRestart;
        /// As in `[meta]`.
        state: Described(r#"`"state/meta-ID"`"#), AtRestart;
        /// With `store = "majority"`: it votes, but never becomes active. Witnesses must be a
        /// minority.
        witness: Toml("false"), AtRestart;
        /// As in `[meta]`.
        zone: Described("none"), AtRestart;
    }

    GRANT = "access" {
        /// The Redis databases in which `read` and `write` apply. Without those keys, the client
        /// may write all their keys and channels. Database 0 needs prefixes.
        databases: Described("all"), Immediately;
        /// Key prefixes that the client may read. `""` matches every key.
        read: Toml("[]"), Immediately;
        /// Key prefixes that the client may read and write.
        write: Toml("[]"), Immediately;
        /// Requests per second, per server. Excess requests are delayed.
        requests: Described("unlimited"), Immediately;
        /// Bytes per second, sent and received, per server.
        bytes: Described("unlimited"), Immediately;
        /// A cluster-wide quota for keys and values under the `write` prefixes, excluding
        /// replication and caches. At least 1 MiB. At its quota, a client can only read and delete.
        stored: Described("unlimited"), Immediately;
    }

    ELASTIC = "elastic" {
        /// With `"manual"`, only `tandem admin rebalance` and autoscaling rebalance. Replicas still
        /// leave dead, drained and full servers.
        balance: Toml(r#""auto""#), Immediately;
        /// Enables autoscaling: above this mean of requests per second per server, a spare server
        /// receives key sets.
        high: Described("none"), Immediately;
        /// Below this rate, a server is drained and becomes a spare. At most half of `high`.
        low: Described("a third of `high`"), Immediately;
        /// The fewest servers that hold key sets. A new cluster starts with this many.
        min: Described("`replicas`"), Immediately;
        /// The most servers that hold key sets.
        max: Described("all"), Immediately;
        /// How long the load, or a difference in size, must stay beyond a threshold before key sets
        /// move.
        hold: Toml(r#""2m""#), Immediately;
        /// Decisions about scaling and overloaded servers only appear in `tandem status` and the
        /// log. `min` still applies.
        dry_run: Toml("false"), Immediately;
    }

    KEY_RULE = "keys" {
        /// The keys of this rule. The longest matching prefix wins.
        prefix: Required, Immediately;
        /// `"every"` waits for all replicas. With `"primary"`, a failover [can lose a key's latest
        /// write](consistency.md).
        ack: Required, Immediately;
        /// With `ack = "primary"`, while a key's earlier write is not replicated: `"wait"` for all
        /// replicas, or `"refuse"` the write (`Error::is_pending`).
        on_pending: Toml(r#""wait""#), Immediately;
    }

    CACHE = "cache" {
        /// The Redis database. Set this key, `prefix` or both.
        database: Toml("0"), Immediately;
        /// The cache's keys in that database.
        prefix: Described("all keys"), Immediately;
        /// Prefixes that are never evicted. Each starts with `prefix`.
        except: Toml("[]"), Immediately;
        /// Also evict while keys and values exceed this size, excluding replication. At least 1
        /// MiB.
        size: Described("unlimited"), Immediately;
        /// The [eviction order](caches.md). The alternative is `"expiry"`.
        policy: Toml(r#""allkeys-lru""#), Immediately;
    }

    NAMESPACE = "namespace" {
        /// The name, which is also the Redis user.
        name: Required, OnApply;
        /// The limit on keys and values. At least 1 MiB.
        size: Described("unlimited"), OnApply;
        /// The number of databases, up to 255. It cannot be lowered.
        databases: Toml("16"), OnApply;
        /// The databases whose keys may be evicted.
        cache_databases: Toml("[]"), OnApply;
        /// The [eviction order](caches.md). The alternatives are `"volatile-lru"` and `"expiry"`.
        cache_policy: Toml(r#""allkeys-lru""#), OnApply;
        /// Allows `FLUSHALL`, and `FLUSHDB` outside the cache databases.
        flush: Toml("true"), OnApply;
        /// Spreads the keys over all key sets. Change it with `tandem namespace reshard`.
        sharded: Toml("false"), ByCommand;
        /// A file with the password: `tandem_` and at least 22 random letters and digits. Only
        /// `apply` reads it.
        password_file: Described("a generated password"), OnApply;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the defaults in the reference are those of the parser.
    //! Method: write each default into a file that has every section, and expect no change.

    use std::fs;

    use super::*;
    use crate::{ClusterConfig, DeclaredNamespace};

    const FILE: &str = "\
        [cluster]\nname = 'a'\n[limits]\n[certs]\n[metrics]\n[elastic]\n\
        [meta]\nlisten = 'm1:1'\nclient_listen = 'm1:2'\n\
        [[server]]\nid = 1\nworkers = ['s1:1']\n[[server]]\nid = 2\nworkers = ['s2:1']\n\
        [etcd]\nendpoints = ['e:1']\n[[client]]\nname = 'app'\n[access.app]\nrequests = 1\n\
        [[keys]]\nprefix = 'k'\nack = 'primary'\n[[cache]]\nprefix = 'c'\n\
        [[namespace]]\nname = 'shop'\n";

    const STANDBY_SECTION: &str = "[[standby]]\nid = 2\nlisten = 'm2:1'\nclient_listen = 'm2:2'\n";

    #[test]
    fn the_defaults_in_the_reference_are_those_of_the_parser() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("cluster.toml");
        let load = |text: &str| {
            fs::write(&path, text).expect("the directory is writable");
            let mut config = ClusterConfig::load(&path).expect(text);
            // These two fields also record whether the file has the key.
            config.checkpoint_log = Some(config.checkpoint_log());
            config.watch_history = Some(config.server_limits().watch_history_bytes_max as u32);
            (config, DeclaredNamespace::load(&path).expect(text))
        };
        let with_standby = FILE.replace("[meta]\n", "[meta]\nstore = 'etcd'\n") + STANDBY_SECTION;
        for section in SECTIONS {
            let file = if section.name == "standby" { &with_standby } else { FILE };
            let header = file.find(&format!("[{}", section.name)).expect(section.name);
            let (before, after) =
                file.split_at(header + file[header..].find('\n').expect("a line"));
            for key in section.keys {
                let Toml(value) = key.default else { continue };
                let explicit = format!("{before}\n{} = {value}{after}", key.name);
                assert_eq!(load(&explicit), load(file), "{}.{}", section.name, key.name);
            }
        }
    }
}
