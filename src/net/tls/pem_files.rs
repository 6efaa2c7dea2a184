//! The PEM files with a party's credentials.
//!
//! All three are read before any is judged. So the content that was checked is the content that is
//! used, even if the files change meanwhile.

use std::fmt;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_certificate;

use super::certificate::PeerCertificate;

/// Why credentials cannot be used; it names the file and the remedy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CredentialsError {
    pub file: PathBuf,
    pub what: String,
}

impl fmt::Display for CredentialsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.file.display(), self.what)
    }
}

impl std::error::Error for CredentialsError {}

/// The error for a file that has to be replaced by another one.
pub(crate) fn fault(file: &Path, what: &str) -> CredentialsError {
    let what =
        format!("{what}; create the file with `tandem-certs`, or configure a different path");
    CredentialsError { file: file.to_owned(), what }
}

/// The files of a party's credentials.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PemFiles {
    /// The authorities that the party trusts: one, or several in any order.
    pub(crate) authority: PathBuf,
    /// The party's own certificate, and those between it and the authority.
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// The content of the files, not judged yet.
pub(crate) struct Contents {
    authority: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl PemFiles {
    /// Reads all three files.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn read(&self) -> Result<Contents, CredentialsError> {
        let read = |file: &Path| {
            fs::read(file).map_err(|error| fault(file, &format!("cannot read the file: {error}")))
        };
        Ok(Contents {
            authority: read(&self.authority)?,
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
        })
    }

    /// The authorities in `contents`. Other certificates in the file are ignored.
    ///
    /// # Errors
    /// There is no authority.
    pub(crate) fn authorities(
        &self,
        contents: &Contents,
    ) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        let found = certificates(&self.authority, &contents.authority)?;
        let (authorities, others): (Vec<_>, Vec<_>) = found.into_iter().partition(is_authority);
        let Some(leaf) = others.first().filter(|_| authorities.is_empty()) else {
            return Ok(authorities);
        };
        let holder = PeerCertificate::parse(leaf).map_or(String::new(), |it| {
            let name = it.uris.into_iter().next().unwrap_or(it.subject);
            format!(" of {name:?}")
        });
        let what = format!(
            "contains the certificate{holder}, which is not a CA certificate; replace the file \
             with the certificate of the issuing CA"
        );
        Err(CredentialsError { file: self.authority.clone(), what })
    }

    /// The party's own certificate in `contents`, and those that follow it.
    ///
    /// # Errors
    /// There is no certificate.
    pub(crate) fn chain(
        &self,
        contents: &Contents,
    ) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        certificates(&self.certificate, &contents.certificate)
    }

    /// The private key in `contents`.
    ///
    /// # Errors
    /// There is no key.
    pub(crate) fn private_key(
        &self,
        contents: &Contents,
    ) -> Result<PrivateKeyDer<'static>, CredentialsError> {
        PrivateKeyDer::from_pem_slice(&contents.key).map_err(|error| unreadable(&self.key, &error))
    }
}

impl Contents {
    /// A hash that changes with the contents, and from which the key cannot be derived.
    pub(crate) fn print(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.authority, &self.certificate, &self.key).hash(&mut hasher);
        hasher.finish()
    }
}

fn certificates(
    file: &Path,
    text: &[u8],
) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let certificates = CertificateDer::pem_slice_iter(text)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| unreadable(file, &error))?;
    if certificates.is_empty() {
        return Err(unreadable(file, &Error::NoItemsFound));
    }
    Ok(certificates)
}

fn unreadable(file: &Path, error: &Error) -> CredentialsError {
    let what = match error {
        Error::NoItemsFound => {
            "does not contain the expected certificate or key in PEM format".to_owned()
        }
        Error::MissingSectionEnd { .. } => "the PEM data is truncated".to_owned(),
        // The library may add further errors.
        other => format!("invalid PEM data: {other}"),
    };
    fault(file, &what)
}

/// Whether a certificate may sign others. Some certificates do not say (X.509 version 1, and those
/// of some companies' own authorities). Such a one may if it is self-signed and names no party of a
/// cluster.
fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    // A malformed certificate counts here, because the later check refuses it with a reason.
    let Ok((_, read)) = parse_x509_certificate(certificate) else { return true };
    match read.basic_constraints() {
        Ok(Some(constraints)) => constraints.value.ca,
        Ok(None) => {
            let party = PeerCertificate::parse(certificate).and_then(|it| it.identity());
            party.is_none() && read.subject() == read.issuer()
        }
        Err(_) => false,
    }
}
