//! Selects the files that `check` examines: those of the whole cluster, or those of this machine.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use tandem_config::{ClientConfig, ClusterConfig, CredentialFiles, CredentialSource};
use tandem_protocol::identity::Identity;

use crate::directory::read;
use crate::info::CertificateInfo;
use crate::redis::{self, RedisCertificate};

/// The files to check.
#[derive(Clone, Debug)]
pub struct CheckScope {
    pub cluster: String,
    /// The key is checked only if it exists.
    pub ca: CredentialFiles,
    pub leaves: Vec<(Identity, CredentialFiles)>,
    pub redis: Vec<RedisCertificate>,
    /// Whether the cluster has further certificates, which are not checked.
    pub is_partial: bool,
    /// The path of `cluster.toml`, for the commands in remedies.
    pub(crate) config: Option<PathBuf>,
}

impl CheckScope {
    /// The certificates of all identities in `config`.
    #[must_use]
    pub fn all(config: &ClusterConfig) -> CheckScope {
        let with_files = |it: Identity| (it.clone(), config.credential_files(&it));
        CheckScope {
            cluster: config.name().to_owned(),
            ca: CredentialFiles { certificate: config.ca_file(), key: config.ca_key_file() },
            leaves: config.identities().into_iter().map(with_files).collect(),
            // An unreadable directory is reported for the CA.
            redis: redis::existing(config).unwrap_or_default(),
            is_partial: false,
            config: Some(config.path().to_owned()),
        }
    }

    /// The certificates that this machine needs, judging by the files that it has.
    ///
    /// # Errors
    /// The configuration is invalid, or a client's files do not reveal its identity.
    pub fn local(config: &ClientConfig) -> Result<CheckScope> {
        let config = config.resolve().map_err(anyhow::Error::msg)?;
        let pairs = match (&config.credentials, config.cluster()) {
            (CredentialSource::Directory(_), Some(cluster)) => {
                let mut scope = CheckScope::of_node(cluster);
                scope.ca.certificate = config.ca_file.clone();
                return Ok(scope);
            }
            (CredentialSource::Files(files), _) => vec![files.clone()],
            (CredentialSource::Directory(directory), None) => {
                let all = directory.names().into_iter().filter_map(|it| directory.named(&it));
                all.filter(is_present).collect()
            }
        };
        let leaves = pairs.into_iter().map(with_identity).collect::<Result<Vec<_>>>()?;
        let Some((first, _)) = leaves.first() else {
            let directory = config.certificate_directory().display();
            bail!("{directory} has no certificate of a client or an admin; copy one there");
        };
        Ok(CheckScope {
            cluster: config.cluster_name.clone().unwrap_or_else(|| first.cluster.clone()),
            ca: CredentialFiles { certificate: config.ca_file, key: PathBuf::new() },
            leaves,
            redis: Vec::new(),
            is_partial: true,
            config: None,
        })
    }

    /// The machine with the CA's key issues all certificates, and one without any certificate has
    /// not been set up. A metaserver also needs the certificates of the servers that it spawns.
    fn of_node(config: &ClusterConfig) -> CheckScope {
        let mut scope = CheckScope::all(config);
        if scope.ca.key.exists() || !scope.leaves.iter().any(|it| is_present(&it.1)) {
            return scope;
        }
        let has_metaserver = is_present(&config.credential_files(&config.meta_identity()));
        let is_spawned = |identity: &Identity| {
            identity.server_id().and_then(|id| config.server(id)).is_some_and(|it| it.spawn)
        };
        let count = scope.leaves.len();
        scope.leaves.retain(|(id, files)| is_present(files) || has_metaserver && is_spawned(id));
        CheckScope { is_partial: scope.leaves.len() < count, ..scope }
    }
}

fn is_present(files: &CredentialFiles) -> bool {
    files.certificate.exists() || files.key.exists()
}

fn with_identity(files: CredentialFiles) -> Result<(Identity, CredentialFiles)> {
    let path = files.certificate.display();
    let info = CertificateInfo::read(&read(&files.certificate)?).context(path.to_string())?;
    let identity = info.uris.first().and_then(|it| it.parse().ok());
    let identity = identity.with_context(|| format!("{path} has no tandem:// identity URI"))?;
    Ok((identity, files))
}
