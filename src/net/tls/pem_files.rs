//! The three PEM files of a set of credentials.
//!
//! All three files are read into memory before validation, so the validated bytes are the bytes
//! that are used, even if the files change concurrently.

use std::fmt;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_certificate;

use super::certificate::PeerCertificate;

/// An error in a credentials file. The message names the file and the remedy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CredentialsError {
    pub file: PathBuf,
    pub message: String,
}

impl fmt::Display for CredentialsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.file.display(), self.message)
    }
}

impl std::error::Error for CredentialsError {}

/// An error for a file that must be replaced.
pub(crate) fn fault(file: &Path, message: &str) -> CredentialsError {
    let message =
        format!("{message}; create the file with `tandem-certs`, or configure a different path");
    CredentialsError { file: file.to_owned(), message }
}

/// Rejects a pipe or a device, because credentials are read repeatedly to detect renewals. Other
/// problems are left to the read.
///
/// # Errors
/// `file` exists, and is neither a regular file nor a directory.
pub fn require_regular_file(file: &Path) -> Result<(), CredentialsError> {
    if fs::metadata(file).is_ok_and(|it| !it.is_file() && !it.is_dir()) {
        let message = "must be a regular file, not a pipe or a device, because credentials are \
                       reloaded when they change";
        return Err(CredentialsError { file: file.to_owned(), message: message.to_owned() });
    }
    Ok(())
}

/// The paths of the credentials files.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PemFiles {
    /// The trusted CAs: one or more, in any order.
    pub(crate) authority: PathBuf,
    /// The leaf certificate, followed by any intermediate certificates.
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// The unvalidated bytes of the files.
pub(crate) struct PemContents {
    authority: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl PemFiles {
    /// Reads all three files.
    ///
    /// # Errors
    /// A file cannot be read.
    pub(crate) fn read(&self) -> Result<PemContents, CredentialsError> {
        let read = |file: &Path| {
            require_regular_file(file)?;
            fs::read(file).map_err(|error| fault(file, &format!("cannot read the file: {error}")))
        };
        Ok(PemContents {
            authority: read(&self.authority)?,
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
        })
    }

    /// The CA certificates in `contents`. Other certificates in the file are ignored.
    ///
    /// # Errors
    /// The file contains no CA certificate.
    pub(crate) fn authorities(
        &self,
        contents: &PemContents,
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
        let message = format!(
            "contains the certificate{holder}, which is not a CA certificate; replace the file \
             with the certificate of the issuing CA"
        );
        Err(CredentialsError { file: self.authority.clone(), message })
    }

    /// The leaf certificate in `contents`, followed by its intermediates.
    ///
    /// # Errors
    /// The file contains no certificate.
    pub(crate) fn chain(
        &self,
        contents: &PemContents,
    ) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        certificates(&self.certificate, &contents.certificate)
    }

    /// The private key in `contents`.
    ///
    /// # Errors
    /// There is no key.
    pub(crate) fn private_key(
        &self,
        contents: &PemContents,
    ) -> Result<PrivateKeyDer<'static>, CredentialsError> {
        PrivateKeyDer::from_pem_slice(&contents.key).map_err(|error| unreadable(&self.key, &error))
    }
}

impl PemContents {
    /// A hash for detecting changes. The private key cannot be derived from it.
    pub(crate) fn hash(&self) -> u64 {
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
    let message = match error {
        Error::NoItemsFound => {
            "does not contain the expected certificate or key in PEM format".to_owned()
        }
        Error::MissingSectionEnd { .. } => "the PEM data is truncated".to_owned(),
        // The library may add further errors.
        other => format!("invalid PEM data: {other}"),
    };
    fault(file, &message)
}

/// Whether a certificate may sign other certificates. X.509 version 1 certificates and some
/// corporate CAs lack basic constraints. Such a certificate counts as a CA if it is self-signed and
/// has no Tandem identity.
fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    // Keep a malformed certificate, so that the trust store rejects it with a reason.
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
