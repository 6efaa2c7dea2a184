//! Sectors whose reads fail with `EIO`, in processes that preload the cluster tests' library.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::disks::compile;

const SOURCE: &str = include_str!("../../../../../../tests/cluster/harness/preload/bad_sector.c");

const STICKY_BIT: u32 = 0o1000;

/// The bad sectors of a run.
#[derive(Clone, Debug)]
pub struct BadSectors {
    pub library: PathBuf,
    /// The value of `BadSectors::VARIABLE`.
    pub directory: PathBuf,
}

impl BadSectors {
    pub const VARIABLE: &str = "BAD_SECTORS";

    /// Creates `directory`, and compiles the library there.
    ///
    /// # Errors
    /// The directory cannot be written, or there is no C compiler.
    pub fn create(directory: &Path) -> Result<BadSectors> {
        fs::create_dir_all(directory).with_context(|| format!("making {}", directory.display()))?;
        let library = compile(directory, "bad_sector.so", SOURCE, &["-shared", "-fPIC"])?;
        Ok(BadSectors { library, directory: directory.to_owned() })
    }

    /// Makes the sector at `offset` the bad sector of `file`, until it is overwritten.
    pub fn add(&self, file: &File, offset: usize) -> io::Result<()> {
        let metadata = file.metadata()?;
        let link = self.directory.join(format!("{}-{}", metadata.dev(), metadata.ino()));
        let new = link.with_extension("new");
        symlink(offset.to_string(), &new)?;
        fs::rename(new, link)?;
        file.set_permissions(Permissions::from_mode(metadata.mode() | STICKY_BIT))
    }
}
