//! Fills the folder of the certificates: the CA if there is none, and the missing leaves.
//!
//! Existing leaves are replaced only on request, and the CA never: a new CA invalidates every
//! certificate of the cluster, so a person removes the old CA by hand.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tandem_config::{ClusterConfig, CredentialFiles};
use tandem_protocol::identity::Identity;

use crate::authority::{Authority, Pem, Validity, issue_leaf, make_ca};
use crate::facts::Facts;
use crate::folder::{Folder, Kept, kept, read};

/// How certificates are issued.
#[derive(Clone, Copy, Debug)]
pub struct Issue {
    /// How long leaves are valid.
    pub validity: Duration,
    /// How long a new CA is valid.
    pub ca_validity: Duration,
    /// Replaces existing leaves.
    pub force: bool,
}

impl Default for Issue {
    fn default() -> Issue {
        let day = Duration::from_secs(86_400);
        Issue { validity: day * 365, ca_validity: day * 3_650, force: false }
    }
}

/// The result for one certificate file.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Made {
    pub certificate: PathBuf,
    /// False if the file existed and was kept.
    pub new: bool,
}

/// Makes the CA if there is none, and a leaf for each party of `config` that has none. All
/// certificates are made before the first file is written, so that a refusal leaves the folder
/// unchanged.
///
/// # Errors
/// Half a pair or a CA of another cluster exists, or a file cannot be written.
pub fn init(config: &ClusterConfig, options: Issue) -> Result<Vec<Made>> {
    let folder = Folder::lock(config.certs())?;
    let identities = config.identities();
    let wanted = wanted(config, &identities, options)?;
    let validity = Validity::from_now(options.validity)?;
    let ca_files = ca_files(config);
    let mut pairs = Vec::new();
    let authority = if kept(&ca_files) == Kept::None {
        check_orphans(config, &identities, options)?;
        let authority = make_ca(config.name(), Validity::from_now(options.ca_validity)?)?;
        pairs.push((ca_files.clone(), authority.pem().clone()));
        Some(authority)
    } else {
        check_cluster(config)?;
        if wanted.is_empty() { None } else { Some(load_ca(config)?) }
    };
    let mut made = vec![Made { certificate: ca_files.certificate.clone(), new: !pairs.is_empty() }];
    for identity in &identities {
        let files = config.credential_files(identity);
        let new = wanted.contains(&identity);
        made.push(Made { certificate: files.certificate.clone(), new });
        if let Some(authority) = authority.as_ref().filter(|_| new) {
            pairs.push((files, issue_leaf(authority, identity, validity)?));
        }
    }
    for (files, pem) in &pairs {
        folder.write_pair(files, pem)?;
    }
    Ok(made)
}

/// Refuses leaves whose CA is missing: a new CA would not match them.
fn check_orphans(config: &ClusterConfig, identities: &[Identity], options: Issue) -> Result<()> {
    let mut leaves = identities.iter().map(|identity| config.credential_files(identity));
    match leaves.find(|files| kept(files) != Kept::None) {
        Some(orphan) if !options.force => bail!(
            "{} exists, but its CA is missing; restore {} and its key, or replace all \
             certificates with --force",
            orphan.certificate.display(),
            config.ca_file().display()
        ),
        Some(_) | None => Ok(()),
    }
}

/// Makes the leaf of one party, whether `config` lists it or not.
///
/// # Errors
/// The leaf exists and `force` is not set, or there is no CA.
pub fn issue(config: &ClusterConfig, identity: &Identity, options: Issue) -> Result<Made> {
    let folder = Folder::lock(config.certs())?;
    let files = config.credential_files(identity);
    ensure!(
        options.force || kept(&files) == Kept::None,
        "{} or its key already exists; use --force to replace both",
        files.certificate.display()
    );
    check_cluster(config)?;
    let authority = load_ca(config)?;
    let leaf = issue_leaf(&authority, identity, Validity::from_now(options.validity)?)?;
    folder.write_pair(&files, &leaf)?;
    Ok(Made { certificate: files.certificate, new: true })
}

/// The parties that need a new leaf.
fn wanted<'a>(
    config: &ClusterConfig,
    identities: &'a [Identity],
    options: Issue,
) -> Result<Vec<&'a Identity>> {
    let mut wanted = Vec::new();
    for identity in identities {
        let files = config.credential_files(identity);
        match kept(&files) {
            Kept::Both if !options.force => {}
            Kept::Half if !options.force => bail!(
                "only one of {} and {} exists; restore the missing file, or replace both with: \
                 tandem-certs issue {} {} --force",
                files.certificate.display(),
                files.key.display(),
                identity.role,
                identity.id
            ),
            Kept::Both | Kept::Half | Kept::None => wanted.push(identity),
        }
    }
    Ok(wanted)
}

/// The files of the CA.
pub(crate) fn ca_files(config: &ClusterConfig) -> CredentialFiles {
    CredentialFiles { certificate: config.ca_file(), key: config.ca_key_file() }
}

/// Checks that the existing CA belongs to this cluster.
pub(crate) fn check_cluster(config: &ClusterConfig) -> Result<()> {
    let path = config.ca_file();
    let text = read(&path).with_context(|| {
        format!("no CA certificate at {}; create a CA with: tandem-certs init", path.display())
    })?;
    let facts = Facts::read(&text).with_context(|| format!("{}", path.display()))?;
    ensure!(
        facts.cluster == config.name(),
        "{} is the CA of cluster {:?}, not {:?}; set a different directory under [certs] in {}",
        path.display(),
        facts.cluster,
        config.name(),
        config.path().display()
    );
    Ok(())
}

pub(crate) fn load_ca(config: &ClusterConfig) -> Result<Authority> {
    let files = ca_files(config);
    let key = read(&files.key)
        .with_context(|| format!("signing requires the CA key; restore {}", files.key.display()))?;
    let pem = Pem { certificate: read(&files.certificate)?, key };
    Authority::from_pem(pem).with_context(|| format!("{}", files.certificate.display()))
}
