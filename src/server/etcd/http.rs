//! HTTP requests to etcd, with the certificates that are on disk at the time.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tandem_config::CredentialFiles;
use tandem_net::NameCache;
use ureq::Agent;
use ureq::config::Config;
use ureq::unversioned::transport::DefaultConnector;

use super::resolver::CachingResolver;

/// The longest response that is read. All rows of the largest cluster are far shorter.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// The inode, size and change time of each file; `None` for a missing file.
type TlsFileVersions = Vec<Option<(u64, u64, i64, i64)>>;

/// A connection pool, which is replaced when a certificate file changes or a new round begins.
#[derive(Debug)]
pub struct EtcdHttpClient {
    files: TlsFiles,
    names: NameCache,
    current: Mutex<HttpConnectionPool>,
}

#[derive(Debug)]
struct HttpConnectionPool {
    versions: TlsFileVersions,
    round: usize,
    agent: Agent,
}

#[derive(Debug)]
struct TlsFiles {
    ca: PathBuf,
    own: Option<CredentialFiles>,
}

impl EtcdHttpClient {
    /// # Errors
    /// A certificate or key file cannot be used.
    pub fn new(ca: PathBuf, own: Option<CredentialFiles>) -> Result<EtcdHttpClient, String> {
        EtcdHttpClient::with_names(TlsFiles { ca, own }, NameCache::default())
    }

    fn with_names(files: TlsFiles, names: NameCache) -> Result<EtcdHttpClient, String> {
        let versions = files.versions();
        let agent = agent(files.config()?, &names, 0);
        Ok(EtcdHttpClient {
            files,
            names,
            current: Mutex::new(HttpConnectionPool { versions, round: 0, agent }),
        })
    }

    /// The number of rounds that try every known address of every host.
    pub fn rounds(&self) -> usize {
        self.names.addresses_max().max(1)
    }

    /// Posts JSON, and returns the status and body of the response. Each new `round` prefers the
    /// next address of a host that has several.
    pub fn post(
        &self,
        url: &str,
        round: usize,
        token: Option<&str>,
        body: &str,
        timeout: Duration,
    ) -> Result<(u16, Vec<u8>), ureq::Error> {
        let request = self.agent(round).post(url).config().timeout_global(Some(timeout)).build();
        let mut request = request.content_type("application/json");
        if let Some(token) = token {
            request = request.header("Authorization", token);
        }
        let mut response = request.send(body)?;
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok((response.status().as_u16(), body))
    }

    fn agent(&self, round: usize) -> Agent {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if round > current.round {
            // Pooled connections lead to the addresses of the last round.
            current.round = round;
            current.agent = agent(current.agent.config().clone(), &self.names, round);
        }
        let versions = self.files.versions();
        if versions != current.versions {
            current.versions = versions;
            match self.files.config() {
                Ok(config) => {
                    tracing::info!("reloaded the etcd TLS certificates");
                    current.agent = agent(config, &self.names, current.round);
                }
                // A renewal may have replaced only one of the files so far.
                Err(error) => tracing::warn!(
                    "cannot reload the etcd TLS certificates; keeping the current certificates: \
                     {error}"
                ),
            }
        }
        current.agent.clone()
    }
}

fn agent(config: Config, names: &NameCache, rotation: usize) -> Agent {
    let resolver = CachingResolver { names: names.clone(), rotation };
    Agent::with_parts(config, DefaultConnector::new(), resolver)
}

impl TlsFiles {
    fn own(&self) -> Option<(&Path, &Path)> {
        self.own.as_ref().map(|it| (it.certificate.as_path(), it.key.as_path()))
    }

    fn versions(&self) -> TlsFileVersions {
        let own = self.own().into_iter().flat_map(<[&Path; 2]>::from);
        let found = own.chain([self.ca.as_path()]).map(|path| path.metadata().ok());
        found.map(|it| it.map(|it| (it.ino(), it.size(), it.ctime(), it.ctime_nsec()))).collect()
    }

    fn config(&self) -> Result<Config, String> {
        // Every request sets its own timeout.
        Ok(crate::https::client(&self.ca, self.own(), Duration::ZERO)?.config().clone())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a renewed certificate is used, and a half-finished renewal changes nothing. Each
    //! round reaches the next address of a name.
    //! Method: replace the certificate and then its key, and inspect the agent after each step. A
    //! name for three local listeners.

    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::{SocketAddr, TcpListener};
    use std::sync::OnceLock;
    use std::{fs, thread};

    use super::*;

    /// Responds to every request with `status`, and keeps connections open.
    fn member(status: u16) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n");
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                for _ in lines.filter(String::is_empty) {
                    (&stream).write_all(response.as_bytes()).expect("the client waits");
                }
            }
        });
        address
    }

    #[test]
    fn each_round_reaches_the_next_address_of_a_name() {
        static ADDRESSES: OnceLock<[SocketAddr; 3]> = OnceLock::new();
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        let first = silent.local_addr().expect("an address");
        ADDRESSES.get_or_init(|| [first, member(404), member(200)]);
        let names = NameCache::with_resolver(|_| Ok(ADDRESSES.wait().to_vec()));
        let ca = tempfile::NamedTempFile::new().expect("a file");
        let issued = rcgen::generate_simple_self_signed(["ca".to_owned()]).expect("a certificate");
        fs::write(&ca, issued.cert.pem()).expect("a file");
        let files = TlsFiles { ca: ca.path().to_owned(), own: None };
        let http = EtcdHttpClient::with_names(files, names).expect("usable files");
        let status = |round, millis| {
            let timeout = Duration::from_millis(millis);
            http.post("http://etcd.test:2379/", round, None, "", timeout).map(|it| it.0).ok()
        };
        assert_eq!(status(0, 100), None);
        assert_eq!(status(1, 60_000), Some(404));
        assert_eq!(status(2, 60_000), Some(200));
        assert_eq!(http.rounds(), 3);
    }

    #[test]
    fn a_renewed_certificate_is_used_once_its_key_matches() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [ca, certificate, key] =
            ["ca", "certificate", "key"].map(|it| directory.path().join(it));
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
        let http = EtcdHttpClient::new(ca, Some(own)).expect("usable files");
        let in_use = || {
            let agent = http.agent(0);
            agent.config().tls_config().client_cert().expect("one").certs()[0].der().to_vec()
        };

        replace(&certificate, new.cert.pem());
        assert_eq!(in_use(), old.cert.der().to_vec());
        replace(&key, new.signing_key.serialize_pem());
        assert_eq!(in_use(), new.cert.der().to_vec());
    }
}
