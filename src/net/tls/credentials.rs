//! TLS: this party's credentials, and the configurations made from them.
//!
//! Only TLS 1.3 is used, and both sides show a certificate. There are no tickets, no resumption and
//! no 0-RTT, so every peer proves again that it has its key. The hybrid group X25519MLKEM768 is
//! offered first. This module checks the certificate chain. The party that a certificate names is
//! checked after the handshake.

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
use rustls::{CipherSuite, ClientConfig, RootCertStore, ServerConfig};
use tandem_protocol::identity::{Identity, NODE_NAME};
use tandem_protocol::message::CredentialFacts;

use super::certificate::PeerCertificate;
use crate::tls::chain_cache::Chains;
use crate::tls::pem_files::{Contents, CredentialsError, PemFiles, fault};
use crate::tls::verifier::{AccepterVerifier, DiallerVerifier, Witness};

/// The name of the protocol with its major version, as the handshake has it.
pub const ALPN: &[u8] = b"tandem/1";

/// The part that a peer had in a handshake. Its certificate needs the matching key usage.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Dialler,
    Accepter,
}

/// A party's certificate and key, and the authorities that it trusts.
#[derive(Debug)]
pub struct Credentials {
    identity: Identity,
    certificate: PeerCertificate,
    facts: CredentialFacts,
    roots: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    shown: Arc<SingleCertAndKey>,
    diallers: Arc<dyn ClientCertVerifier>,
    accepters: Arc<WebPkiServerVerifier>,
    /// The chains that each of the two has accepted.
    dialler_chains: Arc<Chains>,
    accepter_chains: Arc<Chains>,
}

impl Credentials {
    /// Reads the authority's certificate, this party's certificate chain and its key, in PEM.
    ///
    /// # Errors
    /// A file cannot be read or has other content, the key does not fit the certificate, or the
    /// certificate names no party.
    pub fn load(
        ca: &Path,
        certificate: &Path,
        key: &Path,
    ) -> Result<Credentials, CredentialsError> {
        let files = PemFiles {
            authority: ca.to_owned(),
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        Credentials::judge(&files, &files.read()?)
    }

    /// The credentials in `contents`, which were read from `files`.
    ///
    /// # Errors
    /// As for `load`.
    pub(crate) fn judge(
        files: &PemFiles,
        contents: &Contents,
    ) -> Result<Credentials, CredentialsError> {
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
        let shown = CertifiedKey::from_der(chain.clone(), private, &provider).map_err(|error| {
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
        let diallers = WebPkiClientVerifier::builder_with_provider(store.clone(), provider.clone())
            .build()
            .map_err(no_authority)?;
        let accepters = WebPkiServerVerifier::builder_with_provider(store, provider.clone())
            .build()
            .map_err(no_authority)?;
        let facts = facts(&own, &chain, &roots, &provider);
        let shown = Arc::new(SingleCertAndKey::from(shown));
        Ok(Credentials {
            identity,
            certificate: own,
            facts,
            roots,
            provider,
            shown,
            diallers,
            accepters,
            dialler_chains: Arc::default(),
            accepter_chains: Arc::default(),
        })
    }

    /// The identity of this party.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// This party's own certificate.
    #[must_use]
    pub fn certificate(&self) -> &PeerCertificate {
        &self.certificate
    }

    /// When the credentials expire, and how many authorities they trust.
    #[must_use]
    pub fn facts(&self) -> CredentialFacts {
        self.facts
    }

    /// Whether these credentials trust every CA that `other` trusts.
    pub(crate) fn trusts_all_of(&self, other: &Credentials) -> bool {
        other.roots.iter().all(|root| self.roots.contains(root))
    }

    /// Whether a handshake at `time` would accept `chain` from a peer on `side`.
    pub(crate) fn accepts(&self, chain: &[CertificateDer<'_>], side: Side, time: UnixTime) -> bool {
        let Some((leaf, between)) = chain.split_first() else { return false };
        let second = crate::tls::verifier::clock(time);
        let verdict = match side {
            Side::Dialler => self.dialler_chains.judge(leaf, between, second, || {
                self.diallers.verify_client_cert(leaf, between, time)
            }),
            Side::Accepter => self.accepter_chains.judge(leaf, between, second, || {
                let name = ServerName::try_from(NODE_NAME).expect("a valid DNS name");
                self.accepters.verify_server_cert(leaf, between, &name, &[], time)
            }),
        };
        verdict.is_ok()
    }

    /// The configuration for one accepted handshake. `witness` records why it is refused.
    pub(crate) fn accepting(&self, witness: Witness) -> Result<ServerConfig, rustls::Error> {
        let (webpki, chains) = (self.diallers.clone(), self.dialler_chains.clone());
        let verifier = DiallerVerifier { webpki, chains, witness };
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(self.shown.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// The configuration for one dialled handshake. `witness` records why it is refused.
    pub(crate) fn dialling(&self, witness: Witness) -> Result<ClientConfig, rustls::Error> {
        let (webpki, chains) = (self.accepters.clone(), self.accepter_chains.clone());
        let verifier = AccepterVerifier { webpki, chains, witness };
        // Only `dangerous` allows a custom verifier. This one only records refusals, and leaves
        // every judgement to webpki.
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(self.shown.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        Ok(config)
    }

    /// The TLS library's provider, whose keyed hash signs tokens that must outlive a restart.
    pub(crate) fn provider(&self) -> &CryptoProvider {
        &self.provider
    }
}

/// The library's own provider. It prefers the cipher suite whose hash has processor instructions,
/// because a handshake hashes much, and many clients make many handshakes.
#[must_use]
pub fn provider() -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    let first = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|it| it.suite() != first);
    provider
}

/// When `chain` expires for other parties, and when the authority among `roots` that signed it
/// expires.
fn facts(
    own: &PeerCertificate,
    chain: &[CertificateDer<'_>],
    roots: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> CredentialFacts {
    let authorities = u16::try_from(roots.len()).unwrap_or(u16::MAX);
    let alone = CredentialFacts { ends: own.valid_until, authority_ends: None, authorities };
    let Some((leaf, between)) = chain.split_first() else { return alone };
    let parts: Vec<_> = chain.iter().filter_map(|it| PeerCertificate::parse(it)).collect();
    let accepts = |root: &CertificateDer<'static>, second: i64| {
        let mut store = RootCertStore::empty();
        let time = UnixTime::since_unix_epoch(Duration::from_secs(second.try_into().ok()?));
        store.add(root.clone()).ok()?;
        let judge = WebPkiClientVerifier::builder_with_provider(store.into(), provider.clone());
        judge.build().ok()?.verify_client_cert(leaf, between, time).ok()
    };
    // A time at which all certificates of the chain are valid, if there is one.
    let begins = parts.iter().map(|it| it.valid_from).max().unwrap_or(own.valid_from);
    let vouching = roots.iter().filter(|root| accepts(root, begins).is_some());
    let until = |root: &CertificateDer<'_>| PeerCertificate::parse(root).map(|it| it.valid_until);
    let Some((root, authority)) =
        vouching.filter_map(|root| Some((root, until(root)?))).max_by_key(|(_, until)| *until)
    else {
        return alone;
    };
    let mut ends: Vec<i64> = parts.iter().map(|it| it.valid_until).collect();
    ends.sort_unstable();
    // Certificates in the file that are not needed may expire earlier.
    let end = ends.into_iter().find(|&end| accepts(root, end.saturating_add(1)).is_none());
    CredentialFacts {
        ends: end.unwrap_or(own.valid_until),
        authority_ends: Some(authority),
        authorities,
    }
}
