//! Directories that the tools create for their clusters, and may therefore clear.
//!
//! A `cluster.toml` proves nothing, because a user's own cluster has one too. A tool marks the
//! directory that it creates, and removes or overwrites files only in a marked directory.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

const MARKER: &str = ".tandem-scratch";

/// Creates and marks `directory` if it is missing or empty.
///
/// # Errors
/// The directory has files and no tool created it, or it cannot be written.
pub fn claim(directory: &Path) -> Result<()> {
    let show = directory.display();
    fs::create_dir_all(directory).with_context(|| format!("creating {show}"))?;
    let mut entries = fs::read_dir(directory).with_context(|| format!("reading {show}"))?;
    ensure!(
        entries.next().is_none() || directory.join(MARKER).is_file() || is_cached(directory),
        "{show} is not empty and was not created by this tool: remove it, or name another directory"
    );
    fs::write(directory.join(MARKER), "Tandem's tools delete this directory at their next run.\n")
        .with_context(|| format!("writing to {show}"))
}

/// Makes `directory` an empty, marked directory.
///
/// # Errors
/// As for `claim`.
pub fn clear(directory: &Path) -> Result<()> {
    claim(directory)?;
    fs::remove_dir_all(directory).with_context(|| format!("removing {}", directory.display()))?;
    claim(directory)
}

/// Whether `directory` is a cluster inside Cargo's build directory, which is tagged as disposable.
fn is_cached(directory: &Path) -> bool {
    let is_tagged = |parent: &Path| parent.join("CACHEDIR.TAG").is_file();
    directory.join("cluster.toml").is_file()
        && directory.canonicalize().is_ok_and(|it| it.ancestors().skip(1).any(is_tagged))
}
