//! Populates the certificate directory with the CA and the missing leaf certificates.
//!
//! Existing leaves are replaced only on request. The CA is never replaced, because that would
//! invalidate every certificate of the cluster: the operator must remove the old CA first.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tandem_config::{ClusterConfig, CredentialFiles};
use tandem_protocol::identity::Identity;

use crate::authority::{Authority, Pem, Validity, issue_leaf, issue_redis_leaf, make_ca};
use crate::directory::{LockedDirectory, PairState, pair_state, read};
use crate::info::CertificateInfo;
use crate::redis::{self, RedisCertificate};

/// Options for issuing certificates.
#[derive(Clone, Copy, Debug)]
pub struct IssueOptions {
    /// Validity period of leaf certificates.
    pub validity: Duration,
    /// Validity period of a new CA.
    pub ca_validity: Duration,
    /// Replaces existing leaves.
    pub force: bool,
}

impl Default for IssueOptions {
    fn default() -> IssueOptions {
        let day = Duration::from_secs(86_400);
        IssueOptions { validity: day * 365, ca_validity: day * 3_650, force: false }
    }
}

/// The result for one certificate file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Issued {
    pub certificate: PathBuf,
    /// False if the file existed and was kept.
    pub new: bool,
}

/// Creates the CA if it is missing, and a leaf for each identity in `config` that has none. All
/// certificates are generated before the first write, so that a validation error leaves the
/// directory unchanged. `force` also renews the Redis certificates.
///
/// # Errors
/// A pair is incomplete, the CA belongs to another cluster, or a file cannot be written.
pub fn init(config: &ClusterConfig, options: IssueOptions) -> Result<Vec<Issued>> {
    let directory = LockedDirectory::lock(config.certs())?;
    let identities = config.identities();
    let to_issue = to_issue(config, &identities, options)?;
    let validity = Validity::from_now(options.validity)?;
    let ca_files = ca_files(config);
    let mut pairs = Vec::new();
    let authority = if pair_state(&ca_files) == PairState::None {
        check_orphans(config, &identities, options)?;
        let authority = make_ca(config.name(), Validity::from_now(options.ca_validity)?)?;
        pairs.push((ca_files.clone(), authority.pem().clone()));
        Some(authority)
    } else {
        check_cluster(config)?;
        if to_issue.is_empty() { None } else { Some(load_ca(config)?) }
    };
    let mut issued =
        vec![Issued { certificate: ca_files.certificate.clone(), new: !pairs.is_empty() }];
    for identity in &identities {
        let files = config.credential_files(identity);
        let new = to_issue.contains(&identity);
        issued.push(Issued { certificate: files.certificate.clone(), new });
        if let Some(authority) = authority.as_ref().filter(|_| new) {
            pairs.push((files, issue_leaf(authority, identity, validity)?));
        }
    }
    for RedisCertificate { files, hosts } in redis::existing(config)? {
        issued.push(Issued { certificate: files.certificate.clone(), new: options.force });
        if let Some(authority) = authority.as_ref().filter(|_| options.force) {
            pairs.push((files, issue_redis_leaf(authority, &hosts, validity)?));
        }
    }
    for (files, pem) in &pairs {
        directory.write_pair(files, pem)?;
    }
    Ok(issued)
}

/// Rejects existing leaves whose CA is missing: they would not chain to a new CA.
fn check_orphans(
    config: &ClusterConfig,
    identities: &[Identity],
    options: IssueOptions,
) -> Result<()> {
    let mut leaves = identities.iter().map(|identity| config.credential_files(identity));
    match leaves.find(|files| pair_state(files) != PairState::None) {
        Some(orphan) if !options.force => bail!(
            "{} exists, but its CA is missing; restore {} and its key, or replace all \
             certificates with --force",
            orphan.certificate.display(),
            config.ca_file().display()
        ),
        Some(_) | None => Ok(()),
    }
}

/// Issues the leaf for one identity, which `config` need not list.
///
/// # Errors
/// The leaf exists and `force` is not set, or there is no CA.
pub fn issue(config: &ClusterConfig, identity: &Identity, options: IssueOptions) -> Result<Issued> {
    let directory = LockedDirectory::lock(config.certs())?;
    let files = config.credential_files(identity);
    ensure!(
        options.force || pair_state(&files) == PairState::None,
        "{} or its key already exists; use --force to replace both",
        files.certificate.display()
    );
    check_cluster(config)?;
    let authority = load_ca(config)?;
    let leaf = issue_leaf(&authority, identity, Validity::from_now(options.validity)?)?;
    directory.write_pair(&files, &leaf)?;
    Ok(Issued { certificate: files.certificate, new: true })
}

/// The identities that need a new leaf.
fn to_issue<'a>(
    config: &ClusterConfig,
    identities: &'a [Identity],
    options: IssueOptions,
) -> Result<Vec<&'a Identity>> {
    let mut to_issue = Vec::new();
    for identity in identities {
        let files = config.credential_files(identity);
        match pair_state(&files) {
            PairState::Both if !options.force => {}
            PairState::Partial if !options.force => bail!(
                "only one of {} and {} exists; restore the missing file, or replace both with: \
                 tandem-certs issue {} {} --force",
                files.certificate.display(),
                files.key.display(),
                identity.role,
                identity.id
            ),
            PairState::Both | PairState::Partial | PairState::None => to_issue.push(identity),
        }
    }
    Ok(to_issue)
}

/// The files of the CA.
pub fn ca_files(config: &ClusterConfig) -> CredentialFiles {
    CredentialFiles { certificate: config.ca_file(), key: config.ca_key_file() }
}

/// Checks that the existing CA belongs to this cluster.
pub fn check_cluster(config: &ClusterConfig) -> Result<()> {
    let path = config.ca_file();
    let text = read(&path).with_context(|| {
        format!("no CA certificate at {}; create a CA with: tandem-certs init", path.display())
    })?;
    let info = CertificateInfo::read(&text).with_context(|| format!("{}", path.display()))?;
    ensure!(
        info.cluster == config.name(),
        "{} is the CA of cluster {:?}, not {:?}; set a different directory under [certs] in {}",
        path.display(),
        info.cluster,
        config.name(),
        config.path().display()
    );
    Ok(())
}

pub fn load_ca(config: &ClusterConfig) -> Result<Authority> {
    let files = ca_files(config);
    let key = read(&files.key)
        .with_context(|| format!("signing requires the CA key; restore {}", files.key.display()))?;
    let pem = Pem { certificate: read(&files.certificate)?, key };
    Authority::from_pem(pem).with_context(|| format!("{}", files.certificate.display()))
}
