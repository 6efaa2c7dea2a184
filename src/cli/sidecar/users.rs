//! `--resp-users`: the file of users, and the identity under which each reaches the cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use tandem_client::{ClientBuilder, ClientCredentials};
use tandem_config::{
    CredentialFiles, CredentialSource, RedisUser, RequiredRole, ResolvedClientConfig,
};
use tandem_net::TlsCredentials;
use tandem_protocol::identity::check_name;
use tandem_redis::{SharedSidecar, UserDefinition, UserIdentity};
use tokio::task::{spawn_blocking, spawn_local};

use super::snapshots;

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type Users = BTreeMap<String, UserDefinition>;

pub fn client_builder(
    config: &ResolvedClientConfig,
    credentials: &ClientCredentials,
    timeout: Duration,
) -> ClientBuilder {
    ClientBuilder::resolved(config, credentials).timeout(timeout)
}

/// Starts a client on the calling thread.
pub fn connect_local(builder: ClientBuilder) -> Result<tandem_client::Client, String> {
    let (client, running) = builder.connect_local().map_err(|it| it.to_string())?;
    spawn_local(running);
    Ok(client)
}

/// Its clients know the metaservers that those of `default` have learned, because the configured
/// ones may all have been replaced before the user is added.
pub fn identity(
    config: &ResolvedClientConfig,
    credentials: &ClientCredentials,
    default: &ClientBuilder,
    timeout: Duration,
) -> UserIdentity {
    let builder = client_builder(config, credentials, timeout).learning_with(default);
    let ca_file = config.ca_file.clone();
    let files = credentials.files.clone();
    UserIdentity {
        description: format!("{credentials:?}"),
        snapshots: snapshots::source(builder.clone(), timeout),
        connect: Arc::new(move || connect_local(builder.clone())),
        certificate: Arc::new(move || {
            Some(TlsCredentials::load(&ca_file, &files.certificate, &files.key).ok()?.facts())
        }),
    }
}

#[derive(Clone)]
pub struct UsersFile {
    pub path: PathBuf,
    pub config: ResolvedClientConfig,
    /// The builder of the default user.
    pub default: ClientBuilder,
    pub timeout: Duration,
}

impl UsersFile {
    /// Returns the file's entries, and their users unless the entries are `known`.
    pub fn load(
        &self,
        known: Option<&[RedisUser]>,
    ) -> anyhow::Result<(Vec<RedisUser>, Option<Users>)> {
        let entries = RedisUser::load_all(&self.path)?;
        if known == Some(&entries) {
            return Ok((entries, None));
        }
        let define = |entry: &RedisUser| {
            let user = self.define(entry).with_context(|| {
                let path = self.path.display();
                format!("{path}: the user {:?} has no usable certificate", entry.name)
            })?;
            anyhow::Ok((entry.name.clone(), user))
        };
        let users = entries.iter().map(define).collect::<Result<_, _>>()?;
        Ok((entries, Some(users)))
    }

    fn define(&self, entry: &RedisUser) -> anyhow::Result<UserDefinition> {
        let mut config = self.config.clone();
        config.identity = entry.client.clone();
        config.credentials = CredentialSource::Files(match &entry.files {
            Some(files) => files.clone(),
            None => {
                let client = config.identity.get_or_insert_with(|| entry.name.clone());
                check_name(client).ok().context("set `client` to the name of a [[client]]")?;
                self.files_of(client)?
            }
        });
        let credentials = ClientCredentials::select(&config, RequiredRole::ClientOnly)?;
        let hashes = entry.password_hashes.clone();
        Ok(UserDefinition {
            identity: identity(&config, &credentials, &self.default, self.timeout),
            // The time of comparing hashes reveals nothing that helps to find a password.
            accepts: Arc::new(move |password| {
                let hash = digest(&SHA256, password);
                hashes.iter().any(|known| known == hash.as_ref())
            }),
        })
    }

    fn files_of(&self, client: &str) -> anyhow::Result<CredentialFiles> {
        let files = match &self.config.credentials {
            CredentialSource::Directory(directory) => return Ok(directory.of_client(client)),
            CredentialSource::Files(own) => own.of_user(client),
        };
        ensure!(
            files.certificate.exists(),
            "{} does not exist; set `certificate` and `key`, or run the newest bundle of the first \
             client in cluster.toml, which must be allowed to write all keys",
            files.certificate.display()
        );
        Ok(files)
    }

    /// Applies each change of the file, forever. While it is invalid, the earlier users remain.
    pub async fn follow(self, sidecar: &SharedSidecar, mut known: Vec<RedisUser>) {
        let mut logged = String::new();
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let file = self.clone();
            let before = known.clone();
            let loaded = spawn_blocking(move || file.load(Some(&before))).await;
            match loaded.unwrap_or_else(|error| Err(error.into())) {
                Ok((_, None)) => logged.clear(),
                Ok((entries, Some(users))) => {
                    tracing::info!(users = users.len(), "reloaded the Redis users");
                    sidecar.set_users(users).await;
                    known = entries;
                }
                Err(error) if format!("{error:#}") == logged => {}
                Err(error) => {
                    logged = format!("{error:#}");
                    tracing::error!("keeping the earlier Redis users: {logged}");
                }
            }
        }
    }
}
