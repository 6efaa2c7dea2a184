//! Finds the certificate with which a `ClientConfig` connects, and the identity in it.

use tandem_config::{CredentialFiles, CredentialSource, RequiredRole, ResolvedClientConfig};
use tandem_net::TlsCredentials;
use tandem_protocol::identity::{Identity, IdentityRole};

use super::options::ConnectError;

/// A certificate and key that have been loaded once.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClientCredentials {
    /// The identity in the certificate, whatever its file is called.
    pub identity: Identity,
    pub files: CredentialFiles,
}

impl ClientCredentials {
    /// Loads the credentials of `config`, or of its default identity for `required`. Whether an
    /// identity is an admin is left to the cluster.
    ///
    /// # Errors
    /// There are no such credentials, or they contradict `config`.
    pub fn select(
        config: &ResolvedClientConfig,
        required: RequiredRole,
    ) -> Result<ClientCredentials, ConnectError> {
        let files = files(config, required)?;
        let loaded = TlsCredentials::load(&config.ca_file, &files.certificate, &files.key);
        let loaded = loaded.map_err(|error| {
            let hint = match &config.credentials {
                CredentialSource::Directory(directory) => directory.alternatives_to(&files),
                CredentialSource::Files(_) => None,
            };
            let hint = hint.map(|it| format!(" ({it})")).unwrap_or_default();
            ConnectError::NotStarted { reason: format!("{error}{hint}") }
        })?;
        let identity = loaded.identity().clone();
        match conflict(config, required, &identity) {
            None => Ok(ClientCredentials { identity, files }),
            Some(conflict) => {
                let file = files.certificate.display();
                let reason = format!("{file} is the certificate of {identity}, {conflict}");
                Err(ConnectError::NotStarted { reason })
            }
        }
    }
}

fn files(
    config: &ResolvedClientConfig,
    required: RequiredRole,
) -> Result<CredentialFiles, ConnectError> {
    let directory = match &config.credentials {
        CredentialSource::Files(files) => return Ok(files.clone()),
        CredentialSource::Directory(directory) => directory,
    };
    let found = match &config.identity {
        Some(name) => directory.named(name),
        None => directory.default_for(required),
    };
    found.ok_or_else(|| match (&config.identity, directory.names()) {
        (Some(name), known) if !known.is_empty() => {
            ConnectError::UnknownName { name: name.clone(), known }
        }
        (None, admins) if required == RequiredRole::ClientOnly && !admins.is_empty() => {
            let reason = format!(
                "found no client, and an admin is never the default identity of an application; \
                 add a section [[client]] with a name and run `tandem-certs init`, or select an \
                 admin with --as NAME ({})",
                admins.join(", ")
            );
            ConnectError::NotStarted { reason }
        }
        _ => {
            let (role, path) = (required.roles()[0], config.certificate_directory().display());
            let reason = format!(
                "found no {role} in the configuration or in {path}; pass --cert and --key, or add \
                 a section [[{role}]] with a name and run `tandem-certs init`"
            );
            ConnectError::NotStarted { reason }
        }
    })
}

/// The reason, with a remedy, for which `identity` cannot be used.
fn conflict(
    config: &ResolvedClientConfig,
    required: RequiredRole,
    identity: &Identity,
) -> Option<String> {
    let is_node = matches!(identity.role, IdentityRole::Server | IdentityRole::Meta);
    if is_node && required != RequiredRole::Any {
        let remedy = "use the certificate of a client or an admin";
        return Some(format!("which can only read the status of the cluster; {remedy}"));
    }
    // The cluster rejects a wrong file in the directory, and explains it.
    if matches!(config.credentials, CredentialSource::Directory(_)) {
        return None;
    }
    if let Some(name) = config.identity.as_ref().filter(|it| **it != identity.id) {
        return Some(format!("not of {name:?}; remove either --as or --cert (TANDEM_CERT)"));
    }
    let cluster = config.cluster_name.as_ref().filter(|it| **it != identity.cluster)?;
    Some(format!(
        "but the configuration file is for the cluster {cluster:?}; use another certificate \
         (--cert, TANDEM_CERT) or another file"
    ))
}
