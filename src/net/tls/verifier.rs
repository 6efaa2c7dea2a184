//! Verifiers that delegate to the TLS library's own and record what they refused.
//!
//! Every judgement is webpki's. But the caller of a handshake gets a refusal as a bare alert. What
//! an operator needs to know (whose certificate it is, its expiry, this machine's clock) is known
//! only here. Each handshake has a verifier of its own, so that refusals of different handshakes
//! are never mixed up.

use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificate::{CertificateRefusal, Fault, PeerCertificate};
use crate::tls::chain_cache::Chains;

/// A record of refusals that a handshake shares with its verifier.
#[derive(Clone, Debug)]
pub(crate) struct Witness {
    refused: Arc<Mutex<Option<CertificateRefusal>>>,
    expected: String,
}

impl Witness {
    /// `expected` names the party that this side expects.
    pub(crate) fn new(expected: String) -> Witness {
        Witness { refused: Arc::default(), expected }
    }

    /// Returns the refusal, if there is one, and removes it.
    pub(crate) fn take(&self) -> Option<CertificateRefusal> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// A refusal after the TLS handshake, for a reason that only Tandem checks.
    pub(crate) fn refuse(
        &self,
        certificate: Option<PeerCertificate>,
        fault: Fault,
    ) -> CertificateRefusal {
        let clock = clock(UnixTime::now());
        CertificateRefusal { certificate, fault, expected: self.expected.clone(), clock }
    }

    fn note(&self, certificate: &CertificateDer<'_>, now: UnixTime, error: Option<&Error>) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        *refused = error.map(|error| CertificateRefusal {
            certificate: PeerCertificate::parse(certificate),
            fault: fault_of(error),
            expected: self.expected.clone(),
            clock: clock(now),
        });
    }
}

/// The time by which certificates are judged, in seconds since 1970.
pub(crate) fn clock(now: UnixTime) -> i64 {
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

fn fault_of(error: &Error) -> Fault {
    let Error::InvalidCertificate(error) = error else { return Fault::Other(error.to_string()) };
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => Fault::Expired,
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Fault::NotYetValid
        }
        // An authority with the same name as ours and another key causes a wrong signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => Fault::ForeignAuthority,
        CertificateError::Revoked => Fault::Revoked,
        // The library may add further errors.
        other => Fault::Other(other.to_string()),
    }
}

/// Verifies the certificate of the side that was dialled. Every dial names `NODE_NAME`, so a chain
/// that was right for one dial is right for the next.
#[derive(Debug)]
pub(crate) struct AccepterVerifier {
    pub(crate) webpki: Arc<WebPkiServerVerifier>,
    pub(crate) chains: Arc<Chains>,
    pub(crate) witness: Witness,
}

impl ServerCertVerifier for AccepterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let judged = self.chains.judge(end_entity, intermediates, clock(now), || {
            let webpki = &self.webpki;
            webpki.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
        });
        self.witness.note(end_entity, now, judged.as_ref().err());
        judged.map(|()| ServerCertVerified::assertion())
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

/// Verifies the certificate of the side that dialled.
#[derive(Debug)]
pub(crate) struct DiallerVerifier {
    pub(crate) webpki: Arc<dyn ClientCertVerifier>,
    pub(crate) chains: Arc<Chains>,
    pub(crate) witness: Witness,
}

impl ClientCertVerifier for DiallerVerifier {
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
        let judged = self.chains.judge(end_entity, intermediates, clock(now), verify);
        self.witness.note(end_entity, now, judged.as_ref().err());
        judged.map(|()| ClientCertVerified::assertion())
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
