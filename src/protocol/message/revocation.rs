//! Certificates and identities that the cluster refuses, although a trusted CA signed them.
//!
//! The list is part of the cluster settings. Revoking a certificate is permanent. A removed
//! identity is accepted again when its section returns to the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Identifies one certificate: the SHA-256 hash of its signed part (`tbsCertificate` in RFC 5280).
///
/// The signature is not hashed, because anyone can derive a second valid ECDSA signature from the
/// first. The text form is 64 hexadecimal digits.
#[derive(Clone, Copy, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct CertificateId(pub [u8; 32]);

impl fmt::Display for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CertificateId {
    type Err = CertificateIdError;

    fn from_str(text: &str) -> Result<CertificateId, CertificateIdError> {
        let mut id = [0; 32];
        let mut digits = text.chars().map(|it| u8::try_from(it.to_digit(16)?).ok());
        for byte in &mut id {
            let mut digit = || digits.next().flatten().ok_or(CertificateIdError);
            *byte = (digit()? << 4) | digit()?;
        }
        if digits.next().is_some() { Err(CertificateIdError) } else { Ok(CertificateId(id)) }
    }
}

/// A text is not a `CertificateId`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CertificateIdError;

impl fmt::Display for CertificateIdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a certificate ID is 64 hexadecimal digits, as `tandem-certs` prints it")
    }
}

impl std::error::Error for CertificateIdError {}

/// The details of a revoked certificate. Enforcement uses only the certificate's ID.
#[derive(Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct RevokedCertificate {
    /// The holder, spelled by `Revocations::holder`. None if the certificate was revoked by ID.
    pub holder: Option<String>,
    /// The expiry in seconds since 1970. None if the certificate was revoked by ID.
    pub expires: Option<i64>,
}

/// Everything that the cluster refuses. `CERTIFICATES_MAX` certificates encode to less than
/// 128 KiB. `removed` counts towards the size limit of the cluster settings.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Revocations {
    pub certificates: BTreeMap<CertificateId, RevokedCertificate>,
    /// Identities whose section was deleted from the cluster settings, spelled by
    /// `Revocations::holder`. All their certificates are refused. An identity that was never listed
    /// is not in this set, and is accepted.
    pub removed: BTreeSet<String>,
}

impl Revocations {
    /// Maximum number of revoked certificates.
    pub const CERTIFICATES_MAX: usize = 1_024;

    /// Maximum length of a holder, in bytes.
    pub const HOLDER_BYTES_MAX: usize = 64;

    /// The canonical spelling of an identity: its URI without the scheme and the cluster, such as
    /// `client/app`, `admin/ops`, `server/3` or `meta/1`.
    #[must_use]
    pub fn holder(role: &str, name: &str) -> String {
        format!("{role}/{name}")
    }

    /// Revokes a certificate, or completes its details. Returns whether anything changed.
    pub fn revoke(&mut self, id: CertificateId, details: RevokedCertificate) -> bool {
        let before = self.certificates.get(&id).cloned();
        let entry = self.certificates.entry(id).or_default();
        entry.holder = entry.holder.take().max(details.holder);
        entry.expires = entry.expires.max(details.expires);
        before.as_ref() != Some(entry)
    }

    /// Adds the certificates of `other`, and returns whether anything changed. The union is
    /// commutative and idempotent, and can exceed `CERTIFICATES_MAX`. `removed` is not merged,
    /// because only the newest settings determine it.
    pub fn merge(&mut self, other: &Revocations) -> bool {
        let mut changed = false;
        for (id, details) in &other.certificates {
            changed |= self.revoke(*id, details.clone());
        }
        changed
    }

    /// Drops the certificates that expired before `time`, in seconds since 1970, to free entries.
    pub fn forget_expired(&mut self, time: i64) {
        self.certificates.retain(|_, it| it.expires.is_none_or(|expires| expires >= time));
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an ID survives its text form, a merge loses no revocation, and the size bound holds.
    //! Method: small lists, and one list at every limit.

    use super::*;

    fn details(expires: i64) -> RevokedCertificate {
        RevokedCertificate { holder: Some("client/app".to_owned()), expires: Some(expires) }
    }

    #[test]
    fn an_id_parses_only_from_64_hexadecimal_digits() {
        let id = CertificateId(std::array::from_fn(|index| index as u8 * 8));
        let text = id.to_string();
        assert_eq!((text.parse(), text.to_uppercase().parse()), (Ok(id), Ok(id)));
        for wrong in ["", &text[1..], &format!("{text}0"), &format!("+{}", &text[1..]), "ä"] {
            assert_eq!(wrong.parse::<CertificateId>(), Err(CertificateIdError), "{wrong}");
        }
    }

    #[test]
    fn a_merge_is_the_union_of_certificates() {
        let (mut ours, mut theirs) = (Revocations::default(), Revocations::default());
        ours.revoke(CertificateId([1; 32]), RevokedCertificate::default());
        ours.revoke(CertificateId([2; 32]), details(20));
        theirs.revoke(CertificateId([1; 32]), details(10));
        theirs.revoke(CertificateId([3; 32]), RevokedCertificate::default());
        theirs.removed.insert("client/old".to_owned());
        assert!(ours.merge(&theirs) && !ours.merge(&theirs) && theirs.merge(&ours));
        assert_eq!(ours.certificates, theirs.certificates);
        assert_eq!(ours.certificates[&CertificateId([1; 32])], details(10));
        assert!(ours.removed.is_empty());
        ours.forget_expired(20);
        assert_eq!(ours.certificates.keys().map(|it| it.0[0]).collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn the_largest_list_fits_its_documented_size() {
        let mut list = Revocations::default();
        for number in 0..Revocations::CERTIFICATES_MAX {
            let holder = Some(format!("{number:064}"));
            let id = format!("{number:064}").parse().expect("an ID");
            list.revoke(id, RevokedCertificate { holder, expires: Some(i64::MAX) });
        }
        assert!(postcard::to_vec(&list).expect("encoded").len() < 128 << 10);
    }
}
