//! `--resp`: runs the Redis sidecar, a client that serves the Redis protocol to applications.

mod monitoring;
mod probes;
mod sentinel;
mod snapshots;
mod threads;
mod users;

use std::net::{SocketAddr, ToSocketAddrs};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tandem_client::ClientCredentials;
use tandem_config::{CredentialFiles, RequiredRole, ResolvedClientConfig};
use tandem_net as net;
use tandem_protocol::database::Database;
use tandem_redis::{
    ClientStreamHalves, DEFAULT_SCRIPT_TIME, ListenAddress, ListeningSocket, RespTlsHandshake,
    SharedSidecar, SidecarLocation, SidecarOptions,
};
use tandem_server::https::{ReloadingTlsAcceptor, TlsIdentity};
use tandem_server::process::{inherited, notify, open_files};
use tandem_server::{Exit, metrics, process_config, start_logs};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::command::LocalTask;
use crate::failure::CommandError;
use crate::parser::globals::GlobalOptions;
use crate::parser::values::duration;
use monitoring::{CommandLatencies, SidecarMetricsSource};
use sentinel::SentinelPlan;
use threads::{ServingThreadPlan, ThreadGroup};
use users::UsersFile;

const HEADING: &str = "Redis sidecar options";

const SCRIPT_TIME_MAX: Duration = Duration::from_secs(3_600);

const THREADS_MAX: usize = 64;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Run a sidecar that serves the Redis protocol on PORT (loopback), HOST:PORT or unix:PATH.
    #[arg(long, value_name = "ADDRESS", env = "TANDEM_RESP", help_heading = HEADING)]
    resp: Option<String>,

    /// File with the password that Redis clients must send [default: no password, and only local
    /// connections are accepted]
    #[arg(long, value_name = "FILE", env = "TANDEM_RESP_PASSWORD_FILE", help_heading = HEADING)]
    resp_password_file: Option<PathBuf>,

    /// File with users, each of which has its own password and certificate. Every Redis client must
    /// then authenticate. Changes are reloaded [default: no users]
    #[arg(long, value_name = "FILE", env = "TANDEM_RESP_USERS", help_heading = HEADING)]
    resp_users: Option<PathBuf>,

    /// Accept only TLS connections, and present the certificate chain in this PEM file
    /// [default: no TLS]
    #[arg(long, value_name = "FILE", requires = "resp_tls_key", help_heading = HEADING)]
    #[arg(env = "TANDEM_RESP_TLS_CERT")]
    resp_tls_cert: Option<PathBuf>,

    /// PEM file with the private key of --resp-tls-cert [default: no TLS]
    #[arg(long, value_name = "FILE", requires = "resp_tls_cert", help_heading = HEADING)]
    #[arg(env = "TANDEM_RESP_TLS_KEY")]
    resp_tls_key: Option<PathBuf>,

    /// Require Redis clients to present a certificate from a CA in this PEM file [default: none
    /// is required]
    #[arg(long, value_name = "FILE", requires = "resp_tls_cert", help_heading = HEADING)]
    resp_tls_client_ca: Option<PathBuf>,

    #[command(flatten)]
    sentinel: sentinel::Args,

    /// Serve /metrics, /livez and /readyz over HTTP on PORT (loopback) or HOST:PORT [default: off]
    #[arg(long, value_name = "ADDRESS", help_heading = HEADING)]
    resp_metrics: Option<String>,

    /// Database of a new connection to the shared keyspace, where each of the databases 1 to 15 is
    /// one key set.
    #[arg(long, value_name = "N", default_value = "0", value_parser = database)]
    #[arg(help_heading = HEADING)]
    resp_database: Database,

    /// Database whose key set carries all channels, so that a transaction in it can PUBLISH without
    /// two-phase commit. With 0, channels are spread over all key sets. Sidecars exchange messages
    /// only if this is the same.
    #[arg(long, value_name = "N", default_value = "0", value_parser = database)]
    #[arg(help_heading = HEADING)]
    resp_channel_database: Database,

    /// Allow FLUSHALL and FLUSHDB, which delete all keys or those of one database.
    #[arg(long, help_heading = HEADING)]
    resp_flush: bool,

    /// Allow FLUSHDB in these databases only, such as 1,2 [default: none]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = database)]
    #[arg(help_heading = HEADING)]
    resp_flush_databases: Vec<Database>,

    /// Has no effect, because a transaction of any size is atomic.
    #[arg(long, hide = true)]
    resp_split: bool,

    /// Run pipelined commands concurrently. This can be faster, but commands on different keys may
    /// take effect in any order.
    #[arg(long, help_heading = HEADING)]
    resp_unordered: bool,

    /// Maximum size of unread replies per connection. A client that exceeds the limit and does not
    /// read within --timeout is disconnected.
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    #[arg(help_heading = HEADING)]
    resp_reply_buffer: usize,

    /// Maximum size of a command, of the commands of a MULTI, and of the data that a script or a
    /// command such as RENAME reads, and writes.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = size)]
    #[arg(help_heading = HEADING)]
    resp_transaction_size: usize,

    /// Maximum memory of a Lua script. All running scripts together may use twice as much.
    #[arg(long, value_name = "SIZE", default_value = "1GiB", value_parser = size)]
    #[arg(help_heading = HEADING)]
    resp_script_memory: usize,

    /// Maximum CPU time of a Lua script [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = script_time, help_heading = HEADING)]
    resp_script_time: Option<Duration>,

    /// Add commands that take at least this long to SLOWLOG, or `off`.
    #[arg(long, value_name = "TIME", default_value = "10ms", value_parser = slowlog_threshold)]
    #[arg(help_heading = HEADING)]
    resp_slowlog: SlowlogThreshold,

    /// Maximum number of Redis client connections.
    #[arg(long, value_name = "N", default_value_t = 10_000, help_heading = HEADING)]
    resp_clients: usize,

    /// Number of threads that serve Redis connections, up to 64.
    #[arg(long, value_name = "N", default_value = "1", value_parser = thread_count)]
    #[arg(help_heading = HEADING)]
    resp_threads: NonZeroUsize,
}

impl Args {
    /// Returns none without `--resp`.
    pub fn validate(self) -> Result<Option<RunSidecarTask>, String> {
        let Some(address) = self.resp.as_deref().filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let listen = listen_address(address)?;
        for (option, path) in [
            ("--resp-password-file", &self.resp_password_file),
            ("--resp-tls-cert", &self.resp_tls_cert),
            ("--resp-tls-key", &self.resp_tls_key),
            ("--resp-tls-client-ca", &self.resp_tls_client_ca),
        ] {
            path.iter().try_for_each(|it| CredentialFiles::check_path(option, it))?;
        }
        let client_ca = self.resp_tls_client_ca.clone();
        let tls = self.resp_tls_cert.clone().zip(self.resp_tls_key.clone());
        let tls = tls.map(|(certificate, key)| TlsIdentity { certificate, key, client_ca });
        if tls.is_some() && matches!(listen, ListenAddress::Unix(_)) {
            return Err("--resp-tls-cert needs a TCP address in --resp".to_owned());
        }
        let metrics = self.resp_metrics.as_deref().map(|address| match listen_address(address) {
            Ok(ListenAddress::Tcp(address)) => Ok(address),
            _ => Err(format!("--resp-metrics expects PORT or HOST:PORT, not {address}")),
        });
        let metrics = metrics.transpose()?;
        let sentinel = self.sentinel.validate(&listen)?;
        Ok(Some(RunSidecarTask { listen, tls, metrics, sentinel, args: self }))
    }
}

/// Parses a port, an address or the path of a Unix socket.
fn listen_address(address: &str) -> Result<ListenAddress, String> {
    let address = address.trim();
    if let Some(path) = address.strip_prefix("unix:") {
        return Ok(ListenAddress::Unix(path.into()));
    }
    if address.parse::<u16>().is_ok() {
        return Ok(ListenAddress::Tcp(format!("127.0.0.1:{address}")));
    }
    match address.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
            Ok(ListenAddress::Tcp(address.to_owned()))
        }
        _ => Err(format!("--resp expects PORT, HOST:PORT or unix:PATH, not {address}")),
    }
}

/// A number of bytes, or a size such as `64MiB`.
fn size(text: &str) -> Result<usize, String> {
    let bytes = text.parse().ok().or_else(|| tandem_config::bytes_of(text));
    let bytes = bytes.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0);
    bytes.ok_or_else(|| "expected a size such as 512KiB, 64MiB or 1GiB".to_owned())
}

fn database(text: &str) -> Result<Database, String> {
    let database = text.parse::<i32>().ok().and_then(Database::new);
    database.ok_or_else(|| format!("expected a number from 0 to {}", Database::COUNT - 1))
}

fn script_time(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time.is_zero() || time > SCRIPT_TIME_MAX {
        return Err("the time limit of a script must be above 0 and at most 1h".to_owned());
    }
    Ok(time)
}

fn thread_count(text: &str) -> Result<NonZeroUsize, String> {
    let count = text.trim().parse().ok().filter(|it: &NonZeroUsize| it.get() <= THREADS_MAX);
    count.ok_or_else(|| format!("expected a number of threads from 1 to {THREADS_MAX}"))
}

/// `None` if the log is off.
#[derive(Clone, Copy, Debug)]
struct SlowlogThreshold(Option<Duration>);

fn slowlog_threshold(text: &str) -> Result<SlowlogThreshold, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(SlowlogThreshold(None));
    }
    let threshold = duration(text).map_err(|_| "expected a duration such as 10ms, or off")?;
    Ok(SlowlogThreshold(Some(threshold)))
}

#[derive(Debug)]
pub struct RunSidecarTask {
    listen: ListenAddress,
    tls: Option<TlsIdentity>,
    /// `HOST:PORT`.
    metrics: Option<String>,
    sentinel: Option<SentinelPlan>,
    args: Args,
}

impl LocalTask for RunSidecarTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        start_logs();
        let config = globals.client_config()?;
        let warnings = config.cluster().into_iter().flat_map(|it| it.warnings());
        warnings.for_each(|warning| tracing::warn!("{warning}"));
        let prepared = inherited::prepare_for_storage().map_err(anyhow::Error::msg);
        let served = prepared.and_then(|()| self.serve(&config, globals));
        served.map_err(|error| CommandError::unavailable(format!("{error:#}")))?;
        Ok(Exit::Success)
    }
}

impl RunSidecarTask {
    /// Serves until SIGTERM or SIGINT, and then drains the connections unless a second signal
    /// arrives. Fails if the cluster is re-created. This thread only accepts the connections.
    fn serve(&self, config: &ResolvedClientConfig, globals: &GlobalOptions) -> anyhow::Result<()> {
        open_files::raise();
        let credentials = ClientCredentials::select(config, RequiredRole::ClientOnly)?;
        let timeout = globals.timeout.unwrap_or(tandem_client::TIMEOUT);
        let builder = users::client_builder(config, &credentials, timeout);
        let load_users = |path: &Path| {
            let (config, default) = (config.clone(), builder.clone());
            let file = UsersFile { path: path.to_owned(), config, default, timeout };
            file.load(None).map(|(entries, users)| (file, entries, users.unwrap_or_default()))
        };
        let args = &self.args;
        let is_set = |path: &&Path| !path.as_os_str().is_empty();
        let users = args.resp_users.as_deref().filter(is_set).map(load_users).transpose()?;
        let password_file = args.resp_password_file.as_deref().filter(is_set);
        let password = password_file.map(read_password).transpose()?;
        if password.is_none()
            && users.is_none()
            && self.tls.as_ref().is_none_or(|it| it.client_ca.is_none())
        {
            require_loopback(&self.listen)?;
        }
        if let Some(TlsIdentity { certificate, key, client_ca }) = &self.tls {
            for file in [certificate, key].into_iter().chain(client_ca) {
                net::require_regular_file(file)?;
            }
        }
        let acceptor = self.tls.clone().map(ReloadingTlsAcceptor::new).transpose();
        let acceptor = acceptor.map_err(anyhow::Error::msg)?;
        let metrics_address = self.metrics.as_deref().map(resolve).transpose()?;
        let serving = SidecarOptions {
            password,
            database: args.resp_database,
            channel_database: args.resp_channel_database,
            may_flush: args.resp_flush,
            flushable_databases: args.resp_flush_databases.clone(),
            has_users: users.is_some(),
            is_unordered: args.resp_unordered,
            reply_bytes_max: args.resp_reply_buffer,
            script_time_max: args.resp_script_time.unwrap_or(DEFAULT_SCRIPT_TIME),
            script_bytes_max: args.resp_script_memory,
            transaction_bytes_max: args.resp_transaction_size,
            slowlog_threshold: args.resp_slowlog.0,
            clients_max: args.resp_clients,
            threads: args.resp_threads,
            timeout,
        };
        let (listen, sentinel) = (self.listen.clone(), self.sentinel.clone());
        let cluster = credentials.identity.cluster.clone();
        let (sidecar, inboxes) = SharedSidecar::new(serving, acceptor.map(handshake));
        let default_identity = users::identity(config, &credentials, &builder, timeout);
        let certificate = default_identity.certificate.clone();
        let host = process_config::location(&globals.overrides).host.unwrap_or_default();
        let latencies = CommandLatencies::default();
        if metrics_address.is_some() {
            let latencies = latencies.clone();
            sidecar
                .latency_observers
                .get_or_init(|| Box::new(move || latencies.clone().observer()));
        }
        let mut threads = ThreadGroup::default();
        for (index, inbox) in inboxes.into_iter().enumerate() {
            let (sidecar, builder) = (sidecar.clone(), builder.clone());
            let plan = ServingThreadPlan { sidecar, builder, probes_servers: index == 0 };
            threads.spawn(|stop| net::run_on_thread(plan.serve(inbox, stop))?)?;
        }
        let mut stop = threads.stop_signal();
        inherited::disable_default_termination();
        let accepted: std::io::Result<anyhow::Result<()>> = net::run_on_thread(async move {
            let mut signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
            if !sidecar.until_started().await {
                // `ThreadGroup::join` returns the cause.
                return Ok(());
            }
            let socket = ListeningSocket::open(&listen)
                .await
                .with_context(|| format!("cannot listen on {}", describe(&listen)))?;
            let identity = credentials.identity.holder();
            let threads = sidecar.options.threads;
            let at = socket.address_text();
            tracing::info!(identity, threads, at, "listening for Redis clients");
            let serve_metrics = |address| {
                let source = SidecarMetricsSource {
                    sidecar: sidecar.clone(),
                    latencies,
                    cluster,
                    certificate,
                };
                metrics::listen(address, None, source)
                    .with_context(|| format!("cannot serve metrics on {address}"))
            };
            let _metrics = metrics_address.map(serve_metrics).transpose()?;
            sidecar.register(SidecarLocation { host, address: at }, default_identity).await;
            sidecar
                .namespace_snapshots
                .get_or_init(|| snapshots::namespace_source(builder.clone(), timeout));
            sidecar.enable_namespaces(Box::new(move |logins| {
                users::connect_local(builder.clone().with_logins(logins))
            }));
            let mut users = users;
            if let Some((_, _, definitions)) = &mut users {
                sidecar.set_users(std::mem::take(definitions)).await;
            }
            let reload_users = async {
                match users {
                    Some((file, entries, _)) => file.follow(&sidecar, entries).await,
                    None => std::future::pending().await,
                }
            };
            let sentinel = match sentinel {
                Some(plan) => Some(plan.listen().await?),
                None => None,
            };
            let serve_sentinel = async {
                match sentinel {
                    Some((socket, options)) => {
                        sidecar.clone().serve_sentinel(socket, options).await
                    }
                    None => std::future::pending().await,
                }
            };
            notify::ready();
            let has_failed = tokio::select! {
                () = sidecar.accept(socket) => false,
                () = reload_users => false,
                () = serve_sentinel => false,
                () = next_signal(&mut signals) => false,
                () = stop.wait() => true,
            };
            notify::stopping();
            if !has_failed {
                tracing::info!("draining the Redis connections; a second signal exits at once");
                let leave = async {
                    sidecar.drain().await;
                    sidecar.deregister().await;
                };
                tokio::select! {
                    () = leave => {}
                    () = next_signal(&mut signals) => {}
                }
            }
            Ok(())
        });
        threads.join()?;
        accepted?
    }
}

async fn next_signal([terminate, interrupt]: &mut [Signal; 2]) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

fn handshake(acceptor: ReloadingTlsAcceptor) -> RespTlsHandshake {
    let acceptor = Arc::new(acceptor);
    Arc::new(move |stream| {
        let acceptor = acceptor.clone();
        Box::pin(async move {
            let (reader, writer) = tokio::io::split(acceptor.accept(stream).await?);
            let halves: ClientStreamHalves = (Box::new(reader), Box::new(writer));
            Ok(halves)
        })
    })
}

fn resolve(address: &str) -> anyhow::Result<SocketAddr> {
    let mut found =
        address.to_socket_addrs().with_context(|| format!("cannot resolve {address}"))?;
    found.next().with_context(|| format!("{address} has no IP address"))
}

fn describe(listen: &ListenAddress) -> String {
    match listen {
        ListenAddress::Tcp(address) => address.clone(),
        ListenAddress::Unix(path) => format!("unix:{}", path.display()),
    }
}

fn read_password(path: &Path) -> anyhow::Result<Vec<u8>> {
    let file = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let password = file.trim_ascii();
    if password.is_empty() {
        bail!("the password file {} is empty", path.display());
    }
    Ok(password.to_vec())
}

/// Without a password, every peer that can reach the port has this client's permissions.
fn require_loopback(listen: &ListenAddress) -> anyhow::Result<()> {
    let ListenAddress::Tcp(address) = listen else { return Ok(()) };
    let mut found =
        address.to_socket_addrs().with_context(|| format!("cannot resolve {address}"))?;
    if found.all(|it| it.ip().is_loopback()) {
        return Ok(());
    }
    bail!(
        "{address} is reachable from other machines; listen on 127.0.0.1, set a password with \
         --resp-password-file or --resp-users, or require client certificates with \
         --resp-tls-client-ca. Redis connections are encrypted only with --resp-tls-cert"
    )
}

#[cfg(test)]
mod tests {
    //! Goal: `--resp` accepts a port, an address or a socket path, and excludes other modes.
    //! Method: parse valid and invalid command lines.

    use super::*;
    use crate::parser::testing::{error, task};

    #[test]
    fn more_than_one_thread_must_be_requested() {
        assert!(task("--resp 1").contains("threads: 1"));
        assert!(task("--resp 1 --resp-threads 64").contains("threads: 64"));
    }

    #[test]
    fn the_listen_address_has_three_forms() {
        let local = ListenAddress::Tcp("127.0.0.1:6379".to_owned());
        for (line, listen) in [
            ("--role client --resp 6379", local.clone()),
            ("--resp 127.0.0.1:6379", local),
            ("--resp unix:/run/redis.sock", ListenAddress::Unix("/run/redis.sock".into())),
        ] {
            let expected = format!("RunSidecarTask {{ listen: {listen:?},");
            assert!(task(line).contains(&expected), "{line}");
        }
        for (line, part) in [
            ("--resp here", "not here"),
            ("--resp 1 --resp-tls-cert a", "--resp-tls-key"),
            ("--resp 1 --resp-tls-client-ca a", "--resp-tls-cert"),
            ("--resp unix:a --resp-tls-cert a --resp-tls-key b", "TCP address"),
            ("--resp 1 --resp-metrics unix:a", "not unix:a"),
            ("--resp 1 --resp-script-time 0s", "above 0 and at most 1h"),
            ("--resp 1 --resp-script-time 61m", "above 0 and at most 1h"),
            ("--resp 1 --resp-slowlog 10", "such as 10ms, or off"),
            ("--resp 1 --resp-threads 0", "from 1 to 64"),
            ("--resp 1 --resp-threads 65", "from 1 to 64"),
            ("--resp 99999", "not 99999"),
            ("--resp 6379 get key", "no command"),
            ("--role meta --resp 6379", "no other --role"),
        ] {
            assert!(error(line).contains(part), "{line}");
        }
    }
}
