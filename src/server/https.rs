//! HTTPS with rustls: a client for calling other services, and an acceptor that reloads its
//! certificate, for the metrics endpoint and the Redis sidecar.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, ServerConfig};
use tandem_net::crypto_provider;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

/// Before version 3.2, `openssl x509 -req` issues such certificates unless it is given extensions.
const OLD_VERSION: &str = "the certificate is X.509 version 1, and only version 3 is supported; \
                           issue it again with an extension, such as subjectAltName";

/// Creates an HTTP client that trusts the CAs in the file `ca`, and presents the certificate and
/// key in `own`. Each call times out after `timeout`. HTTP error statuses are returned as
/// responses.
///
/// # Errors
/// A file is unreadable or invalid. The error names the file.
pub fn client(ca: &Path, own: Option<(&Path, &Path)>, timeout: Duration) -> Result<Agent, String> {
    let own = own.map(|(certificate, key)| client_certificate(certificate, key)).transpose()?;
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&certificates(ca)?))
        .client_cert(own)
        .unversioned_rustls_crypto_provider(Arc::new(crypto_provider()))
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0)
        // The service is on the same network.
        .proxy(None);
    Ok(config.build().new_agent())
}

/// Checks that the key matches, which `ureq` would only do when it connects.
fn client_certificate(certificate: &Path, key: &Path) -> Result<ClientCert, String> {
    let chain = certificates(certificate)?;
    let private = private_key(key)?;
    let chain_der = chain.iter().map(|it| CertificateDer::from(it.der().to_vec())).collect();
    let key_der = PrivateKeyDer::try_from(private.der().to_vec())
        .map_err(|error| format!("cannot use {}: {error}", key.display()))?;
    CertifiedKey::from_der(chain_der, key_der, &crypto_provider())
        .map_err(|error| unusable_pair(certificate, key, &error))?;
    Ok(ClientCert::new_with_certs(&chain, private))
}

fn unusable_pair(certificate: &Path, key: &Path, error: &rustls::Error) -> String {
    let cause = match error {
        rustls::Error::InconsistentKeys(_) => "the key does not match the certificate".to_owned(),
        rustls::Error::NoCertificatesPresented => {
            "there is no certificate in PEM format".to_owned()
        }
        _ if is_old_version(error) => OLD_VERSION.to_owned(),
        _ => error.to_string(),
    };
    format!("cannot use {} with {}: {cause}", certificate.display(), key.display())
}

/// rustls reports this cause as an opaque error of webpki.
fn is_old_version(error: &impl std::fmt::Debug) -> bool {
    format!("{error:?}").contains("UnsupportedCertVersion")
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Reads a file with a private key. A PEM parser would skip an encrypted key, or call it malformed.
fn read_key(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = read(path)?;
    let text = String::from_utf8_lossy(&bytes);
    if text.contains("BEGIN ENCRYPTED") || text.contains("Proc-Type: 4,ENCRYPTED") {
        let file = path.display();
        return Err(format!(
            "cannot use {file}: the private key is encrypted; decrypt it with \
             `openssl pkey -in {file} -out FILE`"
        ));
    }
    Ok(bytes)
}

fn certificates(path: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let text = read(path)?;
    let found = parse_pem(&text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(format!("{} contains no certificate in PEM format", path.display()));
    }
    Ok(found)
}

fn private_key(path: &Path) -> Result<PrivateKey<'static>, String> {
    let text = read_key(path)?;
    PrivateKey::from_pem(&text).map_err(|error| {
        format!("{} contains no private key in PEM format: {error}", path.display())
    })
}

/// The paths of a TLS server's certificate and private key.
#[derive(Clone, Debug)]
pub struct TlsIdentity {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// If present, clients need a certificate from one of the CAs in this file.
    pub client_ca: Option<PathBuf>,
}

impl TlsIdentity {
    fn contents(&self) -> TlsFileContents {
        [Some(&self.certificate), Some(&self.key), self.client_ca.as_ref()]
            .map(|path| fs::read(path?).ok())
    }

    fn load(&self) -> Result<TlsAcceptor, String> {
        let TlsIdentity { certificate, key, client_ca } = self;
        let wrong = |path: &Path, error: &dyn std::fmt::Display| {
            format!("cannot use {}: {error}", path.display())
        };
        let chain = CertificateDer::pem_slice_iter(&read(certificate)?).collect::<Result<_, _>>();
        let chain = chain.map_err(|error| wrong(certificate, &error))?;
        let private = PrivateKeyDer::from_pem_slice(&read_key(key)?);
        let private = private.map_err(|error| wrong(key, &error))?;
        let verifier = match client_ca {
            Some(ca) => client_verifier(ca)?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let config = ServerConfig::builder_with_provider(Arc::new(crypto_provider()))
            .with_safe_default_protocol_versions()
            .and_then(|it| it.with_client_cert_verifier(verifier).with_single_cert(chain, private))
            .map_err(|error| unusable_pair(certificate, key, &error))?;
        Ok(TlsAcceptor::from(Arc::new(config)))
    }
}

fn client_verifier(ca: &Path) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let wrong = |error: &dyn std::fmt::Display| format!("cannot use {}: {error}", ca.display());
    let mut roots = RootCertStore::empty();
    for root in certificates(ca)? {
        roots.add(CertificateDer::from(root.der())).map_err(|it| wrong(&it))?;
    }
    let builder =
        WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider().into());
    builder.build().map_err(|it| wrong(&it))
}

/// The bytes of the files of a `TlsIdentity`. Modification times would miss `cp -p`.
type TlsFileContents = [Option<Vec<u8>>; 3];

/// A TLS acceptor that reloads its files when they change, and keeps the last valid pair.
pub struct ReloadingTlsAcceptor {
    identity: TlsIdentity,
    loaded: Mutex<LoadedTlsAcceptor>,
}

struct LoadedTlsAcceptor {
    contents: TlsFileContents,
    acceptor: TlsAcceptor,
    /// The last logged reason why newer files are not used.
    warned: Option<String>,
}

impl ReloadingTlsAcceptor {
    /// # Errors
    /// A file is unreadable, or the key does not match the certificate.
    pub fn new(identity: TlsIdentity) -> Result<ReloadingTlsAcceptor, String> {
        let loaded = LoadedTlsAcceptor {
            contents: identity.contents(),
            acceptor: identity.load()?,
            warned: None,
        };
        Ok(ReloadingTlsAcceptor { identity, loaded: Mutex::new(loaded) })
    }

    /// Performs the TLS handshake.
    ///
    /// # Errors
    /// The client does not speak TLS, or does not trust the certificate.
    pub async fn accept<S>(&self, stream: S) -> io::Result<TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let result = self.acceptor().accept(stream).await;
        result.map_err(|it| if is_old_version(&it) { io::Error::other(OLD_VERSION) } else { it })
    }

    fn acceptor(&self) -> TlsAcceptor {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = self.identity.contents();
        if contents != loaded.contents {
            let file = self.identity.certificate.display();
            match self.identity.load() {
                Ok(acceptor) => {
                    tracing::info!("reloaded the certificate {file}");
                    *loaded = LoadedTlsAcceptor { contents, acceptor, warned: None };
                }
                // A renewal may have replaced only one file so far. The next connection retries.
                Err(error) if loaded.warned.as_ref() != Some(&error) => {
                    tracing::warn!(
                        "cannot reload the certificate {file}; keeping the previous \
                         certificate: {error}"
                    );
                    loaded.warned = Some(error);
                }
                Err(_) => {}
            }
        }
        loaded.acceptor.clone()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a half-finished renewal changes nothing, and a finished one is always loaded. The
    //! error for an unusable file names the cause.
    //! Method: replace the files one by one, preserving their modification time.

    use std::time::SystemTime;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn errors_name_the_cause() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [certificate, key] = ["certificate", "key"].map(|it| directory.path().join(it));
        let issue = |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]);
        let [own, other] = ["own", "other"].map(|it| issue(it).expect("a certificate"));
        let pem = |label: &str, headers: &str, der: &[u8]| {
            let body = STANDARD.encode(der);
            format!("-----BEGIN {label}-----\n{headers}{body}\n-----END {label}-----\n")
        };
        // The field `version` has the value 2 in version 3.
        let mut version_1 = own.cert.der().to_vec();
        let field = version_1.windows(5).position(|it| it == [0xa0, 3, 2, 1, 2]);
        version_1[field.expect("a version") + 4] = 0;
        let headers = "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
        for (certificate_pem, key_pem, cause) in [
            (pem("CERTIFICATE", "", &version_1), own.signing_key.serialize_pem(), "version 1"),
            (own.cert.pem(), pem("ENCRYPTED PRIVATE KEY", "", b"secret"), "is encrypted"),
            (own.cert.pem(), pem("RSA PRIVATE KEY", headers, b"secret"), "is encrypted"),
            (own.cert.pem(), other.signing_key.serialize_pem(), "does not match"),
            (String::new(), own.signing_key.serialize_pem(), "no certificate"),
        ] {
            fs::write(&certificate, certificate_pem).expect("a file");
            fs::write(&key, key_pem).expect("a file");
            let identity =
                TlsIdentity { certificate: certificate.clone(), key: key.clone(), client_ca: None };
            for error in [identity.load().err(), client_certificate(&certificate, &key).err()] {
                assert!(error.as_ref().is_some_and(|it| it.contains(cause)), "{cause}: {error:?}");
            }
        }
    }

    #[test]
    fn a_renewal_is_loaded_once_its_key_matches() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [certificate, key] = ["certificate", "key"].map(|it| directory.path().join(it));
        let issue = |name: &str| rcgen::generate_simple_self_signed([name.to_owned()]);
        let [old, new] = ["old", "a-renewed-name"].map(|it| issue(it).expect("a certificate"));
        let write = |path: &Path, pem: String| {
            fs::write(path, pem).expect("a file");
            fs::File::open(path)
                .and_then(|it| it.set_modified(SystemTime::UNIX_EPOCH))
                .expect("set");
        };
        write(&certificate, old.cert.pem());
        write(&key, old.signing_key.serialize_pem());
        let identity =
            TlsIdentity { certificate: certificate.clone(), key: key.clone(), client_ca: None };
        let acceptor = ReloadingTlsAcceptor::new(identity).expect("a matching pair");
        let first = acceptor.acceptor();
        let is_first = || Arc::ptr_eq(acceptor.acceptor().config(), first.config());

        assert!(is_first());
        write(&certificate, new.cert.pem());
        assert!(is_first(), "the key does not match yet");
        assert!(acceptor.loaded.lock().expect("no thread has panicked").warned.is_some());
        fs::remove_file(&key).expect("a file");
        assert!(is_first(), "the key is missing");
        write(&key, new.signing_key.serialize_pem());
        assert!(!is_first());
        assert_eq!(acceptor.loaded.lock().expect("no thread has panicked").warned, None);
    }
}
