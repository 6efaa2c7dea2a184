//! Parses the text of `cluster.toml` into a `ClusterConfig`, section by section.

use std::collections::{BTreeMap, HashMap};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use tandem_protocol::limits::{INLINE_BYTES_MIN, KEY_BYTES_MAX};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::ServerId;
use toml::Spanned;
use toml::de::DeTable;

use super::access::access;
use super::elastic::elastic;
use super::error::{ConfigError, ConfigSource};
use super::etcd::metaservers;
use super::keys::key_rules;
use super::memory::memory_budget;
use super::schema::{CERTS, CLUSTER, LIMITS, META, METRICS, NAMED, ROOT, SERVER};
use super::section::{TomlSection, size_text};
use super::{
    Address, Addresses, ClusterConfig, CredentialFiles, Engine, IDLE_AFTER, KEY_SETS, KEY_SETS_MAX,
    Limits, MetaAddresses, MetaConfig, REPLACE_AFTER, ServerAddresses, ServerConfig, WORKERS_MAX,
};
use crate::conflicts::{ProcessResources, check_conflicts};

/// Bounds for `checkpoint_log`. A restart replays that much log.
const CHECKPOINT_LOG_MIN: u32 = 16 << 10;
const CHECKPOINT_LOG_MAX: u32 = 1 << 30;

/// Bounds of a worker's watch history.
const WATCH_HISTORY_MIN: u32 = 64 << 10;
const WATCH_HISTORY_MAX: u32 = 3 << 30;

/// The metaserver's default metrics port.
const METRICS_PORT: u16 = 9_700;

/// The default of `slow_request`.
const SLOW_REQUEST: Span = Span::from_millis(100);

/// The default and the maximum of `script_executors`.
const SCRIPT_EXECUTORS: u64 = 4;
const SCRIPT_EXECUTORS_MAX: u64 = 64;

/// The default of `scrub_interval`.
const SCRUB_INTERVAL: Span = Span::from_millis(24 * 3_600_000);

/// The maximum of `replace_after`, `idle_after` and `scrub_interval`, which effectively disables
/// them.
const NEVER: Duration = Duration::from_secs(10_000 * 3_600);

/// A grace period of at most this multiple of the lease is rejected.
const GRACE_RATIO_MIN: (u64, u64) = (101, 99);

/// Parses the TOML syntax.
pub(super) fn document(source: ConfigSource<'_>) -> Result<Spanned<DeTable<'_>>, ConfigError> {
    DeTable::parse(source.text).map_err(|error| {
        let problem = error.message().trim().replace('\n', ", ");
        let span = error.span().unwrap_or(0..0);
        let remedy = source.lookalike_remedy(&span).unwrap_or("fix the TOML syntax");
        source.error(&span, "", problem, remedy)
    })
}

/// Parses and validates the entire file.
pub(super) fn cluster(source: ConfigSource<'_>) -> Result<ClusterConfig, ConfigError> {
    let parsed = document(source)?;
    let root = TomlSection::new(source, "", ROOT, parsed.get_ref(), 0..0)?;
    let cluster = section(&root, "cluster", CLUSTER)?;
    let name = cluster.identity_name("name")?;
    let mut warnings = Vec::new();
    let timing = timing(&cluster, &mut warnings)?;
    let engine = engine(&cluster)?;
    let (limits, inline_bytes_max) = limits(&root, engine)?;

    let mut processes = Vec::new();
    let of_meta = section(&root, "meta", META)?;
    let (meta, meta_addresses) = metaserver(&of_meta, 1, &mut processes)?;
    let mut addresses = Addresses { meta: meta_addresses, servers: BTreeMap::new() };
    let mut zones = BTreeMap::new();
    let servers = servers(&root, &mut processes, &mut addresses, &mut zones)?;
    let metaservers = metaservers(&root, &of_meta, &mut processes)?;
    check_spawned(&root, !metaservers.standbys.is_empty(), &servers)?;
    check_conflicts(source, &processes)?;
    let is_everywhere = cluster.is_keyword("replicas", "all");
    let (replicas, min_write_copies) = replica_counts(&cluster, servers.len(), is_everywhere)?;

    let (metrics, metrics_credentials) = metrics(&root)?;
    let clients = names(&root, "client")?;
    let admins = names(&root, "admin")?;
    check_names(source, &clients, &admins)?;
    let access = access(&root, &clients, &mut warnings)?;
    let own = |names: Vec<Spanned<&str>>| {
        names.into_iter().map(|name| name.into_inner().to_owned()).collect()
    };
    // Only `tandem namespace apply` uses them, but every reader of the file reports a mistake.
    super::namespaces::declared(&root)?;
    let interval = |key, default: Span| {
        cluster.duration_within(key, NEVER).map(|given| given.map_or(default, Spanned::into_inner))
    };
    Ok(ClusterConfig {
        path: source.path.to_path_buf(),
        name: (*name.get_ref()).to_owned(),
        key_sets: key_sets(&cluster)?,
        hash_tags: cluster.flag("hash_tags")?.unwrap_or(false),
        initial_format: initial_format(&cluster)?,
        metrics,
        own_metrics: None,
        own_location: Default::default(),
        metrics_credentials,
        replicas,
        min_write_copies,
        engine,
        checkpoint_log: cluster.size("checkpoint_log", CHECKPOINT_LOG_MIN, CHECKPOINT_LOG_MAX)?,
        memory_budget: memory_budget(&cluster, engine, &servers)?,
        watch_history: cluster.size("watch_history", WATCH_HISTORY_MIN, WATCH_HISTORY_MAX)?,
        timing,
        replace_after: interval("replace_after", REPLACE_AFTER)?,
        idle_after: interval("idle_after", IDLE_AFTER)?,
        scrub_interval: interval("scrub_interval", SCRUB_INTERVAL)?,
        slow_request: slow_request(&cluster)?,
        script_executors: cluster
            .number("script_executors", 0, SCRIPT_EXECUTORS_MAX)?
            .map_or(SCRIPT_EXECUTORS, Spanned::into_inner) as usize,
        limits,
        inline_bytes_max,
        thresholds: thresholds(&cluster)?,
        meta,
        metaservers,
        servers,
        zones,
        is_everywhere,
        addresses,
        certs: certs(&root)?,
        clients: own(clients),
        admins: own(admins),
        access,
        key_rules: key_rules(&root)?,
        caches: super::caches::cache_rules(&root)?,
        elastic: elastic(&root, is_everywhere)?,
        warnings,
    })
}

fn slow_request(cluster: &TomlSection<'_>) -> Result<Option<Span>, ConfigError> {
    const KEY: &str = "slow_request";
    if cluster.is_keyword(KEY, "off") {
        return Ok(None);
    }
    let threshold = cluster.duration(KEY).map_err(|_| {
        let remedy = "use a duration from \"1ms\" to \"1h\", or \"off\"";
        cluster.error_at(KEY, "invalid threshold", remedy)
    })?;
    Ok(Some(threshold.map_or(SLOW_REQUEST, Spanned::into_inner)))
}

fn initial_format(cluster: &TomlSection<'_>) -> Result<FormatVersion, ConfigError> {
    let number = cluster.number("initial_format", 1, FormatVersion::LATEST.number().into())?;
    let format = number.and_then(|it| FormatVersion::from_number(it.into_inner()));
    Ok(format.unwrap_or(FormatVersion::LATEST))
}

/// The required section `[name]`.
pub(super) fn section<'a>(
    root: &TomlSection<'a>,
    name: &'static str,
    known: &'static [&'static str],
) -> Result<TomlSection<'a>, ConfigError> {
    match root.table(name)? {
        Some((table, span)) => TomlSection::new(root.source, name, known, table, span),
        None => Err(root.error(name, &root.span(), "missing", format!("add a [{name}] section"))),
    }
}

/// The metrics address and its TLS certificate, if there is a `[metrics]` section.
fn metrics(
    root: &TomlSection<'_>,
) -> Result<(Option<Address>, Option<CredentialFiles>), ConfigError> {
    let Some((table, span)) = root.table("metrics")? else { return Ok((None, None)) };
    let section = TomlSection::new(root.source, "metrics", METRICS, table, span)?;
    let default = || Address::from(SocketAddr::from((Ipv4Addr::LOCALHOST, METRICS_PORT)));
    let listen = section.address("listen")?.map_or_else(default, Spanned::into_inner);
    Ok((Some(listen), section.credentials()?))
}

fn key_sets(cluster: &TomlSection<'_>) -> Result<u16, ConfigError> {
    let count = cluster.number("key_sets", 1, u64::from(KEY_SETS_MAX))?;
    Ok(count.map_or(KEY_SETS, |count| u16::try_from(count.into_inner()).unwrap_or(KEY_SETS_MAX)))
}

/// `replicas` and `min_write_copies`.
fn replica_counts(
    cluster: &TomlSection<'_>,
    servers: usize,
    is_everywhere: bool,
) -> Result<(usize, usize), ConfigError> {
    let replicas = match is_everywhere {
        true => None,
        false => cluster.number("replicas", 1, u64::from(u16::MAX))?,
    };
    let default = if is_everywhere { servers as u64 } else { 2 };
    let replicas = replicas.map_or(default, Spanned::into_inner);
    if replicas > servers as u64 {
        return Err(cluster.error_at(
            "replicas",
            format!("{replicas} replicas need {replicas} servers, but the file lists {servers}"),
            format!("set it to at most {servers}, or add a [[server]] section"),
        ));
    }
    let floor = cluster.number("min_write_copies", 1, u64::from(u16::MAX))?;
    let floor = floor.map_or(1, Spanned::into_inner);
    if floor > replicas {
        let problem = format!("{floor} exceeds the number of replicas ({replicas})");
        let remedy = format!("use a number from 1 to {replicas}, or increase `replicas`");
        return Err(cluster.error_at("min_write_copies", problem, remedy));
    }
    Ok((replicas as usize, floor as usize))
}

fn engine(cluster: &TomlSection<'_>) -> Result<Engine, ConfigError> {
    let Some(text) = cluster.text("engine")? else { return Ok(Engine::default()) };
    match *text.get_ref() {
        "durable" => Ok(Engine::Durable),
        "memory" => Ok(Engine::Memory),
        other => Err(cluster.error_at(
            "engine",
            format!("unknown engine {other:?}"),
            "use \"durable\" (on disk) or \"memory\" (a server loses its data when it exits)",
        )),
    }
}

/// Parses `space_soft`, `space_high` and `space_hard`, in percent of the capacity.
fn thresholds(cluster: &TomlSection<'_>) -> Result<SpaceThresholds, ConfigError> {
    let default = SpaceThresholds::default();
    let read = |key, default: u8| -> Result<u8, ConfigError> {
        Ok(cluster.number(key, 1, 100)?.map_or(default, |percent| percent.into_inner() as u8))
    };
    let soft = read("space_soft", default.soft)?;
    let high = read("space_high", default.high)?;
    let hard = read("space_hard", default.hard)?;
    for (key, lower, upper) in [("space_high", soft, high), ("space_hard", high, hard)] {
        if lower > upper {
            let problem = format!("{upper} is below the preceding threshold ({lower})");
            let remedy = "the thresholds must satisfy space_soft <= space_high <= space_hard";
            return Err(cluster.error_at(key, problem, remedy));
        }
    }
    Ok(SpaceThresholds { soft, high, hard })
}

/// Parses the durations. A grace period that barely covers the lease is accepted, and shortens the
/// lease.
fn timing(cluster: &TomlSection<'_>, warnings: &mut Vec<String>) -> Result<Timing, ConfigError> {
    let default = Timing::default();
    let read = |key, default: Span| -> Result<Span, ConfigError> {
        Ok(cluster.duration(key)?.map_or(default, Spanned::into_inner))
    };
    let heartbeat = read("heartbeat", default.heartbeat)?;
    let lease = read("lease", default.lease)?;
    let grace = read("grace", default.grace)?;
    let asked = Timing::new(heartbeat, lease, grace);
    let mut timing = asked.covered();
    if timing != asked {
        let floor = duration_text(Timing::grace_floor(asked.lease));
        let short = duration_text(asked.grace);
        let long = duration_text(asked.lease);
        let remedy = format!("set it to at least {floor:?}, or shorten `lease`");
        let wrong = |problem| cluster.error_at("grace", problem, remedy);
        if asked.grace <= asked.lease.scaled(GRACE_RATIO_MIN.0, GRACE_RATIO_MIN.1) {
            return Err(wrong(format!("{short} is too short for a lease of {long}")));
        }
        let used = duration_text(timing.lease);
        let problem = format!(
            "{short} leaves too little margin for clock drift with a lease of {long}, so the \
             lease is shortened to {used}"
        );
        warnings.push(wrong(problem).to_string());
    }
    let suspect = read("suspect", timing.suspect)?;
    let suspect_min = timing.heartbeat.scaled(2, 1);
    if suspect < suspect_min {
        let problem = format!("{} is shorter than two heartbeat intervals", duration_text(suspect));
        let remedy = format!("set it to at least {:?}", duration_text(suspect_min));
        return Err(cluster.error_at("suspect", problem, remedy));
    }
    timing.suspect = suspect;
    timing.queue = read("queue", default.queue)?;
    timing.stop = read("stop_after", default.stop)?;
    Ok(timing)
}

/// Formats a duration, rounded up to milliseconds.
fn duration_text(span: Span) -> String {
    let rounded = Span::from_millis(span.0.div_ceil(1_000_000));
    humantime::format_duration(rounded.into()).to_string()
}

/// The limits, and the length of the longest value that is stored in one row.
fn limits(root: &TomlSection<'_>, engine: Engine) -> Result<(Limits, u32), ConfigError> {
    let default = Limits::default();
    let Some((table, span)) = root.table("limits")? else {
        return Ok((default, default.value_bytes_max));
    };
    let limits = TomlSection::new(root.source, "limits", LIMITS, table, span)?;
    let key = limits.size("key_bytes_max", 1, Limits::MAX.key_bytes_max)?;
    if let Some(bytes) = key.filter(|&it| it > KEY_BYTES_MAX && engine == Engine::Durable) {
        return Err(limits.error_at(
            "key_bytes_max",
            format!("the durable engine does not support keys of {}", size_text(bytes)),
            format!("set it to at most {KEY_BYTES_MAX}"),
        ));
    }
    let value = limits.size("value_bytes_max", 1, Limits::MAX.value_bytes_max)?;
    let value_bytes_max = value.unwrap_or(default.value_bytes_max);
    let inline = limits.size("inline_bytes_max", INLINE_BYTES_MIN, Limits::MAX.value_bytes_max)?;
    let limits = Limits { key_bytes_max: key.unwrap_or(default.key_bytes_max), value_bytes_max };
    Ok((limits, inline.map_or(value_bytes_max, |inline| inline.min(value_bytes_max))))
}

/// Rejects spawned servers if there are standbys, because a standby on another machine could not
/// supervise them.
fn check_spawned(
    root: &TomlSection<'_>,
    has_standbys: bool,
    servers: &[ServerConfig],
) -> Result<(), ConfigError> {
    let Some(server) = servers.iter().find(|it| it.spawn && has_standbys) else { return Ok(()) };
    let problem = format!(
        "server {} has spawn = true, which is not supported with standby metaservers",
        server.id.0
    );
    let remedy = "set spawn = false and start the servers with a service manager";
    Err(root.error_at("standby", problem, remedy))
}

/// Parses the section of metaserver `id`.
pub(super) fn metaserver(
    section: &TomlSection<'_>,
    id: u16,
    processes: &mut Vec<ProcessResources>,
) -> Result<(MetaConfig, MetaAddresses), ConfigError> {
    let pair = |listen, advertise| -> Result<_, ConfigError> {
        let listen_at = section.required(listen, section.address(listen)?)?;
        let advertised = section.address(advertise)?;
        let dialled = advertised_address(section, listen, &listen_at, advertise, advertised)?;
        Ok((listen_at, dialled))
    };
    let (listen, advertise) = pair("listen", "advertise")?;
    let (client_listen, client_advertise) = pair("client_listen", "client_advertise")?;
    let is_first = id == 1;
    let default = if is_first { "state/meta".to_owned() } else { format!("state/meta-{id}") };
    let state = section.directory("state", &default)?;
    let addresses = MetaAddresses {
        listen: listen.get_ref().clone(),
        advertise: advertise.get_ref().clone(),
        client_listen: client_listen.get_ref().clone(),
        client_advertise: client_advertise.get_ref().clone(),
    };
    let config = MetaConfig {
        listen: addresses.listen.or_unspecified(),
        advertise: addresses.advertise.or_unspecified(),
        client_listen: addresses.client_listen.or_unspecified(),
        client_advertise: addresses.client_advertise.or_unspecified(),
        state: state.get_ref().clone(),
    };
    processes.push(ProcessResources {
        name: if is_first { "the metaserver".to_owned() } else { format!("metaserver {id}") },
        section: if is_first { "meta" } else { "standby" },
        on_metaserver_host: is_first,
        listen: vec![("listen", listen), ("client_listen", client_listen)],
        advertise: vec![("advertise", advertise), ("client_advertise", client_advertise)],
        state,
    });
    Ok((config, addresses))
}

/// The advertised address, which defaults to `listen` and must not be a wildcard.
pub(super) fn advertised_address(
    section: &TomlSection<'_>,
    listen_key: &'static str,
    listen: &Spanned<Address>,
    advertise_key: &'static str,
    advertise: Option<Spanned<Address>>,
) -> Result<Spanned<Address>, ConfigError> {
    let given = advertise.is_some();
    let dialled = advertise.unwrap_or_else(|| listen.clone());
    if dialled.get_ref().ip().is_none_or(|it| !it.ip().is_unspecified()) {
        return Ok(dialled);
    }
    let (key, remedy) = if given {
        (advertise_key, "use the address at which other machines reach this machine".to_owned())
    } else {
        (listen_key, format!("add `{advertise_key}` with the address of this machine"))
    };
    let problem = format!(
        "{} is a wildcard address, which other processes cannot connect to",
        dialled.get_ref()
    );
    Err(section.error(key, &dialled.span(), problem, remedy))
}

pub(super) fn zone(section: &TomlSection<'_>) -> Result<Option<String>, ConfigError> {
    let name = section.text("zone")?.map(|name| name.into_inner().trim());
    Ok(name.filter(|name| !name.is_empty()).map(str::to_owned))
}

fn servers(
    root: &TomlSection<'_>,
    processes: &mut Vec<ProcessResources>,
    addresses: &mut Addresses,
    zones: &mut BTreeMap<ServerId, String>,
) -> Result<Vec<ServerConfig>, ConfigError> {
    let mut servers: Vec<ServerConfig> = Vec::new();
    let mut locations: HashMap<ServerId, Range<usize>> = HashMap::new();
    for (table, span) in root.tables("server")? {
        let section = TomlSection::new(root.source, "server", SERVER, table, span)?;
        let id = section.required("id", section.number("id", 1, u64::from(u16::MAX))?)?;
        let number = ServerId(u16::try_from(*id.get_ref()).unwrap_or(u16::MAX));
        if let Some(first) = locations.insert(number, id.span()) {
            let line = root.source.line(&first);
            let problem = format!("server {} is already defined on line {line}", number.0);
            return Err(section.error_at("id", problem, "give each server a unique id"));
        }
        let (config, of_server) = server(&section, number, processes)?;
        zones.extend(zone(&section)?.map(|zone| (number, zone)));
        servers.push(config);
        addresses.servers.insert(number, of_server);
    }
    if servers.is_empty() {
        return Err(root.error("server", &root.span(), "missing", "add a [[server]] section"));
    }
    servers.sort_by_key(|server| server.id);
    Ok(servers)
}

fn server(
    section: &TomlSection<'_>,
    id: ServerId,
    processes: &mut Vec<ProcessResources>,
) -> Result<(ServerConfig, ServerAddresses), ConfigError> {
    let workers = section.required("workers", section.addresses("workers")?)?;
    let count = workers.get_ref().len();
    if count == 0 || count > WORKERS_MAX {
        let remedy = format!("list 1 to {WORKERS_MAX} addresses, one per worker");
        return Err(section.error_at("workers", format!("{count} addresses are listed"), remedy));
    }
    let advertise = dialled_workers(section, &workers)?;
    let state: Spanned<PathBuf> = section.directory("state", &format!("state/server-{}", id.0))?;
    let spawn = section.flag("spawn")?.unwrap_or(false);
    let own = |it: &Spanned<Address>| it.get_ref().clone();
    let addresses = ServerAddresses {
        workers: workers.get_ref().iter().map(own).collect(),
        advertise: advertise.iter().map(own).collect(),
    };
    let config = ServerConfig {
        id,
        workers: addresses.workers.iter().map(Address::or_unspecified).collect(),
        advertise: addresses.advertise.iter().map(Address::or_unspecified).collect(),
        spawn,
        state: state.get_ref().clone(),
        disk_capacity: section.capacity("disk_capacity")?,
        memory_capacity: section.capacity("memory_capacity")?,
    };
    let keyed =
        |key, list: Vec<Spanned<Address>>| list.into_iter().map(|address| (key, address)).collect();
    processes.push(ProcessResources {
        name: format!("server {}", id.0),
        section: "server",
        on_metaserver_host: spawn,
        listen: keyed("workers", workers.into_inner()),
        advertise: keyed("advertise", advertise),
        state,
    });
    Ok((config, addresses))
}

/// The advertised address of each worker.
fn dialled_workers(
    section: &TomlSection<'_>,
    workers: &Spanned<Vec<Spanned<Address>>>,
) -> Result<Vec<Spanned<Address>>, ConfigError> {
    let count = workers.get_ref().len();
    let given = section.addresses("advertise")?;
    if let Some(given) = given.as_ref().filter(|given| given.get_ref().len() != count) {
        return Err(section.error_at(
            "advertise",
            format!("{} addresses are listed, but `workers` has {count}", given.get_ref().len()),
            "list one address per worker, in the same order",
        ));
    }
    let mut given = given.map(Spanned::into_inner).unwrap_or_default().into_iter();
    workers
        .get_ref()
        .iter()
        .map(|listen| advertised_address(section, "workers", listen, "advertise", given.next()))
        .collect()
}

pub(super) fn certs(root: &TomlSection<'_>) -> Result<PathBuf, ConfigError> {
    let empty = DeTable::new();
    let (table, span) = root.table("certs")?.unwrap_or((&empty, 0..0));
    let section = TomlSection::new(root.source, "certs", CERTS, table, span)?;
    Ok(section.directory("dir", "certs")?.into_inner())
}

/// The `name` of each `[[kind]]` section.
pub(super) fn names<'a>(
    root: &TomlSection<'a>,
    kind: &'static str,
) -> Result<Vec<Spanned<&'a str>>, ConfigError> {
    root.tables(kind)?
        .into_iter()
        .map(|(table, span): (&'a DeTable<'a>, Range<usize>)| {
            TomlSection::new(root.source, kind, NAMED, table, span)?.identity_name("name")
        })
        .collect()
}

/// Checks that all clients and admins have different names.
pub(super) fn check_names(
    source: ConfigSource<'_>,
    clients: &[Spanned<&str>],
    admins: &[Spanned<&str>],
) -> Result<(), ConfigError> {
    let clients = clients.iter().map(|name| ("client.name", name));
    let admins = admins.iter().map(|name| ("admin.name", name));
    let mut seen: HashMap<&str, &Spanned<&str>> = HashMap::new();
    for (key, name) in clients.chain(admins) {
        if let Some(first) = seen.insert(name.get_ref(), name) {
            let line = source.line(&first.span());
            let problem = format!("{:?} is already defined on line {line}", name.get_ref());
            let remedy = "give each client and admin a unique name";
            return Err(source.error(&name.span(), key, problem, remedy));
        }
    }
    Ok(())
}
