//! TLS settings: those of a cluster's identities, and a CA and one shared leaf for a peer system.
//!
//! Peers get P-256 keys, because Redis's TLS library does not read every encoding of Ed25519 keys.
//! The key type does not matter once a connection is established.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tandem_config::ClusterConfig;
use tandem_net::{EndpointOptions, QuicEndpoint, TlsCredentials};
use tandem_protocol::identity::Identity;

/// The name in the leaf.
pub const NAME: &str = "peer";

/// A second name in the leaf, for peers whose processes connect to one another by address.
const LOOPBACK: &str = "127.0.0.1";

/// The files, in PEM.
#[derive(Clone, Debug)]
pub struct CertificateFiles {
    pub authority: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Creates a CA and a leaf in `directory`.
///
/// # Errors
/// The directory cannot be written.
pub fn make(directory: &Path) -> Result<CertificateFiles> {
    fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
    let mut params = CertificateParams::default();
    // A leaf with the same name as its CA would count as self-signed.
    params.distinguished_name.push(DnType::CommonName, "the peer's authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let authority = params.self_signed(&key)?;
    let issuer = Issuer::new(params, key);
    let mut params = CertificateParams::new(vec![NAME.to_owned(), LOOPBACK.to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let leaf = params.signed_by(&key, &issuer)?;
    let files = CertificateFiles {
        authority: directory.join("ca.pem"),
        certificate: directory.join("peer.pem"),
        key: directory.join("peer.key"),
    };
    let all = [
        (&files.authority, authority.pem()),
        (&files.certificate, leaf.pem()),
        (&files.key, key.serialize_pem()),
    ];
    for (path, text) in all {
        fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(files)
}

/// TLS with Tandem's crypto provider and the leaf, for these protocols.
///
/// # Errors
/// The files cannot be read.
pub fn client_config(files: &CertificateFiles, protocols: &[&[u8]]) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.authority)?)?;
    let chain = CertificateDer::pem_file_iter(&files.certificate)?.collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_file(&files.key)?;
    let provider = Arc::new(tandem_net::crypto_provider());
    let mut tls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    tls.alpn_protocols = protocols.iter().map(|it| it.to_vec()).collect();
    Ok(Arc::new(tls))
}

/// The credentials of one of a cluster's identities.
pub fn credentials(config: &ClusterConfig, identity: &Identity) -> Result<TlsCredentials> {
    let files = config.credential_files(identity);
    Ok(TlsCredentials::load(&config.ca_file(), &files.certificate, &files.key)?)
}

/// A QUIC endpoint of `identity`, on a free loopback port.
pub fn endpoint(
    config: &ClusterConfig,
    identity: &Identity,
    options: EndpointOptions,
) -> Result<QuicEndpoint> {
    let credentials = Arc::new(credentials(config, identity)?);
    Ok(QuicEndpoint::bind((Ipv4Addr::LOCALHOST, 0).into(), credentials, options)?)
}
