//! Parses the fields of a PEM certificate.

use std::net::IpAddr;

use anyhow::{Context, Result, anyhow};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::{Serialize, Serializer};
use tandem_net::PeerCertificate;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use time::{OffsetDateTime, UtcOffset};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

/// The common name of every [Redis certificate](crate::redis).
pub(crate) const REDIS_NAME: &str = "Redis sidecar";

/// The fields of a certificate that `show` prints and `check` validates.
#[derive(Clone, Debug, Serialize)]
pub struct CertificateInfo {
    pub subject: String,
    /// The subject's organization, which is the cluster's name.
    pub cluster: String,
    /// Subject alternative names that are URIs; a leaf has exactly one, its identity.
    pub uris: Vec<String>,
    /// Subject alternative names that are DNS names.
    pub dns_names: Vec<String>,
    /// Subject alternative names that are IP addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ip_addresses: Vec<IpAddr>,
    /// In hexadecimal.
    pub serial: String,
    /// The ID that `tandem admin revoke --id` takes.
    pub id: String,
    #[serde(serialize_with = "as_rfc3339")]
    pub not_before: OffsetDateTime,
    #[serde(serialize_with = "as_rfc3339")]
    pub not_after: OffsetDateTime,
    /// Whether the certificate may sign others.
    pub ca: bool,
    /// Whether the certificate is valid for TLS server authentication.
    pub accepts: bool,
    /// Whether the certificate is valid for TLS client authentication.
    pub dials: bool,
    #[serde(skip)]
    pub(crate) public_key: Vec<u8>,
}

impl CertificateInfo {
    /// Parses the first certificate in `pem`.
    ///
    /// # Errors
    /// `pem` contains no certificate, or the certificate is malformed.
    pub fn read(pem: &str) -> Result<CertificateInfo> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| anyhow!("no certificate in PEM format: {error}"))?;
        let (_, certificate) =
            X509Certificate::from_der(&der).context("cannot parse the certificate")?;
        let AlternativeNames { uris, dns_names, ip_addresses } = names(&certificate)?;
        let usage = certificate
            .extended_key_usage()
            .context("cannot parse the certificate's key usage")?
            .map(|extension| extension.value);
        let cluster = certificate.subject().iter_organization().next();
        let id = PeerCertificate::parse(&der).context("cannot parse the certificate")?.id;
        Ok(CertificateInfo {
            id: id.to_string(),
            subject: certificate.subject().to_string(),
            cluster: cluster.and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned(),
            uris,
            dns_names,
            ip_addresses,
            serial: certificate.raw_serial().iter().map(|byte| format!("{byte:02x}")).collect(),
            not_before: certificate.validity().not_before.to_datetime(),
            not_after: certificate.validity().not_after.to_datetime(),
            ca: certificate.is_ca(),
            accepts: usage.is_some_and(|usage| usage.server_auth),
            dials: usage.is_some_and(|usage| usage.client_auth),
            public_key: certificate.public_key().subject_public_key.data.to_vec(),
        })
    }

    /// Whether this is a cluster CA created by this tool. An external CA has a different subject.
    #[must_use]
    pub fn is_ca_of_cluster(&self) -> bool {
        let name = &self.cluster;
        self.ca && self.subject == format!("O={name}, CN={name} CA")
    }

    /// Whether this is a [Redis certificate](crate::redis) created by this tool.
    #[must_use]
    pub fn is_for_redis(&self) -> bool {
        self.subject == format!("O={}, CN={REDIS_NAME}", self.cluster)
    }

    /// The DNS names, and then the IP addresses.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        let addresses = self.ip_addresses.iter().map(IpAddr::to_string);
        self.dns_names.iter().cloned().chain(addresses).collect()
    }

    /// Days from `now` until expiry, rounded down; negative after expiry.
    #[must_use]
    pub fn days_left(&self, now: OffsetDateTime) -> i64 {
        (self.not_after - now).whole_seconds().div_euclid(86_400)
    }
}

/// Splits a PEM bundle into its certificates, skipping any text between them.
pub fn sections(pem: &str) -> Vec<&str> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let ends = |at: usize| Some(at + pem[at..].find(END)? + END.len());
    pem.match_indices(BEGIN).filter_map(|(at, _)| Some(&pem[at..ends(at)?])).collect()
}

/// Formats a time for messages.
pub fn format_time(time: OffsetDateTime) -> String {
    let second = format_description!("[year]-[month]-[day] [hour]:[minute]:[second] UTC");
    // Cannot fail: every time has all parts of the format.
    time.to_offset(UtcOffset::UTC).format(second).unwrap_or_else(|_| time.to_string())
}

#[derive(Default)]
struct AlternativeNames {
    uris: Vec<String>,
    dns_names: Vec<String>,
    ip_addresses: Vec<IpAddr>,
}

fn names(certificate: &X509Certificate<'_>) -> Result<AlternativeNames> {
    let names = certificate
        .subject_alternative_name()
        .context("cannot parse the certificate's subject alternative names")?;
    let mut found = AlternativeNames::default();
    for name in names.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::URI(uri) => found.uris.push((*uri).to_owned()),
            GeneralName::DNSName(name) => found.dns_names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let version_4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                let address = version_4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                found.ip_addresses.extend(address.ok());
            }
            // Other kinds of names are ignored.
            _ => {}
        }
    }
    Ok(found)
}

fn as_rfc3339<S: Serializer>(time: &OffsetDateTime, serializer: S) -> Result<S::Ok, S::Error> {
    let text = time.format(&Rfc3339).map_err(serde::ser::Error::custom)?;
    serializer.serialize_str(&text)
}
