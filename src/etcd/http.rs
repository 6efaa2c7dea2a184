//! HTTP requests to etcd, with the certificates that are on disk at the time.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ureq::Agent;
use ureq::unversioned::transport::DefaultConnector;

use super::resolver::CachingResolver;
use crate::config::CredentialFiles;
use crate::net;

/// The longest response that is read. All rows of the largest cluster are far shorter.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// The inode, size and change time of each file; `None` for a missing file.
type FileVersions = Vec<Option<(u64, u64, i64, i64)>>;

/// A connection pool, which is replaced when a certificate file changes.
#[derive(Debug)]
pub struct Http {
    files: TlsFiles,
    resolver: CachingResolver,
    current: Mutex<(FileVersions, Agent)>,
}

#[derive(Debug)]
struct TlsFiles {
    ca: PathBuf,
    own: Option<CredentialFiles>,
}

impl Http {
    /// # Errors
    /// A certificate or key file cannot be used.
    pub fn new(ca: PathBuf, own: Option<CredentialFiles>) -> Result<Http, String> {
        let (files, resolver) = (TlsFiles { ca, own }, CachingResolver::new());
        let current = Mutex::new((files.versions(), files.agent(&resolver)?));
        Ok(Http { files, resolver, current })
    }

    /// Posts JSON, and returns the status and body of the response.
    pub fn post(
        &self,
        url: &str,
        token: Option<&str>,
        body: &str,
        timeout: Duration,
    ) -> Result<(u16, Vec<u8>), ureq::Error> {
        let request = self.agent().post(url).config().timeout_global(Some(timeout)).build();
        let mut request = request.content_type("application/json");
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }
        let mut response = request.send(body)?;
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok((response.status().as_u16(), body))
    }

    fn agent(&self) -> Agent {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let versions = self.files.versions();
        if versions != current.0 {
            current.0 = versions;
            match self.files.agent(&self.resolver) {
                Ok(agent) => {
                    tracing::info!("reloaded the certificates for etcd");
                    current.1 = agent;
                }
                // A renewal may have replaced only one of the files so far.
                Err(error) => tracing::warn!("keeping the loaded certificates for etcd: {error}"),
            }
        }
        current.1.clone()
    }
}

impl TlsFiles {
    fn own(&self) -> Option<(&Path, &Path)> {
        self.own.as_ref().map(|it| (it.certificate.as_path(), it.key.as_path()))
    }

    fn versions(&self) -> FileVersions {
        let own = self.own().into_iter().flat_map(<[&Path; 2]>::from);
        let found = own.chain([self.ca.as_path()]).map(|path| path.metadata().ok());
        found.map(|it| it.map(|it| (it.ino(), it.size(), it.ctime(), it.ctime_nsec()))).collect()
    }

    fn agent(&self, resolver: &CachingResolver) -> Result<Agent, String> {
        // Every request sets its own timeout.
        let config = net::https::caller(&self.ca, self.own(), Duration::ZERO)?.config().clone();
        Ok(Agent::with_parts(config, DefaultConnector::new(), resolver.clone()))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a renewed certificate is used, and a half-finished renewal changes nothing.
    //! Method: replace the certificate and then its key, and inspect the agent after each step.

    use std::fs;

    use super::*;

    #[test]
    fn a_renewed_certificate_is_used_once_its_key_matches() {
        let folder = tempfile::tempdir().expect("a folder");
        let [ca, certificate, key] = ["ca", "certificate", "key"].map(|it| folder.path().join(it));
        let issue = |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]);
        let [old, new] = ["old", "renewed"].map(|it| issue(it).expect("a certificate"));
        let replace = |path: &Path, pem: String| {
            let staged = path.with_extension("new");
            fs::write(&staged, pem).and_then(|()| fs::rename(staged, path)).expect("a file");
        };
        replace(&ca, old.cert.pem());
        replace(&certificate, old.cert.pem());
        replace(&key, old.signing_key.serialize_pem());
        let own = CredentialFiles { certificate: certificate.clone(), key: key.clone() };
        let http = Http::new(ca, Some(own)).expect("usable files");
        let in_use = || {
            let agent = http.agent();
            agent.config().tls_config().client_cert().expect("one").certs()[0].der().to_vec()
        };

        replace(&certificate, new.cert.pem());
        assert_eq!(in_use(), old.cert.der().to_vec());
        replace(&key, new.signing_key.serialize_pem());
        assert_eq!(in_use(), new.cert.der().to_vec());
    }
}
