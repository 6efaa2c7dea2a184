//! Stalls the disk syncs of a server, with the library in `stall.c`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_local::command;

pub struct StallingDisk {
    library: PathBuf,
    /// Syncs block while this file exists.
    marker: PathBuf,
}

impl StallingDisk {
    /// Compiles the library in `directory`.
    pub fn create(directory: &Path) -> Result<StallingDisk> {
        let (source, library) = (directory.join("stall.c"), directory.join("stall.so"));
        fs::write(&source, include_str!("stall.c")).context("writing stall.c")?;
        command::run(
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]),
        )?;
        Ok(StallingDisk { library, marker: directory.join("stalled") })
    }

    /// The environment of a process that uses this disk.
    pub fn environment(&self) -> Vec<(String, OsString)> {
        let variables = [("LD_PRELOAD", &self.library), ("DRILL_STALL", &self.marker)];
        variables.map(|(name, path)| (name.to_owned(), path.into())).into()
    }

    /// Returns after the stall, with whether it has blocked a sync.
    pub fn stall(&self, length: Duration) -> Result<bool> {
        let marker = fs::File::create(&self.marker).context("starting a stall")?;
        std::thread::sleep(length);
        fs::remove_file(&self.marker).context("ending a stall")?;
        Ok(marker.metadata()?.len() > 0)
    }
}
