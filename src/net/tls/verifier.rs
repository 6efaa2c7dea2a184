//! Certificate verifiers that delegate to webpki and record the reason for a rejection.
//!
//! rustls reports a rejection to the caller only as a TLS alert. The details that an operator needs
//! (the certificate's identity and expiry, and the local clock) are available only in the verifier.
//! Each handshake has its own verifier, so the rejections of concurrent handshakes cannot be
//! confused.

use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::{CertificateFault, CertificateRefusal, PeerCertificate};
use crate::tls::chain_cache::ChainCache;

/// The slot in which a verifier leaves its rejection for the handshake.
#[derive(Clone, Debug)]
pub(crate) struct CertificateRefusalSlot {
    refused: Arc<Mutex<Option<CertificateRefusal>>>,
    expected: String,
}

impl CertificateRefusalSlot {
    /// `expected` describes the expected identity, for error messages.
    pub(crate) fn new(expected: String) -> CertificateRefusalSlot {
        CertificateRefusalSlot { refused: Arc::default(), expected }
    }

    /// Takes the recorded rejection, if any.
    pub(crate) fn take(&self) -> Option<CertificateRefusal> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Describes a rejection by Tandem's own checks, after the TLS handshake.
    pub(crate) fn refuse(
        &self,
        certificate: Option<PeerCertificate>,
        fault: CertificateFault,
    ) -> CertificateRefusal {
        let clock = clock(UnixTime::now());
        CertificateRefusal { certificate, fault, expected: self.expected.clone(), clock }
    }

    fn record(&self, certificate: &CertificateDer<'_>, now: UnixTime, error: Option<&Error>) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        *refused = error.map(|error| CertificateRefusal {
            certificate: PeerCertificate::parse(certificate),
            fault: fault_of(error),
            expected: self.expected.clone(),
            clock: clock(now),
        });
    }
}

/// Converts the TLS library's time to Unix seconds.
pub(crate) fn clock(now: UnixTime) -> i64 {
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

fn fault_of(error: &Error) -> CertificateFault {
    let Error::InvalidCertificate(error) = error else {
        return CertificateFault::Other(error.to_string());
    };
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            CertificateFault::Expired
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            CertificateFault::NotYetValid
        }
        // A CA with the same name as ours but a different key causes a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            CertificateFault::ForeignAuthority
        }
        CertificateError::Revoked => CertificateFault::Revoked,
        // The library may add further errors.
        other => CertificateFault::Other(other.to_string()),
    }
}

/// Verifies the certificate of the TLS server. Every dial uses the server name `NODE_NAME`, so the
/// cache need not include the name.
#[derive(Debug)]
pub(crate) struct TlsServerVerifier {
    pub(crate) webpki: Arc<WebPkiServerVerifier>,
    pub(crate) chains: Arc<ChainCache>,
    pub(crate) rejections: CertificateRefusalSlot,
}

impl ServerCertVerifier for TlsServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.chains.verify_cached(end_entity, intermediates, clock(now), || {
            let webpki = &self.webpki;
            webpki.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
        });
        self.rejections.record(end_entity, now, verified.as_ref().err());
        verified.map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

/// Verifies the certificate of the TLS client.
#[derive(Debug)]
pub(crate) struct TlsClientVerifier {
    pub(crate) webpki: Arc<dyn ClientCertVerifier>,
    pub(crate) chains: Arc<ChainCache>,
    pub(crate) rejections: CertificateRefusalSlot,
}

impl ClientCertVerifier for TlsClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.webpki.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verify = || self.webpki.verify_client_cert(end_entity, intermediates, now);
        let verified = self.chains.verify_cached(end_entity, intermediates, clock(now), verify);
        self.rejections.record(end_entity, now, verified.as_ref().err());
        verified.map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
