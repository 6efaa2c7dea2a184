//! What a client needs: the cluster's addresses, and credentials.
//!
//! ```text
//!   options, environment --+
//!                          +--resolve--> ResolvedClientConfig
//!   a file, for the rest --+
//! ```

mod certificates;
mod endpoints;
mod file;
#[cfg(test)]
mod tests;

use std::env;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub use certificates::{CertificateDirectory, RequiredRole};

use self::file::ClientFile;
use crate::{Address, ClusterConfig, ConfigError, CredentialFiles};

/// The endpoints and credentials of a client. The methods are named after the options of the
/// `tandem` command.
///
/// A client needs the endpoints, the CA certificate, and its own certificate and key. A
/// [`file`](Self::file) supplies those that are not set. A client with endpoints gets the servers'
/// addresses and the size limits from the metaserver.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[must_use]
pub struct ClientConfig {
    endpoints: Option<String>,
    /// Whether `endpoints` is the value of `TANDEM_ENDPOINTS`, which `file` overrides.
    has_endpoints_from_env: bool,
    cacert: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    identity: Option<String>,
    file: Option<PathBuf>,
}

/// A `ClientConfig` that has been completed from its file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ResolvedClientConfig {
    pub location: ClusterLocation,
    /// The name of the cluster at `location`, if the file that lists the addresses states it.
    pub cluster_name: Option<String>,
    pub ca_file: PathBuf,
    pub credentials: CredentialSource,
    /// The name of the client or admin to connect as.
    pub identity: Option<String>,
}

/// How a client finds its cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ClusterLocation {
    /// A complete `cluster.toml`, which lists the servers and the limits.
    Listed(Box<ClusterConfig>),
    /// The metaservers' client addresses. Never empty.
    Endpoints(Vec<Address>),
}

/// Where a client's certificate and key are.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CredentialSource {
    Files(CredentialFiles),
    Directory(CertificateDirectory),
}

/// An empty value counts as unset, because orchestrators leave variables empty instead of removing
/// them.
fn path_unless_empty(path: impl Into<PathBuf>) -> Option<PathBuf> {
    Some(path.into()).filter(|it| !it.as_os_str().is_empty())
}

impl ClientConfig {
    /// A configuration in which nothing is set.
    pub fn new() -> ClientConfig {
        ClientConfig::default()
    }

    /// Reads the variables `TANDEM_ENDPOINTS`, `TANDEM_CACERT`, `TANDEM_CERT`, `TANDEM_KEY`,
    /// `TANDEM_AS` and `TANDEM_CONFIG`. The other methods override them.
    pub fn from_env() -> ClientConfig {
        ClientConfig::from_variables(|name| env::var_os(name).unwrap_or_default())
    }

    fn from_variables(variable: impl Fn(&str) -> OsString) -> ClientConfig {
        let config = ClientConfig::new()
            .endpoints(variable("TANDEM_ENDPOINTS").to_string_lossy())
            .cacert(variable("TANDEM_CACERT"))
            .cert(variable("TANDEM_CERT"))
            .key(variable("TANDEM_KEY"))
            .identity(variable("TANDEM_AS").to_string_lossy())
            .file(variable("TANDEM_CONFIG"));
        ClientConfig { has_endpoints_from_env: config.endpoints.is_some(), ..config }
    }

    /// Sets the client addresses of all metaservers, separated by commas, such as
    /// `"meta-1,10.0.0.2:4701,[fd00::3]"`. The default port is 4701.
    pub fn endpoints(self, list: impl Into<String>) -> ClientConfig {
        let endpoints = Some(list.into()).filter(|it| !it.trim().is_empty());
        ClientConfig { endpoints, has_endpoints_from_env: false, ..self }
    }

    /// Sets the path of the cluster's CA certificate (PEM).
    pub fn cacert(self, path: impl Into<PathBuf>) -> ClientConfig {
        ClientConfig { cacert: path_unless_empty(path), ..self }
    }

    /// Sets the path of the client's certificate (PEM), which determines its identity.
    pub fn cert(self, path: impl Into<PathBuf>) -> ClientConfig {
        ClientConfig { cert: path_unless_empty(path), ..self }
    }

    /// Sets the path of the client's private key (PEM: PKCS#8, PKCS#1 or SEC1).
    pub fn key(self, path: impl Into<PathBuf>) -> ClientConfig {
        ClientConfig { key: path_unless_empty(path), ..self }
    }

    /// Selects a client or admin from the file's certificate directory, like `--as`. Default: the
    /// first client whose certificate or key is in the directory, and never an admin.
    pub fn identity(self, name: impl Into<String>) -> ClientConfig {
        ClientConfig { identity: Some(name.into()).filter(|it| !it.is_empty()), ..self }
    }

    /// Sets the path of a client file or a `cluster.toml`. Like `--config`, this overrides
    /// `TANDEM_ENDPOINTS`. The file is not read if [`endpoints`](Self::endpoints) and all
    /// credentials are set.
    pub fn file(self, path: impl Into<PathBuf>) -> ClientConfig {
        let config = self.fallback_file(path);
        if config.has_endpoints_from_env && config.file.is_some() {
            config.endpoints("")
        } else {
            config
        }
    }

    /// Like `file`, but keeps `TANDEM_ENDPOINTS`. This is for a path that the user has not named.
    #[doc(hidden)]
    pub fn fallback_file(self, path: impl Into<PathBuf>) -> ClientConfig {
        ClientConfig { file: path_unless_empty(path), ..self }
    }

    /// Parses the endpoints, and reads the file if it is needed.
    ///
    /// # Errors
    /// An option or the file is invalid, or an option is missing. The message has a remedy.
    #[doc(hidden)]
    pub fn resolve(&self) -> Result<ResolvedClientConfig, String> {
        for (option, path) in [
            ("--cacert (TANDEM_CACERT)", &self.cacert),
            ("--cert (TANDEM_CERT)", &self.cert),
            ("--key (TANDEM_KEY)", &self.key),
        ] {
            path.iter().try_for_each(|it| CredentialFiles::check_path(option, it))?;
        }
        let endpoints = self.endpoints.as_deref().map(endpoints::parse_list).transpose()?;
        let files = match (self.cert.clone(), self.key.clone()) {
            (Some(certificate), Some(key)) => Some(CredentialFiles { certificate, key }),
            (None, None) => None,
            (Some(_), None) => return Err("--cert requires --key (or TANDEM_KEY)".to_owned()),
            (None, Some(_)) => return Err("--key requires --cert (or TANDEM_CERT)".to_owned()),
        };
        let (location, credentials) =
            (endpoints.map(ClusterLocation::Endpoints), files.map(CredentialSource::Files));
        let identity = self.identity.clone();
        match (location, self.cacert.clone(), credentials) {
            (Some(location), Some(ca_file), Some(credentials)) => {
                let cluster_name = None;
                Ok(ResolvedClientConfig { location, cluster_name, ca_file, credentials, identity })
            }
            (location, ca_file, credentials) => {
                let file = self.read_file()?;
                let cluster_name = file.cluster_name.filter(|_| location.is_none());
                Ok(ResolvedClientConfig {
                    location: location.or(file.location).ok_or_else(|| self.no_endpoints())?,
                    cluster_name,
                    ca_file: ca_file.unwrap_or(file.ca_file),
                    credentials: credentials.unwrap_or(file.credentials),
                    identity,
                })
            }
        }
    }

    fn read_file(&self) -> Result<ClientFile, String> {
        let options = [
            (self.endpoints.is_some(), "--endpoints (TANDEM_ENDPOINTS)"),
            (self.cacert.is_some(), "--cacert (TANDEM_CACERT)"),
            (self.cert.is_some(), "--cert (TANDEM_CERT)"),
            (self.key.is_some(), "--key (TANDEM_KEY)"),
        ];
        let missing: Vec<&str> = options.iter().filter(|it| !it.0).map(|it| it.1).collect();
        let incomplete = format!("missing options: {}", missing.join(", "));
        let Some(path) = &self.file else {
            return Err(format!("{incomplete}; set them, or name a file (TANDEM_CONFIG)"));
        };
        ClientFile::load(path).map_err(|error| match &error {
            ConfigError::Unreadable { cause, .. } if cause.kind() == ErrorKind::NotFound => {
                if missing.len() == options.len() {
                    format!("{error}. Without a file, pass --endpoints, --cacert, --cert and --key")
                } else {
                    format!("{incomplete}; set them, because there is no {}", path.display())
                }
            }
            _ => error.to_string(),
        })
    }

    fn no_endpoints(&self) -> String {
        let path = self.file.as_deref().unwrap_or(Path::new("the file")).display();
        format!("{path} lists no metaserver; add `endpoints` to the file, or pass --endpoints")
    }
}

impl ResolvedClientConfig {
    /// The complete `cluster.toml`, if the client takes its addresses from one.
    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterConfig> {
        match &self.location {
            ClusterLocation::Listed(config) => Some(config),
            ClusterLocation::Endpoints(_) => None,
        }
    }

    /// The directory that has the client's certificate, and maybe others.
    #[must_use]
    pub fn certificate_directory(&self) -> &Path {
        match &self.credentials {
            CredentialSource::Directory(directory) => &directory.path,
            CredentialSource::Files(files) => {
                let parent = files.certificate.parent();
                parent.filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
            }
        }
    }
}
