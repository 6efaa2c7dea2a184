//! `INFO`. Memory and keys describe the cluster, and the counters this sidecar's user.

use std::fmt::{Display, Write as _};
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tandem_os::clock;

use super::REDIS_VERSION;
use super::config::memory_policy;
use super::monitor::SidecarClientCounts;
use crate::commands::is_keyword;
use crate::commands::subscribers::SubscriptionKind;
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::clients::ClientActivity;
use crate::state::cluster_usage::{self, ClusterTotals, ClusterUsage};
use crate::state::stats::SidecarCounters;

struct InfoSection {
    title: &'static str,
    /// Whether `INFO` without arguments includes the section.
    is_default: bool,
    /// Whether the section reads `InfoWriter::usage`.
    asks_cluster: bool,
    write: fn(&mut InfoWriter),
}

const fn section(title: &'static str, write: fn(&mut InfoWriter)) -> InfoSection {
    InfoSection { title, is_default: true, asks_cluster: false, write }
}

const SECTIONS: &[InfoSection] = &[
    section("Server", server),
    section("Clients", clients),
    InfoSection { asks_cluster: true, ..section("Memory", memory) },
    section("Persistence", persistence),
    InfoSection { asks_cluster: true, ..section("Stats", stats) },
    section("Replication", replication),
    section("CPU", cpu),
    section("Modules", |_| {}),
    InfoSection { is_default: false, ..section("Commandstats", commandstats) },
    section("Errorstats", errorstats),
    section("Cluster", |info| info.zeros(&["cluster_enabled"])),
    InfoSection { asks_cluster: true, ..section("Keyspace", keyspace) },
];

/// Runs `INFO` with the names of sections.
pub async fn run(server: &RespServer, wanted: &[Bytes]) -> RespReply {
    let has = |name: &str| wanted.iter().any(|it| is_keyword(it, name));
    let (has_all, has_default) =
        (has("all") || has("everything"), wanted.is_empty() || has("default"));
    let is_wanted = |it: &&InfoSection| has_all || (has_default && it.is_default) || has(it.title);
    let sections = Vec::from_iter(SECTIONS.iter().filter(is_wanted));
    let usage = match sections.iter().any(|it| it.asks_cluster) {
        true => cluster_usage::current(server).await,
        false => ClusterUsage::default(),
    };
    let (clients, activity, counters) = tokio::join!(
        server.call_all(|server| server.client_counts()),
        server.call_all(|server| {
            let clients = server.registry.all();
            let each = clients.iter().map(|client| ActivityTotals::of(client.activity.get()));
            each.fold(ActivityTotals::default(), ActivityTotals::plus)
        }),
        server.call_all(|server| server.counters().clone())
    );
    let (clients, counters) = (clients.into_iter().sum(), counters.into_iter().sum());
    let activity = activity.into_iter().fold(ActivityTotals::default(), ActivityTotals::plus);
    let mut info =
        InfoWriter { server, usage, clients, activity, counters: &counters, text: String::new() };
    for section in sections {
        let separator = if info.text.is_empty() { "" } else { "\r\n" };
        info.text += &format!("{separator}# {}\r\n", section.title);
        (section.write)(&mut info);
    }
    RespReply::Verbatim { format: *b"txt", text: info.text.into() }
}

/// `MEMORY STATS`, with the figures of `INFO`.
pub async fn memory_stats(server: &RespServer) -> RespReply {
    let ClusterUsage { keys, totals } = cluster_usage::current(server).await;
    let keys: u64 = keys.iter().sum();
    let integer = |number: u64| RespReply::Integer(number.try_into().unwrap_or(i64::MAX));
    RespReply::fields([
        ("peak.allocated", integer(totals.peak_bytes)),
        ("total.allocated", integer(totals.bytes)),
        ("startup.allocated", integer(0)),
        ("replication.backlog", integer(0)),
        ("overhead.total", integer(0)),
        ("keys.count", integer(keys)),
        ("keys.bytes-per-key", integer(totals.bytes.checked_div(keys).unwrap_or(0))),
        ("dataset.bytes", integer(totals.bytes)),
        ("dataset.percentage", RespReply::Double(100.0)),
        ("peak.percentage", RespReply::Double(percentage_of_peak(totals))),
        ("fragmentation", RespReply::Double(1.0)),
        ("fragmentation.bytes", integer(0)),
    ])
}

fn percentage_of_peak(totals: ClusterTotals) -> f64 {
    100.0 * totals.bytes as f64 / totals.peak_bytes.max(1) as f64
}

/// The state of all connections when they last waited for their clients.
#[derive(Clone, Copy, Default)]
struct ActivityTotals {
    watched_keys: usize,
    input_bytes_max: usize,
    output_bytes_max: usize,
    buffered_bytes: usize,
}

impl ActivityTotals {
    fn of(ClientActivity { watched_keys, input_bytes, output_bytes, .. }: ClientActivity) -> Self {
        ActivityTotals {
            watched_keys,
            input_bytes_max: input_bytes,
            output_bytes_max: output_bytes,
            buffered_bytes: input_bytes + output_bytes,
        }
    }

    fn plus(self, other: ActivityTotals) -> ActivityTotals {
        ActivityTotals {
            watched_keys: self.watched_keys + other.watched_keys,
            input_bytes_max: self.input_bytes_max.max(other.input_bytes_max),
            output_bytes_max: self.output_bytes_max.max(other.output_bytes_max),
            buffered_bytes: self.buffered_bytes + other.buffered_bytes,
        }
    }
}

struct InfoWriter<'a> {
    server: &'a RespServer,
    usage: ClusterUsage,
    clients: SidecarClientCounts,
    activity: ActivityTotals,
    counters: &'a SidecarCounters,
    text: String,
}

impl InfoWriter<'_> {
    fn field(&mut self, name: impl Display, value: impl Display) {
        // Writing to a string does not fail.
        let _ = write!(self.text, "{name}:{value}\r\n");
    }

    /// Fields about mechanisms that Tandem does not have.
    fn zeros(&mut self, names: &[&str]) {
        names.iter().for_each(|name| self.field(name, 0));
    }

    fn bytes(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        let power = (bytes.max(1).ilog2() / 10).min(5);
        let unit = ["B", "K", "M", "G", "T", "P"][power as usize];
        let (scaled, places) =
            (bytes as f64 / (1u64 << (10 * power)) as f64, 2 * power.min(1) as usize);
        self.field(format_args!("{name}_human"), format_args!("{scaled:.places$}{unit}"));
    }
}

fn server(info: &mut InfoWriter) {
    let uptime = clock::now().since(info.server.shared.since).as_millis() / 1_000;
    info.field("redis_version", REDIS_VERSION);
    info.field("redis_mode", "standalone");
    info.field("server_name", "tandem");
    info.field("server_mode", "standalone");
    info.field("tandem_version", env!("CARGO_PKG_VERSION"));
    info.field("os", format_args!("Linux {}", std::env::consts::ARCH));
    info.field("arch_bits", usize::BITS);
    info.field("multiplexing_api", "epoll");
    info.field("process_id", std::process::id());
    let is_supervised = std::env::var_os("NOTIFY_SOCKET").is_some();
    info.field("process_supervised", if is_supervised { "systemd" } else { "no" });
    info.field("run_id", format_args!("{:040x}", info.server.shared.run_id));
    info.field("tcp_port", info.server.shared.port.load(Relaxed));
    info.field("default_database", info.server.cluster.options.database);
    if info.server.cluster.user().namespace.read().is_some() {
        info.field("namespace", &info.server.user.name);
    }
    info.field("channel_database", info.server.cluster.user().channel_database());
    info.field("server_time_usec", clock::wall_clock().unix_timestamp_nanos() / 1_000);
    info.field("uptime_in_seconds", uptime);
    info.field("uptime_in_days", uptime / 86_400);
    // Monitors read these. The sidecar has no periodic task that they would describe.
    info.field("hz", 10);
    info.field("configured_hz", 10);
    info.field("config_file", "");
    info.field("io_threads_active", u8::from(info.server.cluster.options.threads.get() > 1));
}

fn clients(info: &mut InfoWriter) {
    let clients = info.clients;
    info.field("connected_clients", clients.connected);
    info.field("maxclients", info.server.cluster.options.clients_max);
    info.field("blocked_clients", clients.blocked);
    info.field("pubsub_clients", clients.subscribers);
    info.field("watching_clients", clients.watching);
    info.field("total_blocking_keys", info.server.cluster.blocked.key_count());
    info.field("tracking_clients", clients.tracking);
    info.field("total_watched_keys", info.activity.watched_keys);
    info.field("client_recent_max_input_buffer", info.activity.input_bytes_max);
    info.field("client_recent_max_output_buffer", info.activity.output_bytes_max);
    info.field("paused_reason", "none");
    info.field("paused_actions", "none");
    info.zeros(&["paused_timeout_milliseconds", "cluster_connections"]);
}

/// A field of `/proc/self/status` or `/proc/meminfo`, in bytes.
fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let line = status.lines().find_map(|it| it.strip_prefix(name))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|it| it << 10)
}

fn memory(info: &mut InfoWriter) {
    let ClusterTotals { bytes, peak_bytes, bytes_max, .. } = info.usage.totals;
    info.bytes("used_memory", bytes);
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    info.bytes("used_memory_rss", status_bytes(&status, "VmRSS:").unwrap_or(0));
    info.bytes("used_memory_peak", peak_bytes);
    let percentage = percentage_of_peak(info.usage.totals);
    info.field("used_memory_peak_perc", format_args!("{percentage:.2}%"));
    info.zeros(&["used_memory_overhead", "used_memory_startup"]);
    info.field("used_memory_dataset", bytes);
    info.field("used_memory_dataset_perc", "100.00%");
    // Monitors compare it with `used_memory`, which is on the servers and can exceed this machine.
    let machine = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let machine_bytes = status_bytes(&machine, "MemTotal:").unwrap_or(0);
    info.bytes("total_system_memory", machine_bytes.max(bytes_max).max(bytes));
    // Scripts run in the servers' executors.
    info.bytes("used_memory_lua", 0);
    info.bytes("used_memory_scripts", 0);
    info.bytes("maxmemory", bytes_max);
    info.field("maxmemory_policy", memory_policy(info.server, 0));
    info.field("mem_fragmentation_ratio", "1.00");
    info.field("mem_clients_normal", info.activity.buffered_bytes);
    info.field("mem_allocator", "mimalloc");
    info.zeros(&["mem_fragmentation_bytes", "mem_not_counted_for_evict", "mem_clients_slaves"]);
    info.zeros(&["mem_replication_backlog", "mem_aof_buffer", "active_defrag_running"]);
    info.zeros(&["lazyfree_pending_objects", "lazyfreed_objects"]);
}

/// Every acknowledged write is saved.
fn persistence(info: &mut InfoWriter) {
    info.zeros(&["loading", "async_loading", "rdb_changes_since_last_save"]);
    info.zeros(&["rdb_bgsave_in_progress", "rdb_saves"]);
    info.field("rdb_last_save_time", clock::wall_clock().unix_timestamp());
    info.field("aof_enabled", 1);
    info.zeros(&["aof_rewrite_in_progress", "aof_rewrite_scheduled", "aof_rewrites"]);
    for name in ["rdb_last_bgsave_status", "aof_last_bgrewrite_status", "aof_last_write_status"] {
        info.field(name, "ok");
    }
    for duration in
        ["rdb_last_bgsave", "rdb_current_bgsave", "aof_last_rewrite", "aof_current_rewrite"]
    {
        info.field(format_args!("{duration}_time_sec"), -1);
    }
}

fn stats(info: &mut InfoWriter) {
    let counters = info.counters;
    let counts = [counters.commands, counters.input_bytes, counters.output_bytes];
    let [rate, input_rate, output_rate] = std::array::from_fn(|index| {
        info.server.user.rates.lock()[index].measure(clock::now(), counts[index])
    });
    info.field("total_connections_received", counters.connections);
    info.field("total_commands_processed", counters.commands);
    info.field("instantaneous_ops_per_sec", rate);
    info.field("total_net_input_bytes", counters.input_bytes);
    info.field("total_net_output_bytes", counters.output_bytes);
    info.field("instantaneous_input_kbps", format_args!("{:.2}", input_rate as f64 / 1_024.0));
    info.field("instantaneous_output_kbps", format_args!("{:.2}", output_rate as f64 / 1_024.0));
    info.field("rejected_connections", counters.rejected_connections);
    info.field("expired_keys", info.usage.totals.expired_keys);
    info.field("evicted_keys", info.usage.totals.evicted_keys);
    let subscribers = &info.server.cluster.user().subscribers;
    info.field("pubsub_channels", subscribers.names(SubscriptionKind::Channel));
    info.field("pubsub_patterns", subscribers.names(SubscriptionKind::Pattern));
    info.field("pubsubshard_channels", subscribers.names(SubscriptionKind::ShardChannel));
    info.field("keyspace_hits", counters.hits);
    info.field("keyspace_misses", counters.misses);
    info.field("total_error_replies", counters.error_replies);
    let errors = |code: &str| counters.errors.get(code).copied().unwrap_or(0);
    info.field("acl_access_denied_auth", errors("WRONGPASS"));
    info.field("acl_access_denied_key", errors("NOPERM"));
    info.zeros(&["sync_full", "sync_partial_ok", "sync_partial_err", "evicted_clients"]);
    info.zeros(&["latest_fork_usec", "total_forks", "migrate_cached_sockets"]);
    info.field("two_phase_commits", counters.two_phase_commits);
}

fn replication(info: &mut InfoWriter) {
    info.field("role", "master");
    info.zeros(&["connected_slaves", "master_repl_offset"]);
    info.field("master_failover_state", "no-failover");
    info.field("master_replid", format_args!("{:040x}", info.server.shared.run_id));
    info.field("master_replid2", format_args!("{:040x}", 0));
    info.field("second_repl_offset", -1);
    info.zeros(&["repl_backlog_active", "repl_backlog_size", "repl_backlog_first_byte_offset"]);
    info.zeros(&["repl_backlog_histlen"]);
}

fn cpu(info: &mut InfoWriter) {
    // The fields 14 to 17 of proc_pid_stat(5) are hundredths of a second. The second field is
    // the program's name in parentheses, which may contain spaces.
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11);
    let names =
        ["used_cpu_user", "used_cpu_sys", "used_cpu_user_children", "used_cpu_sys_children"];
    for (name, ticks) in names.into_iter().zip(fields) {
        info.field(name, format_args!("{:.6}", ticks.parse().unwrap_or(0.0) / 100.0));
    }
}

fn commandstats(info: &mut InfoWriter) {
    for it in info.counters.by_command() {
        let (calls, usec, rejected, failed) =
            (it.calls, it.nanoseconds / 1_000, it.rejected, it.failed);
        let mean = usec as f64 / calls.max(1) as f64;
        info.field(
            format_args!("cmdstat_{}", it.name),
            format_args!(
                "calls={calls},usec={usec},usec_per_call={mean:.2},rejected_calls={rejected},\
                 failed_calls={failed}"
            ),
        );
    }
}

fn errorstats(info: &mut InfoWriter) {
    for (code, count) in &info.counters.errors {
        info.field(format_args!("errorstat_{code}"), format_args!("count={count}"));
    }
}

/// Servers do not count the keys with a TTL, but tools require the fields.
fn keyspace(info: &mut InfoWriter) {
    for (database, keys) in info.usage.keys.clone().into_iter().enumerate().filter(|it| it.1 > 0) {
        info.field(format_args!("db{database}"), format_args!("keys={keys},expires=0,avg_ttl=0"));
    }
}
