//! TLS to a Redis server, whose certificate is always verified.

use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tandem_config::CredentialFiles;
use tandem_net::crypto_provider;

/// The variable from which OpenSSL also takes the path of the trusted CAs.
const CA_FILE_VARIABLE: &str = "SSL_CERT_FILE";

/// The bundles of trusted CAs of Debian, Red Hat, SUSE and Alpine.
const SYSTEM_CA_FILES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

#[derive(Clone, Debug, Default)]
pub struct RedisTlsFiles {
    /// The CAs to trust instead of the system's.
    pub ca: Option<PathBuf>,
    /// The certificate chain of this client, and its key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Performs the handshake.
pub fn connect(
    mut socket: TcpStream,
    host: &str,
    files: &RedisTlsFiles,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let ca_file = files.ca.clone().or_else(system_ca_file).ok_or_else(|| {
        io::Error::other("this system has no trusted CAs; name a CA file with --source-cacert")
    })?;
    // The parser has checked the value of `--source-cacert`.
    CredentialFiles::check_path(CA_FILE_VARIABLE, &ca_file).map_err(io::Error::other)?;
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots(&ca_file)?);
    let config = match &files.identity {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => {
            let unreadable = |path: &Path, error| {
                io::Error::other(format!("cannot read {} as PEM: {error}", path.display()))
            };
            let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
            let chain = chain.map_err(|error| unreadable(certificate, error))?;
            let key = PrivateKeyDer::from_pem_file(key).map_err(|error| unreadable(key, error))?;
            config.with_client_auth_cert(chain, key).map_err(|error| {
                io::Error::other(format!("cannot use {}: {error}", certificate.display()))
            })?
        }
    };
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let mut connection = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket).map_err(|error| {
            io::Error::other(match obscure_cause(&error) {
                Some(cause) => format!("the TLS handshake failed: {cause}"),
                None => format!(
                    "the TLS handshake failed: {error}; the server must use TLS, with a \
                     certificate for {host} from a CA in {} (see --source-cacert)",
                    ca_file.display()
                ),
            })
        })?;
    }
    Ok(StreamOwned::new(connection, socket))
}

/// Explains the errors that rustls only names.
fn obscure_cause(error: &io::Error) -> Option<&'static str> {
    let text = format!("{error:?}");
    if text.contains("CaUsedAsEndEntity") {
        Some(
            "the server's certificate is a CA certificate; issue it with \
             basicConstraints=CA:FALSE, or import the file from `redis-cli --tls --rdb`",
        )
    } else if text.contains("UnsupportedCertVersion") {
        Some(
            "the server's certificate is X.509 version 1; issue it with a subjectAltName, or \
             import the file from `redis-cli --tls --rdb`",
        )
    } else if error.kind() == io::ErrorKind::WouldBlock {
        Some("the server does not respond; if it has no TLS, use redis://")
    } else {
        None
    }
}

fn system_ca_file() -> Option<PathBuf> {
    let installed = || SYSTEM_CA_FILES.into_iter().map(PathBuf::from).find(|it| it.exists());
    std::env::var_os(CA_FILE_VARIABLE).map(PathBuf::from).or_else(installed)
}

fn roots(ca_file: &Path) -> io::Result<RootCertStore> {
    let name = ca_file.display();
    let text = std::fs::read(ca_file)
        .map_err(|error| io::Error::other(format!("cannot read {name}: {error}")))?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&text).map_while(Result::ok));
    if roots.is_empty() {
        return Err(io::Error::other(format!("{name} contains no certificate in PEM format")));
    }
    Ok(roots)
}
