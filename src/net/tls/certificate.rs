//! The content of a peer's certificate, and why one was refused, in words for people.
//!
//! The peer wrote all of this text, so it is cut to a length and escaped before it reaches a log.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::CertificateId;
use time::OffsetDateTime;
use time::macros::format_description;
use x509_parser::extensions::GeneralName;

/// Longest subject or URI that is kept, in characters.
const TEXT_CHARS_MAX: usize = 200;

/// Most URIs that are kept; a good certificate has one.
const URIS_MAX: usize = 4;

/// What a certificate says about its holder.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PeerCertificate {
    pub id: CertificateId,
    pub subject: String,
    /// The URIs among its subject alternative names.
    pub uris: Vec<String>,
    /// Seconds since 1970.
    pub valid_from: i64,
    /// Seconds since 1970.
    pub valid_until: i64,
}

impl PeerCertificate {
    /// Reads a certificate in DER; none if it is malformed.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<PeerCertificate> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let uris = names.iter().flat_map(|it| &it.value.general_names).filter_map(|name| {
            match name {
                GeneralName::URI(uri) => Some(cut(uri)),
                // Other kinds of names do not identify a party.
                _ => None,
            }
        });
        let hash = digest(&SHA256, certificate.tbs_certificate.as_ref());
        Some(PeerCertificate {
            id: CertificateId(hash.as_ref().try_into().ok()?),
            subject: cut(&certificate.subject().to_string()),
            uris: uris.take(URIS_MAX).collect(),
            valid_from: certificate.validity().not_before.timestamp(),
            valid_until: certificate.validity().not_after.timestamp(),
        })
    }

    /// Reads the first certificate of a PEM file; none if there is no valid one.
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

    /// The party that the certificate names: its only URI, if that is an identity.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        match self.uris.as_slice() {
            [uri] => uri.parse().ok(),
            _ => None,
        }
    }
}

fn cut(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

impl fmt::Display for PeerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "subject {:?}, URI {:?}, valid from {} until {}",
            self.subject,
            self.uris,
            Moment(self.valid_from),
            Moment(self.valid_until)
        )
    }
}

/// A time in seconds since 1970, shown as a date.
pub(crate) struct Moment(pub(crate) i64);

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
        match OffsetDateTime::from_unix_timestamp(self.0).map(|it| it.format(&format)) {
            Ok(Ok(text)) => f.write_str(&text),
            Ok(Err(_)) | Err(_) => write!(f, "Unix time {}", self.0),
        }
    }
}

/// Why this side refused the other's certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CertificateRefusal {
    /// None if it is malformed.
    pub certificate: Option<PeerCertificate>,
    pub fault: Fault,
    /// The party that this side expects.
    pub expected: String,
    /// This machine's clock at that moment, seconds since 1970.
    pub clock: i64,
}

/// What is wrong with a certificate.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Fault {
    Expired,
    NotYetValid,
    ForeignAuthority,
    Revoked,
    /// The certificate does not have exactly one URI that names a party, or names one of another
    /// cluster.
    NoParty,
    /// A valid certificate of another party.
    WrongParty,
    /// Anything else, in the words of the TLS library.
    Other(String),
    /// The holder's section was deleted from the cluster settings.
    Removed,
    /// The CA was removed from the trusted file while the connection was open.
    RetiredAuthority,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Expired => "the certificate has expired; renew it with `tandem-certs issue`",
            Fault::NotYetValid => {
                "the certificate is not valid yet; check the clocks of both machines"
            }
            Fault::ForeignAuthority => {
                "the certificate is not signed by this cluster's CA; reissue it from that CA \
                 with `tandem-certs issue`"
            }
            Fault::Revoked => {
                "the certificate is revoked; issue a new certificate with `tandem-certs issue`"
            }
            Fault::NoParty => {
                "the certificate must contain exactly one identity, from this cluster; check the \
                 cluster name and reissue the certificate with `tandem-certs issue`"
            }
            Fault::WrongParty => {
                "the certificate belongs to a different identity; check the address"
            }
            Fault::Removed => "the certificate's identity was removed from the cluster settings",
            Fault::RetiredAuthority => "the certificate's CA is no longer trusted",
            Fault::Other(words) => {
                return write!(f, "{words}; reissue the certificate with `tandem-certs issue`");
            }
        })
    }
}

impl CertificateRefusal {
    /// The explanation for the holder of a certificate that has lost trust.
    pub(crate) fn for_holder(&self) -> Option<String> {
        let certificate = self.certificate.as_ref()?;
        let (id, party) = (certificate.id, certificate.identity()?);
        let (holder, role) = (party.holder(), party.role);
        match self.fault {
            Fault::Revoked => {
                Some(format!("certificate {id} of {holder} is revoked; install a new certificate"))
            }
            Fault::Removed => Some(format!(
                "{holder} was removed from the cluster settings; an administrator can add its \
                 [[{role}]] section again"
            )),
            Fault::RetiredAuthority => Some(format!(
                "this connection was opened with a certificate of {holder} whose CA is no longer \
                 trusted"
            )),
            Fault::Expired
            | Fault::NotYetValid
            | Fault::ForeignAuthority
            | Fault::NoParty
            | Fault::WrongParty
            | Fault::Other(_) => None,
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
        let (fault, expected, clock) = (&self.fault, &self.expected, Moment(self.clock));
        write!(f, "): {fault}. Expected {expected}; the local time is {clock}")
    }
}

impl std::error::Error for CertificateRefusal {}
