//! The options of the commands that read from a Redis server.

use std::path::PathBuf;

use tandem_backup::remote::url::RedisUrl;
use tandem_backup::remote::{RedisServer, RedisTlsFiles};
use tandem_config::CredentialFiles;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct SourceTlsArgs {
    /// PEM file with the CAs to trust for a `rediss://` URL [default: the system's CAs]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// PEM file with a client certificate for a `rediss://` URL [default: none]
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// PEM file with the private key of --source-cert [default: none]
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

impl SourceTlsArgs {
    /// Returns none if `text` is not the URL of a Redis server.
    pub fn server(self, text: &str) -> Result<Option<RedisServer>, String> {
        let identity = self.source_cert.zip(self.source_key);
        let tls = RedisTlsFiles { ca: self.source_cacert, identity };
        let url = RedisUrl::parse(text).map_err(|error| error.message)?;
        check_files(&tls, url.as_ref().is_some_and(|url| url.uses_tls), "--source")?;
        Ok(url.map(|url| RedisServer { url, tls }))
    }

    pub fn required_server(self, text: &str) -> Result<RedisServer, String> {
        let server = self.server(text)?;
        server.ok_or_else(|| {
            "expected the URL of a Redis server, such as redis://localhost:6380".to_owned()
        })
    }
}

/// The names of the options start with `prefix`.
pub fn check_tls_files(server: &RedisServer, prefix: &str) -> Result<(), String> {
    check_files(&server.tls, server.url.uses_tls, prefix)
}

fn check_files(tls: &RedisTlsFiles, uses_tls: bool, prefix: &str) -> Result<(), String> {
    let identity =
        tls.identity.iter().flat_map(|(certificate, key)| [("cert", certificate), ("key", key)]);
    for (suffix, file) in tls.ca.iter().map(|ca| ("cacert", ca)).chain(identity) {
        let option = format!("{prefix}-{suffix}");
        CredentialFiles::check_path(&option, file)?;
        if !uses_tls {
            return Err(format!("{option} needs a rediss:// URL"));
        }
    }
    Ok(())
}
