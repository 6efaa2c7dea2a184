//! HTTP over TLS, by the same library as everywhere else: calls of other services, and the
//! certificate that this process shows to those that call it.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PemItem, PrivateKey, RootCerts, TlsConfig, parse_pem};

use super::tls;

/// Makes a caller that trusts the authorities in the file `ca`, and shows the certificate and key
/// of `own`. Each call ends after `timeout`. Answers that report errors are answers.
///
/// # Errors
/// A file cannot be read or has other content. The error says which.
pub fn caller(ca: &Path, own: Option<(&Path, &Path)>, timeout: Duration) -> Result<Agent, String> {
    let own = match own {
        None => None,
        Some((certificate, key)) => Some(client_certificate(certificate, key)?),
    };
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&certificates(ca)?))
        .client_cert(own)
        .unversioned_rustls_crypto_provider(Arc::new(tls::provider()))
        .build();
    let config = Agent::config_builder()
        .tls_config(tls)
        .timeout_global(Some(timeout))
        .http_status_as_error(false)
        .max_redirects(0)
        // The service is in the same network.
        .proxy(None);
    Ok(config.build().new_agent())
}

/// Checks that the key matches, which `ureq` would only do when it connects.
fn client_certificate(certificate: &Path, key: &Path) -> Result<ClientCert, String> {
    let (chain, private) = (certificates(certificate)?, private_key(key)?);
    let chain_der = chain.iter().map(|it| CertificateDer::from(it.der().to_vec())).collect();
    let unusable = |error: &dyn std::fmt::Display| {
        format!("{} cannot be used with {}: {error}", certificate.display(), key.display())
    };
    let key_der = PrivateKeyDer::try_from(private.der().to_vec()).map_err(|it| unusable(&it))?;
    CertifiedKey::from_der(chain_der, key_der, &tls::provider()).map_err(|it| unusable(&it))?;
    Ok(ClientCert::new_with_certs(&chain, private))
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<Certificate<'static>>, String> {
    let text = read(path)?;
    let found = parse_pem(&text).filter_map(|item| match item {
        Ok(PemItem::Certificate(certificate)) => Some(certificate),
        _ => None,
    });
    let found: Vec<_> = found.collect();
    if found.is_empty() {
        return Err(format!("{} has no certificate in PEM", path.display()));
    }
    Ok(found)
}

fn private_key(path: &Path) -> Result<PrivateKey<'static>, String> {
    let text = read(path)?;
    PrivateKey::from_pem(&text)
        .map_err(|error| format!("{} has no private key in PEM: {error}", path.display()))
}

/// The certificate that is shown to callers. It is read again when its file has changed.
#[derive(Clone, Debug)]
pub struct Shown {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Accepts connections with the certificate of `Shown`.
pub struct Door {
    shown: Shown,
    /// With the time at which the file was written.
    known: RefCell<Option<(SystemTime, TlsAcceptor)>>,
}

impl Door {
    /// # Errors
    /// A file cannot be read, or the key does not fit the certificate.
    pub fn new(shown: Shown) -> Result<Door, String> {
        let door = Door { shown, known: RefCell::new(None) };
        door.acceptor().map(drop)?;
        Ok(door)
    }

    /// Does the handshake with a caller.
    ///
    /// # Errors
    /// The caller is none, or does not trust the certificate.
    pub async fn open(&self, caller: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let acceptor = self.acceptor().map_err(io::Error::other)?;
        acceptor.accept(caller).await
    }

    fn acceptor(&self) -> Result<TlsAcceptor, String> {
        let Shown { certificate, key } = &self.shown;
        let written = fs::metadata(certificate).and_then(|it| it.modified());
        let mut known = self.known.borrow_mut();
        if let Some((at, acceptor)) = &*known
            && written.as_ref().is_ok_and(|it| it == at)
        {
            return Ok(acceptor.clone());
        }
        let wrong = |path: &Path, error: &dyn std::fmt::Display| {
            format!("{} cannot be used: {error}", path.display())
        };
        let chain = CertificateDer::pem_slice_iter(&read(certificate)?).collect::<Result<_, _>>();
        let chain = chain.map_err(|error| wrong(certificate, &error))?;
        let private = PrivateKeyDer::from_pem_slice(&read(key)?);
        let private = private.map_err(|error| wrong(key, &error))?;
        let config = ServerConfig::builder_with_provider(Arc::new(tls::provider()))
            .with_safe_default_protocol_versions()
            .and_then(|it| it.with_no_client_auth().with_single_cert(chain, private))
            .map_err(|error| wrong(certificate, &error))?;
        let acceptor = TlsAcceptor::from(Arc::new(config));
        *known = written.ok().map(|at| (at, acceptor.clone()));
        Ok(acceptor)
    }
}
