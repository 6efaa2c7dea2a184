//! The options that apply to all commands, and the options of servers and metaservers.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use tandem_config::{Address, ClientConfig, ClusterConfig, ResolvedClientConfig};
use tandem_protocol::message::ProcessLocation;
use tandem_server::process_config::ConfigOverrides;

use super::values::{self, MaybeEmpty};
use crate::failure::CommandError;
use crate::output::OutputFormat;

const DEFAULT_CONFIG: &str = "cluster.toml";

const GLOBAL: &str = "Global options";

const DAEMON: &str = "Server and metaserver options";

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Path of cluster.toml, or of a client file.
    #[arg(long, global = true, default_value = DEFAULT_CONFIG, value_name = "FILE")]
    #[arg(env = "TANDEM_CONFIG", help_heading = GLOBAL)]
    config: OsString,

    /// Client addresses of the metaservers, separated by commas. The default port is 4701
    /// [default: from the --config file]
    #[arg(long, global = true, value_name = "HOST[:PORT]", env = "TANDEM_ENDPOINTS")]
    #[arg(help_heading = GLOBAL)]
    endpoints: Option<String>,

    /// PEM file with the cluster's CA certificate [default: from the --config file]
    #[arg(long = "cacert", global = true, value_name = "FILE", env = "TANDEM_CACERT")]
    #[arg(help_heading = GLOBAL)]
    ca_file: Option<OsString>,

    /// PEM file with the client's certificate [default: from the --config file]
    #[arg(long = "cert", global = true, value_name = "FILE", env = "TANDEM_CERT")]
    #[arg(help_heading = GLOBAL)]
    certificate_file: Option<OsString>,

    /// PEM file with the private key of --cert [default: from the --config file]
    #[arg(long = "key", global = true, value_name = "FILE", env = "TANDEM_KEY")]
    #[arg(help_heading = GLOBAL)]
    key_file: Option<OsString>,

    /// Client or admin identity to use [default: one whose certificate is on this machine]
    #[arg(long = "as", global = true, value_name = "NAME", env = "TANDEM_AS")]
    #[arg(help_heading = GLOBAL)]
    identity: Option<String>,

    /// Namespace that a command on keys, a migration or a restore uses. Needs an admin identity
    /// [default: the shared keyspace]
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    namespace: Option<String>,
    /// Request timeout, such as 500ms or 10s [default: 5s, or as stated for the command]
    #[arg(long, global = true, value_name = "TIME", env = "TANDEM_TIMEOUT")]
    #[arg(value_parser = values::or_empty(values::duration), help_heading = GLOBAL)]
    timeout: Option<MaybeEmpty<Duration>>,

    /// Output format.
    #[arg(short, long, global = true, value_enum, value_name = "FORMAT", default_value = "table")]
    #[arg(help_heading = GLOBAL)]
    output: OutputFormat,

    /// Run as a metaserver, a server or a client.
    #[arg(long, value_enum, default_value = "client", help_heading = DAEMON)]
    role: ProcessRole,

    /// ID of this server, or of this metaserver if there are several. The name of a StatefulSet's
    /// pod, such as tandem-server-2, stands for its ordinal, which must start at 1.
    #[arg(long, value_name = "N", env = "TANDEM_ID")]
    #[arg(value_parser = values::or_empty(values::id_or_pod_name), help_heading = DAEMON)]
    id: Option<MaybeEmpty<u16>>,

    /// Address at which other nodes reach this server: one host for all workers, or a
    /// comma-separated HOST:PORT for each worker [default: from cluster.toml]
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', env = "TANDEM_ADVERTISE")]
    #[arg(help_heading = DAEMON)]
    advertise: Vec<String>,

    /// State directory of this server or metaserver [default: from cluster.toml]
    #[arg(long, value_name = "DIR", env = "TANDEM_STATE", help_heading = DAEMON)]
    state: Option<OsString>,

    /// Address of this process's metrics and probes, such as 0.0.0.0:9700. The server ID is not
    /// added to the port [default: from cluster.toml]
    #[arg(long, value_name = "ADDRESS", env = "TANDEM_METRICS_LISTEN")]
    #[arg(value_parser = values::or_empty(values::host_and_port), help_heading = DAEMON)]
    metrics_listen: Option<MaybeEmpty<Address>>,

    /// Zone (failure domain) of this server or metaserver, unless cluster.toml names one
    /// [default: none]
    #[arg(long, value_name = "NAME", env = "TANDEM_ZONE", help_heading = DAEMON)]
    zone: Option<String>,

    /// Name of the machine of this server, metaserver or sidecar, by which `status` counts the host
    /// failures that the cluster tolerates [default: the host name]
    #[arg(long, value_name = "NAME", env = "TANDEM_HOST", help_heading = DAEMON)]
    host_name: Option<String>,

    /// After SIGTERM, a server keeps serving for up to this long, until the metaserver is reachable
    /// and every key set has all its replicas [default: 0s]
    #[arg(long, value_name = "TIME", env = "TANDEM_STOP_WAIT")]
    #[arg(value_parser = values::or_empty(values::duration), help_heading = DAEMON)]
    stop_wait: Option<MaybeEmpty<Duration>>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum ProcessRole {
    Meta,
    Server,
    Client,
}

/// The values of [`Args`]. An empty value counts as unset, because orchestrators leave environment
/// variables empty instead of removing them.
#[derive(Clone, Debug, PartialEq)]
pub struct GlobalOptions {
    pub config: PathBuf,
    /// The values of `--endpoints`, `--cacert`, `--cert` and `--key`.
    pub connection: ClientConfig,
    /// The value of `--as`.
    pub identity: Option<String>,
    /// An empty name is an error, so that an unset variable never selects the shared keyspace.
    pub namespace: Option<String>,
    pub timeout: Option<Duration>,
    pub format: OutputFormat,
    pub role: ProcessRole,
    pub id: Option<u16>,
    /// The options of a server or metaserver that override `cluster.toml`.
    pub overrides: ConfigOverrides,
    /// The configuration that the interactive shell loaded at startup, which its commands use.
    pub loaded_config: Option<ResolvedClientConfig>,
}

impl From<Args> for GlobalOptions {
    fn from(args: Args) -> GlobalOptions {
        let path = |it: OsString| (!it.is_empty()).then(|| PathBuf::from(it));
        let advertise = args.advertise.into_iter().filter(|it| !it.is_empty()).collect();
        GlobalOptions {
            config: path(args.config).unwrap_or_else(|| DEFAULT_CONFIG.into()),
            connection: ClientConfig::new()
                .endpoints(args.endpoints.unwrap_or_default())
                .cacert(args.ca_file.unwrap_or_default())
                .cert(args.certificate_file.unwrap_or_default())
                .key(args.key_file.unwrap_or_default()),
            identity: args.identity.filter(|it| !it.is_empty()),
            namespace: args.namespace,
            timeout: args.timeout.and_then(|it| it.0),
            format: args.output,
            role: args.role,
            id: args.id.and_then(|it| it.0),
            overrides: ConfigOverrides {
                advertise,
                state: args.state.and_then(path),
                metrics: args.metrics_listen.and_then(|it| it.0),
                stop_wait: args.stop_wait.and_then(|it| it.0).unwrap_or_default(),
                location: ProcessLocation { host: args.host_name, zone: args.zone }.normalized(),
            },
            loaded_config: None,
        }
    }
}

impl GlobalOptions {
    /// The addresses and credentials of a client.
    pub fn client_config(&self) -> Result<ResolvedClientConfig, CommandError> {
        let resolve = || self.connection.clone().file(&self.config).resolve();
        let config = self.loaded_config.clone().map_or_else(resolve, Ok);
        let config = config.map_err(CommandError::usage)?;
        Ok(ResolvedClientConfig { identity: self.identity.clone(), ..config })
    }

    /// The complete `cluster.toml`, for a command that uses the settings of the nodes.
    pub fn load_config(&self) -> Result<ClusterConfig, CommandError> {
        if let Some(config) = self.loaded_config.as_ref().and_then(ResolvedClientConfig::cluster) {
            return Ok(config.clone());
        }
        ClusterConfig::load(&self.config).map_err(|error| {
            CommandError::usage(match self.client_config() {
                Ok(_) => format!(
                    "this command needs the complete cluster.toml, not only endpoints: {error}"
                ),
                Err(_) => error.to_string(),
            })
        })
    }
}
