//! Redis certificates: those that sidecars present to applications, in `redis-HOST.pem`.
//!
//! `cluster.toml` does not list them. They are found by their file name and subject, and renewed
//! with the hosts that they have. A file with another subject is the operator's own, and is kept.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tandem_config::{ClusterConfig, CredentialFiles};

use crate::authority::{Validity, issue_redis_leaf};
use crate::directory::{LockedDirectory, PairState, pair_state, read};
use crate::info::CertificateInfo;
use crate::init::{IssueOptions, Issued, check_cluster, load_ca};

const FILE_PREFIX: &str = "redis-";

/// A Redis certificate that the cluster's CA has issued.
#[derive(Clone, Debug)]
pub struct RedisCertificate {
    pub files: CredentialFiles,
    /// DNS names and IP addresses.
    pub hosts: Vec<String>,
}

/// The files of the certificate whose first host is `host`.
#[must_use]
pub fn files(config: &ClusterConfig, host: &str) -> CredentialFiles {
    let stem = format!("{FILE_PREFIX}{}", host.replace([':', '*'], "_"));
    let file = |extension| config.certs().join(format!("{stem}.{extension}"));
    CredentialFiles { certificate: file("pem"), key: file("key") }
}

/// The Redis certificates in the cluster's directory, in the order of their file names.
///
/// # Errors
/// The directory exists, but cannot be read.
pub fn existing(config: &ClusterConfig) -> Result<Vec<RedisCertificate>> {
    let failure = || format!("cannot read the directory {}", config.certs().display());
    let entries = match fs::read_dir(config.certs()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(failure)?,
    };
    let mut found = Vec::new();
    for entry in entries {
        found.extend(load(&entry.with_context(failure)?.path()));
    }
    found.sort_by(|a, b| a.files.certificate.cmp(&b.files.certificate));
    Ok(found)
}

fn load(path: &Path) -> Option<RedisCertificate> {
    if !path.file_name()?.to_str()?.starts_with(FILE_PREFIX) || path.extension()? != "pem" {
        return None;
    }
    let info = CertificateInfo::read(&read(path).ok()?).ok()?;
    let files = CredentialFiles { certificate: path.to_owned(), key: path.with_extension("key") };
    info.is_for_redis().then(|| RedisCertificate { files, hosts: info.hosts() })
}

/// Issues a certificate for `hosts`. Unless `force` is set, it keeps one that has these hosts.
///
/// # Errors
/// A host is invalid, there is no CA, or the file is not a certificate.
pub fn issue(config: &ClusterConfig, hosts: &[String], options: IssueOptions) -> Result<Issued> {
    let directory = LockedDirectory::lock(config.certs())?;
    let files = files(config, hosts.first().context("name at least one host")?);
    let path = files.certificate.display();
    if !options.force && files.certificate.exists() {
        let info = CertificateInfo::read(&read(&files.certificate)?)
            .with_context(|| format!("{path} is damaged; delete it, and try again"))?;
        let is_complete = pair_state(&files) == PairState::Both;
        ensure!(is_complete || info.is_for_redis(), "{path} has no key; restore or delete it");
        let listed = info.hosts();
        if !info.is_for_redis() || is_complete && hosts.iter().all(|host| listed.contains(host)) {
            return Ok(Issued { certificate: files.certificate, new: false });
        }
    }
    check_cluster(config)?;
    let leaf = issue_redis_leaf(&load_ca(config)?, hosts, Validity::from_now(options.validity)?)?;
    directory.write_pair(&files, &leaf)?;
    Ok(Issued { certificate: files.certificate, new: true })
}
