//! The demo's directory, with its configuration, certificates, data and logs.
//!
//! The demo writes only to a directory that was empty or that contains its lock file, and deletes
//! only a temporary directory that it has created.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{self, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tandem_config::ClusterConfig;
use tandem_pki::init::{IssueOptions, init};
use tandem_server::print_stderr;
use tempfile::{NamedTempFile, TempDir};

use super::cluster_file::{self, DemoFileOptions};

/// Marks the directory as a demo's. A running demo holds a lock on this file.
const LOCK: &str = "demo.lock";

const CONFIG: &str = "cluster.toml";

const LOGS: &str = "logs";

/// Only the owner may read the keys and the data.
const MODE: u32 = 0o700;

/// The user may have no `tandem-certs` to renew certificates, so they last for ten years.
const CERTIFICATES: IssueOptions = IssueOptions {
    validity: Duration::from_hours(24 * 3_650),
    ca_validity: Duration::from_hours(24 * 36_500),
    force: false,
};

pub struct DemoDirectory {
    path: PathBuf,
    config: ClusterConfig,
    _lock: File,
    temporary: Option<TempDir>,
}

impl DemoDirectory {
    /// Locks `kept` or a new temporary directory. If `check` accepts the configuration, creates the
    /// files that are missing.
    pub fn prepare(
        kept: Option<&Path>,
        options: DemoFileOptions,
        check: impl FnOnce(&ClusterConfig) -> Result<()>,
    ) -> Result<DemoDirectory> {
        let temporary = kept.is_none().then(create_temporary).transpose()?;
        let path = kept.or(temporary.as_ref().map(TempDir::path)).expect("one of both exists");
        let path = path::absolute(path).context("cannot resolve the demo's directory")?;
        let lock = lock(&path)?;
        let file = path.join(CONFIG);
        let current = match fs::read_to_string(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            read => Some(read.with_context(|| format!("cannot read {}", file.display()))?),
        };
        let text = cluster_file::text(&file, current.as_deref(), options)?;
        let config = cluster_file::parse(&file, &text)?;
        check(&config)?;
        let unwritable = || format!("cannot write to {}", path.display());
        if current.is_none() && !config.certs().exists() {
            create_certificates(&path, &text, config.certs()).with_context(unwritable)?;
        }
        // The user may have added servers or clients to the file.
        init(&config, CERTIFICATES)?;
        if current.as_ref() != Some(&text) {
            replace(&path, &file, &text).with_context(unwritable)?;
        }
        fs::create_dir_all(path.join(LOGS)).with_context(unwritable)?;
        Ok(DemoDirectory { path, config, _lock: lock, temporary })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    pub fn logs(&self) -> PathBuf {
        self.path.join(LOGS)
    }

    pub fn is_kept(&self) -> bool {
        self.temporary.is_none()
    }

    /// Deletes a temporary directory, and reports what happened to the data.
    pub fn close(self) -> Result<()> {
        let path = self.path.display();
        if let Some(temporary) = self.temporary {
            temporary.close().with_context(|| format!("cannot delete {path}"))?;
            print_stderr("The demo has stopped, and its data was deleted.");
        } else {
            print_stderr(format_args!("The demo has stopped. Its data remains in {path}."));
        }
        Ok(())
    }
}

fn create_temporary() -> Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    let created =
        builder.prefix("tandem-demo-").permissions(Permissions::from_mode(MODE)).tempdir();
    created.context("cannot create a temporary directory; set TMPDIR, or use --dir")
}

/// Creates the directory if necessary, and locks it.
fn lock(path: &Path) -> Result<File> {
    let shown = path.display();
    let unusable = || format!("cannot use {shown} as the demo's directory");
    ensure!(path.is_dir() || !path.exists(), "{shown} is not a directory; choose another --dir");
    DirBuilder::new().recursive(true).mode(MODE).create(path).with_context(unusable)?;
    let is_empty = fs::read_dir(path).with_context(unusable)?.next().is_none();
    ensure!(
        is_empty || path.join(LOCK).exists(),
        "{shown} contains files that are not from a demo; give --dir a new or empty directory"
    );
    let file = File::options().append(true).create(true).open(path.join(LOCK));
    let file = file.with_context(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another demo is running in {shown}; stop that demo, or choose another --dir")
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(unusable),
    }
}

/// Creates all certificates atomically, so that a crash leaves no key without its certificate.
fn create_certificates(directory: &Path, config: &str, destination: &Path) -> Result<()> {
    let staging = TempDir::new_in(directory)?;
    let config = ClusterConfig::parse(config, staging.path().join(CONFIG))?;
    init(&config, CERTIFICATES)?;
    Ok(fs::rename(config.certs(), destination)?)
}

/// Writes `file` atomically.
pub fn replace(directory: &Path, file: &Path, text: &str) -> Result<()> {
    let mut new = NamedTempFile::new_in(directory)?;
    new.write_all(text.as_bytes())?;
    new.as_file().sync_all()?;
    new.persist(file)?;
    Ok(())
}
