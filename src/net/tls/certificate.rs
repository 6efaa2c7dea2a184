//! Parsed X.509 certificates, and the reasons for rejecting a peer's certificate.
//!
//! The peer controls the text in its certificate, so that text is truncated and escaped before it
//! is logged.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::CertificateId;
use time::OffsetDateTime;
use time::macros::format_description;
use x509_parser::extensions::GeneralName;

/// Subjects and URIs are truncated to this many characters.
const TEXT_CHARS_MAX: usize = 200;

/// Further URIs are ignored. A valid certificate has exactly one.
const URIS_MAX: usize = 4;

/// The fields of a certificate that Tandem uses.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerCertificate {
    pub id: CertificateId,
    pub subject: String,
    /// The URIs among its subject alternative names.
    pub uris: Vec<String>,
    /// The start of the validity period, in Unix seconds.
    pub valid_from: i64,
    /// The end of the validity period, in Unix seconds.
    pub valid_until: i64,
}

impl PeerCertificate {
    /// Parses a DER certificate. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<PeerCertificate> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let uris = names.iter().flat_map(|it| &it.value.general_names).filter_map(|name| {
            match name {
                GeneralName::URI(uri) => Some(truncate(uri)),
                // Only URIs carry identities.
                _ => None,
            }
        });
        let hash = digest(&SHA256, certificate.tbs_certificate.as_ref());
        Some(PeerCertificate {
            id: CertificateId(hash.as_ref().try_into().ok()?),
            subject: truncate(&certificate.subject().to_string()),
            uris: uris.take(URIS_MAX).collect(),
            valid_from: certificate.validity().not_before.timestamp(),
            valid_until: certificate.validity().not_after.timestamp(),
        })
    }

    /// Parses the first certificate of a PEM file.
    #[must_use]
    pub fn from_pem(pem: &[u8]) -> Option<PeerCertificate> {
        PeerCertificate::parse(&CertificateDer::from_pem_slice(pem).ok()?)
    }

    /// The SHA-256 fingerprint of the first certificate of a PEM file, as OpenSSL prints it. Unlike
    /// `id`, it covers the signature.
    #[must_use]
    pub fn fingerprint(pem: &[u8]) -> Option<[u8; 32]> {
        digest(&SHA256, &CertificateDer::from_pem_slice(pem).ok()?).as_ref().try_into().ok()
    }

    /// The identity in the certificate. Returns `None` unless the certificate has exactly one URI,
    /// and that URI is an identity.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        match self.uris.as_slice() {
            [uri] => uri.parse().ok(),
            _ => None,
        }
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

impl fmt::Display for PeerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "subject {:?}, URI {:?}, valid from {} until {}",
            self.subject,
            self.uris,
            UtcTime(self.valid_from),
            UtcTime(self.valid_until)
        )
    }
}

/// Displays Unix seconds as a UTC date and time.
pub(crate) struct UtcTime(pub(crate) i64);

impl fmt::Display for UtcTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
        match OffsetDateTime::from_unix_timestamp(self.0).map(|it| it.format(&format)) {
            Ok(Ok(text)) => f.write_str(&text),
            Ok(Err(_)) | Err(_) => write!(f, "Unix time {}", self.0),
        }
    }
}

/// A rejection of the peer's certificate, with the context that an operator needs.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateRefusal {
    /// `None` if the certificate is malformed.
    pub certificate: Option<PeerCertificate>,
    pub fault: CertificateFault,
    /// A description of the expected identity.
    pub expected: String,
    /// The local wall clock at the rejection, in Unix seconds.
    pub clock: i64,
}

/// The reason for rejecting a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateFault {
    Expired,
    NotYetValid,
    ForeignAuthority,
    Revoked,
    /// The certificate does not have exactly one identity URI, or the identity belongs to another
    /// cluster.
    NoIdentity,
    /// The certificate is valid, but has a different identity than the expected one.
    WrongIdentity,
    /// Any other error, with the message of the TLS library.
    Other(String),
    /// The holder's section was deleted from the cluster settings.
    Removed,
    /// The CA was removed from the trusted file while the connection was open.
    RetiredAuthority,
}

impl fmt::Display for CertificateFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CertificateFault::Expired => {
                "the certificate has expired; renew it with `tandem setup --renew` or \
                 `tandem-certs issue`"
            }
            CertificateFault::NotYetValid => {
                "the certificate is not valid yet; check the clocks of both machines"
            }
            CertificateFault::ForeignAuthority => {
                "the certificate is not signed by this cluster's CA, or this process has the wrong \
                 CA certificate; check the local CA file (--cacert or ca.pem), or reissue the \
                 peer's certificate with `tandem-certs issue`"
            }
            CertificateFault::Revoked => {
                "the certificate is revoked; issue a new certificate with `tandem-certs issue`"
            }
            CertificateFault::NoIdentity => {
                "the certificate must contain exactly one identity, from this cluster; check the \
                 cluster name and reissue the certificate with `tandem-certs issue`"
            }
            CertificateFault::WrongIdentity => {
                "the certificate belongs to a different identity; check the address"
            }
            CertificateFault::Removed => {
                "the certificate's identity was removed from the cluster settings"
            }
            CertificateFault::RetiredAuthority => "the certificate's CA is no longer trusted",
            CertificateFault::Other(message) => {
                return write!(f, "{message}; reissue the certificate with `tandem-certs issue`");
            }
        })
    }
}

impl CertificateRefusal {
    /// The message for the certificate's holder, if the certificate was trusted earlier.
    pub(crate) fn for_holder(&self) -> Option<String> {
        let certificate = self.certificate.as_ref()?;
        let (id, party) = (certificate.id, certificate.identity()?);
        let (holder, role) = (party.holder(), party.role);
        match self.fault {
            CertificateFault::Revoked => {
                Some(format!("certificate {id} of {holder} is revoked; install a new certificate"))
            }
            CertificateFault::Removed => Some(format!(
                "{holder} was removed from the cluster settings; an administrator can add its \
                 [[{role}]] section again"
            )),
            CertificateFault::RetiredAuthority => Some(format!(
                "this connection was opened with a certificate of {holder} whose CA is no longer \
                 trusted"
            )),
            CertificateFault::Expired
            | CertificateFault::NotYetValid
            | CertificateFault::ForeignAuthority
            | CertificateFault::NoIdentity
            | CertificateFault::WrongIdentity
            | CertificateFault::Other(_) => None,
        }
    }
}

impl fmt::Display for CertificateRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("rejected the peer's certificate (")?;
        match &self.certificate {
            Some(certificate) => fmt::Display::fmt(certificate, f)?,
            None => f.write_str("unreadable")?,
        }
        let (fault, expected, clock) = (&self.fault, &self.expected, UtcTime(self.clock));
        write!(f, "): {fault}. Expected {expected}; the local time is {clock}")
    }
}

impl std::error::Error for CertificateRefusal {}
