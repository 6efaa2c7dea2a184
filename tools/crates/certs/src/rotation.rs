//! Online CA rotation.
//!
//! ```text
//!   ca.pem: old          -> old and new       -> old and new     -> new
//!   leaves: old                                  new
//!           `add_ca`, which all processes read   `init` with force  `retire_ca`
//! ```
//!
//! At each step, processes with the new files accept peers that still have the files of the
//! previous step. The CA whose key exists is the one that signs and that is retained, so a crash
//! between two writes leaves a working state and the step can be repeated.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tandem_config::ClusterConfig;

use crate::authority::{Validity, make_ca};
use crate::check::{is_redis_signed_by, is_signed_by};
use crate::directory::{LockedDirectory, read};
use crate::info::sections;
use crate::init::{ca_files, check_cluster, load_ca};
use crate::redis;

/// Where the old CA's key is saved until that CA is retired, so that an operator can restore it to
/// cancel the rotation.
fn previous_key_file(config: &ClusterConfig) -> PathBuf {
    config.certs().join("ca-before.key")
}

/// Creates a new signing CA, and adds it to the trust bundle next to the old CA.
///
/// # Errors
/// There is no CA yet, or a rotation is already in progress.
pub fn add_ca(config: &ClusterConfig, validity: Duration) -> Result<()> {
    let directory = LockedDirectory::lock(config.certs())?;
    check_cluster(config)?;
    let files = ca_files(config);
    let old = read(&files.certificate)?;
    let count = sections(&old).len();
    ensure!(
        count == 1,
        "{} already contains {count} CAs; finish the current rotation first with: tandem-certs \
         retire-ca",
        files.certificate.display()
    );
    let old_key = files.key.exists().then(|| read(&files.key)).transpose()?;
    let saved = previous_key_file(config);
    // An interrupted run leaves a copy of the current key. Any other key may be the only copy.
    ensure!(
        !saved.exists() || Some(read(&saved)?) == old_key,
        "{} exists and is not the key of the current CA; move it out of the directory first",
        saved.display()
    );
    let new = make_ca(config.name(), Validity::from_now(validity)?)?;
    if let Some(old_key) = &old_key {
        directory.write_key(&saved, old_key)?;
    }
    directory.write_public(&files.certificate, &format!("{}{old}", new.pem().certificate))?;
    directory.write_key(&files.key, &new.pem().key)
}

/// Removes every CA except the CA whose key exists, and returns the number removed.
///
/// # Errors
/// A certificate in the directory is still signed by another CA, or the key is missing.
pub fn retire_ca(config: &ClusterConfig) -> Result<usize> {
    let directory = LockedDirectory::lock(config.certs())?;
    check_cluster(config)?;
    let files = ca_files(config);
    let others = sections(&read(&files.certificate)?).len().saturating_sub(1);
    let authority = load_ca(config)?;
    for identity in config.identities() {
        let leaf = config.credential_files(&identity).certificate;
        if leaf.exists() && !is_signed_by(&leaf, authority.pem())? {
            bail!(
                "{} is still signed by an old CA and would be rejected; renew it first with: \
                 tandem-certs issue {} {} --force",
                leaf.display(),
                identity.role,
                identity.id
            );
        }
    }
    for leaf in redis::existing(config)? {
        ensure!(
            is_redis_signed_by(&leaf.files.certificate, authority.pem())?,
            "{} is still signed by an old CA and would be rejected; renew it first with: \
             tandem-certs init --force",
            leaf.files.certificate.display()
        );
    }
    // Only between `add_ca` and this step is the saved key known to be that of a retired CA.
    if others > 0 {
        directory.remove(&previous_key_file(config))?;
    }
    directory.write_public(&files.certificate, &authority.pem().certificate)?;
    Ok(others)
}
