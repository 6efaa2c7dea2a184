//! Creates a cluster's CA and issues leaf certificates, in memory.
//!
//! The organization in every subject is the cluster's name, so a CA can refuse to sign for another
//! cluster.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::Ed25519KeyPair;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::pki_types::DnsName;
use tandem_protocol::identity::{Identity, IdentityRole, NODE_NAME, check_name};
use time::OffsetDateTime;

use crate::info::{CertificateInfo, REDIS_NAME, format_time, sections};

/// Certificates are backdated by this much to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(300);

/// The longest validity that is accepted.
const VALIDITY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Validity {
    pub not_before: OffsetDateTime,
    pub not_after: OffsetDateTime,
}

impl Validity {
    /// Starts `BACKDATE` before now and expires after `length`, with a resolution of one second.
    ///
    /// # Errors
    /// `length` is below a second or above a hundred years.
    pub fn from_now(length: Duration) -> Result<Validity> {
        ensure!(
            (Duration::from_secs(1)..=VALIDITY_MAX).contains(&length),
            "a validity of {} is out of range; use \"1s\" to \"36500d\"",
            humantime::format_duration(length)
        );
        let now =
            OffsetDateTime::from_unix_timestamp(tandem_os::clock::wall_clock().unix_timestamp())
                .context("the system clock is out of range; set the correct time")?;
        Ok(Validity { not_before: now - BACKDATE, not_after: now + length })
    }
}

/// A PEM-encoded certificate and its private key.
#[derive(Clone)]
pub struct Pem {
    pub certificate: String,
    pub key: String,
}

/// A cluster's CA with its private key.
pub struct Authority {
    pem: Pem,
    issuer: Issuer<'static, KeyPair>,
    cluster: String,
    not_after: OffsetDateTime,
}

impl Authority {
    /// Loads the CA from `pem`. In a bundle, selects the certificate that matches the key.
    ///
    /// # Errors
    /// The certificate is not a CA certificate, or the key does not match it.
    pub fn from_pem(pem: Pem) -> Result<Authority> {
        let first = CertificateInfo::read(&pem.certificate)?;
        ensure!(
            first.ca,
            "not a CA certificate; replace the file with the cluster's CA certificate"
        );
        let key = KeyPair::from_pem(&pem.key).context("cannot parse the CA's private key")?;
        let mut found = None;
        for section in sections(&pem.certificate) {
            let info = CertificateInfo::read(section)?;
            if info.ca && info.public_key == key.public_key_raw() {
                found = Some((format!("{section}\n"), info));
            }
        }
        let Some((certificate, info)) = found else {
            bail!("the CA's key does not match its certificate; restore the matching pair");
        };
        let issuer = Issuer::from_ca_cert_pem(&certificate, key)
            .context("cannot sign with the CA certificate")?;
        let pem = Pem { certificate, ..pem };
        Ok(Authority { pem, issuer, cluster: info.cluster, not_after: info.not_after })
    }

    /// The name of the cluster that the CA signs for.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The CA's certificate and key.
    #[must_use]
    pub fn pem(&self) -> &Pem {
        &self.pem
    }
}

/// Creates a self-signed CA for `cluster`.
///
/// # Errors
/// The cluster name is invalid, or key generation fails.
pub fn make_ca(cluster: &str, validity: Validity) -> Result<Authority> {
    check_name(cluster)?;
    let key = new_key()?;
    let mut params = parameters(cluster, &format!("{cluster} CA"), validity)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).context("cannot create the CA certificate")?;
    Authority::from_pem(Pem { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Issues a certificate for `identity`, signed by `ca`.
///
/// # Errors
/// `identity` belongs to another cluster, or the certificate would outlive the CA.
pub fn issue_leaf(ca: &Authority, identity: &Identity, validity: Validity) -> Result<Pem> {
    if identity.cluster != ca.cluster {
        bail!(
            "the CA belongs to cluster {:?} and cannot sign for {identity}; use that identity's \
             CA",
            ca.cluster
        );
    }
    let mut params = parameters(&identity.cluster, &identity.file_stem(), validity)?;
    let uri = identity.to_string().try_into().context("the identity is not ASCII")?;
    let node = NODE_NAME.try_into().context("the node name is not ASCII")?;
    params.subject_alt_names = vec![SanType::URI(uri), SanType::DnsName(node)];
    params.extended_key_usages = match identity.role {
        IdentityRole::Meta | IdentityRole::Server => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        IdentityRole::Client | IdentityRole::Admin => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    sign_leaf(ca, params, &identity.to_string())
}

/// Issues the certificate that a Redis sidecar presents to applications that connect to `hosts`.
/// It has neither an identity nor the nodes' DNS name, so no process of the cluster accepts it.
///
/// # Errors
/// A host is neither a DNS name nor an IP address, or the certificate would outlive the CA.
pub fn issue_redis_leaf(ca: &Authority, hosts: &[String], validity: Validity) -> Result<Pem> {
    let mut params = parameters(&ca.cluster, REDIS_NAME, validity)?;
    params.subject_alt_names = hosts.iter().map(|host| host_name(host)).collect::<Result<_>>()?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    sign_leaf(ca, params, &hosts.join(", "))
}

/// An IP address, or a DNS name whose first label may be a wildcard.
fn host_name(host: &str) -> Result<SanType> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    ensure!(
        DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok(),
        "{host:?} is not a host: give a name or an IP address, without a port"
    );
    ensure!(
        !host.trim_end_matches('.').eq_ignore_ascii_case(NODE_NAME),
        "{NODE_NAME} is the name in the servers' certificates; give that host by its full DNS name"
    );
    Ok(SanType::DnsName(host.try_into().context("the host name is not ASCII")?))
}

/// Signs a leaf with a new key. Errors name it by `holder`.
fn sign_leaf(ca: &Authority, mut params: CertificateParams, holder: &str) -> Result<Pem> {
    ensure!(
        params.not_after <= ca.not_after,
        "the certificate of {holder} would expire at {}, after its CA ({}); use a shorter \
         --validity, or rotate the CA with `tandem-certs add-ca`",
        format_time(params.not_after),
        format_time(ca.not_after)
    );
    let key = new_key()?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    let certificate = params
        .signed_by(&key, &ca.issuer)
        .with_context(|| format!("cannot sign the certificate of {holder}"))?;
    Ok(Pem { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// A new private key, as PKCS#8 version 1. OpenSSL 3.0 does not read version 2, which includes the
/// public key.
fn new_key() -> Result<KeyPair> {
    let Ok(key) = Ed25519KeyPair::generate_pkcs8v1(&SystemRandom::new()) else {
        bail!("cannot generate a private key; retry the command");
    };
    KeyPair::try_from(key.as_ref()).context("cannot generate a private key")
}

/// The parameters that the CA and its leaves share.
fn parameters(cluster: &str, name: &str, validity: Validity) -> Result<CertificateParams> {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, cluster);
    subject.push(DnType::CommonName, name);
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.not_before = validity.not_before;
    params.not_after = validity.not_after;
    params.serial_number = Some(random_serial()?);
    Ok(params)
}

/// A positive number of 126 random bits, always 16 bytes long.
fn random_serial() -> Result<SerialNumber> {
    let mut bytes = [0; 16];
    if aws_lc_rs::rand::fill(&mut bytes).is_err() {
        bail!("cannot generate a random serial number; retry the command");
    }
    bytes[0] = (bytes[0] & 0x3f) | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

#[cfg(test)]
mod tests {
    //! Goal: certificates have the required content, and the CA issues none outside its cluster or
    //! its own validity.
    //! Method: make a CA and leaves in memory and read them back.

    use super::*;

    fn year() -> Validity {
        Validity::from_now(Duration::from_secs(365 * 86_400)).expect("a good validity")
    }

    #[test]
    fn a_leaf_has_its_identity_and_validity() {
        // Shared validity period: a leaf that is requested a second later would outlive its CA.
        let year = year();
        let ca = make_ca("demo", year).expect("a CA");
        let identity: Identity = "tandem://demo/server/1".parse().expect("an identity");
        let leaf = issue_leaf(&ca, &identity, year).expect("a leaf");
        let info = CertificateInfo::read(&leaf.certificate).expect("readable");
        assert_eq!(info.subject, "O=demo, CN=server-1");
        assert_eq!(info.uris, ["tandem://demo/server/1"]);
        assert_eq!(info.dns_names, [NODE_NAME]);
        assert!(!info.ca);
        assert_eq!((info.accepts, info.dials), (true, true));
        let period = info.not_after - info.not_before;
        assert_eq!(period, Duration::from_secs(365 * 86_400) + BACKDATE);
    }

    #[test]
    fn clients_and_admins_may_only_dial() {
        let year = year();
        let ca = make_ca("demo", year).expect("a CA");
        for name in ["tandem://demo/client/app", "tandem://demo/admin/ops"] {
            let identity: Identity = name.parse().expect("an identity");
            let leaf = issue_leaf(&ca, &identity, year).expect("a leaf");
            let info = CertificateInfo::read(&leaf.certificate).expect("readable");
            assert_eq!((info.accepts, info.dials), (false, true), "{name}");
        }
    }

    #[test]
    fn a_redis_certificate_has_hosts_but_no_identity() {
        let year = year();
        let ca = make_ca("demo", year).expect("a CA");
        let hosts = ["node-1", "*.redis.example", "10.0.0.1", "fd00::1"].map(str::to_owned);
        let leaf = issue_redis_leaf(&ca, &hosts, year).expect("a leaf");
        let info = CertificateInfo::read(&leaf.certificate).expect("readable");
        assert_eq!(info.hosts(), hosts);
        assert!(info.is_for_redis() && info.uris.is_empty() && !info.ca);
        assert_eq!((info.accepts, info.dials), (true, false));
        for host in [NODE_NAME, "Tandem-Node.", "", "*", "node:6378", "../node"] {
            assert!(issue_redis_leaf(&ca, &[host.to_owned()], year).is_err(), "{host}");
        }
    }

    #[test]
    fn keys_are_pkcs8_version_1() {
        // RFC 8410, section 7: version 0, Ed25519, and 32 bytes of key at the end.
        const HEAD: &str = "MC4CAQAwBQYDK2VwBCIEI";
        let year = year();
        let ca = make_ca("demo", year).expect("a CA");
        let identity: Identity = "tandem://demo/server/1".parse().expect("an identity");
        let leaf = issue_leaf(&ca, &identity, year).expect("a leaf");
        for key in [&ca.pem().key, &leaf.key] {
            let text: String = key.lines().filter(|line| !line.starts_with('-')).collect();
            assert!(text.starts_with(HEAD) && text.len() == 64, "not PKCS#8 of version 1");
        }
    }

    #[test]
    fn serials_are_positive_and_differ() {
        let serials: Vec<String> = (0..8)
            .map(|_| {
                let ca = make_ca("demo", year()).expect("a CA");
                CertificateInfo::read(&ca.pem().certificate).expect("readable").serial
            })
            .collect();
        for (index, serial) in serials.iter().enumerate() {
            assert_eq!(serial.len(), 32, "{serial}");
            assert!(!serials[..index].contains(serial), "{serial} was given twice");
        }
    }

    #[test]
    fn no_leaf_outlives_its_ca_or_serves_another_cluster() {
        let day = Validity::from_now(Duration::from_secs(86_400)).expect("a good validity");
        let ca = make_ca("demo", day).expect("a CA");
        let identity: Identity = "tandem://demo/server/1".parse().expect("an identity");
        let error = issue_leaf(&ca, &identity, year()).err().expect("it would outlive the CA");
        assert!(error.to_string().contains("after its CA"), "{error}");
        let foreign: Identity = "tandem://other/server/1".parse().expect("an identity");
        let error = issue_leaf(&ca, &foreign, day).err().expect("another cluster");
        assert!(error.to_string().contains("cannot sign for tandem://other/server/1"), "{error}");
    }

    #[test]
    fn a_key_of_another_ca_is_rejected() {
        let (one, two) = (make_ca("demo", year()), make_ca("demo", year()));
        let certificate = one.expect("a CA").pem().certificate.clone();
        let key = two.expect("a CA").pem().key.clone();
        let error = Authority::from_pem(Pem { certificate, key }).err().expect("no pair");
        assert!(error.to_string().contains("does not match"), "{error}");
    }
}
