//! The TLS credentials of this process, and the rustls configurations built from them.
//!
//! Only TLS 1.3 with mutual authentication is used. Session tickets, resumption and 0-RTT are
//! disabled, so a peer proves possession of its key in every handshake. The hybrid key exchange
//! X25519MLKEM768 is preferred. TLS verifies the certificate chain; `connection::handshake` then
//! checks the identity in the certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier, danger::ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CipherSuite, ClientConfig, NamedGroup, RootCertStore, ServerConfig};
use tandem_protocol::identity::{Identity, NODE_NAME};
use tandem_protocol::message::CertificateValidity;

use super::certificate::PeerCertificate;
use super::key_exchange::HybridKeyExchange;
use super::random::KernelRandom;
use crate::tls::chain_cache::ChainCache;
use crate::tls::pem_files::{CredentialsError, PemContents, PemFiles, fault};
use crate::tls::verifier::{CertificateRefusalSlot, TlsClientVerifier, TlsServerVerifier};

/// The ALPN protocol name, which includes the major version.
pub const ALPN: &[u8] = b"tandem/1";

/// The role of a peer in a TLS handshake. Its certificate needs the matching extended key usage.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TlsRole {
    Client,
    Server,
}

/// A certificate, its private key, and the trusted CAs.
#[derive(Debug)]
pub struct TlsCredentials {
    identity: Identity,
    certificate: PeerCertificate,
    facts: CertificateValidity,
    roots: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    certified_key: Arc<SingleCertAndKey>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
    /// The chains that each of the two verifiers has accepted.
    client_chains: Arc<ChainCache>,
    server_chains: Arc<ChainCache>,
}

impl TlsCredentials {
    /// Loads the CA certificates, the certificate chain and the private key from PEM files.
    ///
    /// # Errors
    /// A file is unreadable or malformed, the key does not match the certificate, or the
    /// certificate has no identity.
    pub fn load(
        ca: &Path,
        certificate: &Path,
        key: &Path,
    ) -> Result<TlsCredentials, CredentialsError> {
        let files = PemFiles {
            authority: ca.to_owned(),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        TlsCredentials::parse(&files, &files.read()?)
    }

    /// Parses and validates `contents`, which were read from `files`.
    ///
    /// # Errors
    /// As for `load`.
    pub(crate) fn parse(
        files: &PemFiles,
        contents: &PemContents,
    ) -> Result<TlsCredentials, CredentialsError> {
        let roots = files.authorities(contents)?;
        let chain = files.chain(contents)?;
        let private = files.private_key(contents)?;
        let own = chain.first().and_then(|leaf| PeerCertificate::parse(leaf));
        let Some((own, identity)) = own.and_then(|own| Some((own.clone(), own.identity()?))) else {
            return Err(fault(
                &files.certificate,
                "must contain exactly one tandem:// identity URI",
            ));
        };
        let provider = Arc::new(provider());
        let certified_key =
            CertifiedKey::from_der(chain.clone(), private, &provider).map_err(|error| {
                fault(&files.key, &format!("does not match the certificate: {error}"))
            })?;
        let ca = &files.authority;
        let mut store = RootCertStore::empty();
        for root in &roots {
            let added = store.add(root.clone());
            added.map_err(|error| fault(ca, &format!("is not a valid CA certificate: {error}")))?;
        }
        let store = Arc::new(store);
        let no_authority =
            |error| fault(ca, &format!("contains no usable CA certificate: {error}"));
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(store.clone(), provider.clone())
                .build()
                .map_err(no_authority)?;
        let server_verifier = WebPkiServerVerifier::builder_with_provider(store, provider.clone())
            .build()
            .map_err(no_authority)?;
        let facts = facts(&own, &chain, &roots, &provider);
        let certified_key = Arc::new(SingleCertAndKey::from(certified_key));
        Ok(TlsCredentials {
            identity,
            certificate: own,
            facts,
            roots,
            provider,
            certified_key,
            client_verifier,
            server_verifier,
            client_chains: Arc::default(),
            server_chains: Arc::default(),
        })
    }

    /// The identity in the certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The leaf certificate.
    #[must_use]
    pub fn certificate(&self) -> &PeerCertificate {
        &self.certificate
    }

    /// The expiry dates of the credentials, and the number of trusted CAs.
    #[must_use]
    pub fn facts(&self) -> CertificateValidity {
        self.facts
    }

    /// Whether these credentials trust every CA that `other` trusts.
    pub(crate) fn trusts_all_of(&self, other: &TlsCredentials) -> bool {
        other.roots.iter().all(|root| self.roots.contains(root))
    }

    /// Whether a handshake at `time` would accept `chain` from a peer on `side`.
    pub(crate) fn accepts(
        &self,
        chain: &[CertificateDer<'_>],
        side: TlsRole,
        time: UnixTime,
    ) -> bool {
        let Some((leaf, intermediates)) = chain.split_first() else { return false };
        let second = crate::tls::verifier::clock(time);
        let verdict = match side {
            TlsRole::Client => {
                self.client_chains.verify_cached(leaf, intermediates, second, || {
                    self.client_verifier.verify_client_cert(leaf, intermediates, time)
                })
            }
            TlsRole::Server => {
                self.server_chains.verify_cached(leaf, intermediates, second, || {
                    let name = ServerName::try_from(NODE_NAME).expect("a valid DNS name");
                    self.server_verifier.verify_server_cert(leaf, intermediates, &name, &[], time)
                })
            }
        };
        verdict.is_ok()
    }

    /// The configuration for one incoming handshake. `rejections` records why the peer is rejected.
    pub(crate) fn server_config(
        &self,
        rejections: CertificateRefusalSlot,
    ) -> Result<ServerConfig, rustls::Error> {
        let (webpki, chains) = (self.client_verifier.clone(), self.client_chains.clone());
        let verifier = TlsClientVerifier { webpki, chains, rejections };
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.certified_key.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// The configuration for one outgoing handshake. `rejections` records why the peer is rejected.
    pub(crate) fn client_config(
        &self,
        rejections: CertificateRefusalSlot,
    ) -> Result<ClientConfig, rustls::Error> {
        let (webpki, chains) = (self.server_verifier.clone(), self.server_chains.clone());
        let verifier = TlsServerVerifier { webpki, chains, rejections };
        // A custom verifier requires `dangerous`. This verifier delegates every decision to webpki.
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.certified_key.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        Ok(config)
    }

    /// The crypto provider. Its HMAC also signs stateless reset tokens.
    pub(crate) fn provider(&self) -> &CryptoProvider {
        &self.provider
    }
}

/// The aws-lc-rs provider, preferring AES-128-GCM-SHA256. Hashing is a large part of a handshake's
/// cost, and CPUs have instructions for SHA-256. Random numbers come from the kernel.
#[must_use]
pub fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    let first = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|it| it.suite() != first);
    provider.secure_random = &KernelRandom;
    provider.kx_groups.retain(|it| it.name() != NamedGroup::X25519MLKEM768);
    // A client also sends a share of the first classical group. That of X25519 costs nothing,
    // because it is a part of the hybrid share.
    provider.kx_groups.sort_by_key(|it| it.name() != NamedGroup::X25519);
    provider.kx_groups.insert(0, &HybridKeyExchange);
    provider
}

/// Computes when peers will stop accepting `chain`, and when its CA among `roots` expires.
fn facts(
    own: &PeerCertificate,
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> CertificateValidity {
    let authorities = u16::try_from(roots.len()).unwrap_or(u16::MAX);
    let alone = CertificateValidity { ends: own.valid_until, authority_ends: None, authorities };
    let Some((leaf, intermediates)) = chain.split_first() else { return alone };
    let parts: Vec<_> = chain.iter().filter_map(|it| PeerCertificate::parse(it)).collect();
    let accepts = |root: &CertificateDer<'static>, second: i64| {
        let mut store = RootCertStore::empty();
        let time = UnixTime::since_unix_epoch(Duration::from_secs(second.try_into().ok()?));
        store.add(root.clone()).ok()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(store.into(), provider.clone());
        verifier.build().ok()?.verify_client_cert(leaf, intermediates, time).ok()
    };
    // A time at which all certificates of the chain are valid, if there is one.
    let begins = parts.iter().map(|it| it.valid_from).max().unwrap_or(own.valid_from);
    let issuers = roots.iter().filter(|root| accepts(root, begins).is_some());
    let until = |root: &CertificateDer<'_>| PeerCertificate::parse(root).map(|it| it.valid_until);
    let Some((root, authority)) =
        issuers.filter_map(|root| Some((root, until(root)?))).max_by_key(|(_, until)| *until)
    else {
        return alone;
    };
    let mut ends: Vec<i64> = parts.iter().map(|it| it.valid_until).collect();
    ends.sort_unstable();
    // The file may contain unneeded certificates that expire earlier.
    let end = ends.into_iter().find(|&end| accepts(root, end.saturating_add(1)).is_none());
    CertificateValidity {
        ends: end.unwrap_or(own.valid_until),
        authority_ends: Some(authority),
        authorities,
    }
}
