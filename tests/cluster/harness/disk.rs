//! A small tmpfs that a test can fill. Mounting it requires [`super::network::isolated`].

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::network::run;

/// The small disk, and the foreign file on it.
pub struct Disk {
    pub at: PathBuf,
    pub foreign: File,
    pub taken: u64,
}

impl Disk {
    pub fn mount(at: &Path, size: &str) -> Disk {
        std::fs::create_dir_all(at).expect("the cluster's folder can be written");
        run("mount", &format!("-t tmpfs -o size={size} tmpfs {}", at.display()));
        Disk { at: at.to_owned(), foreign: Disk::file(at), taken: 0 }
    }

    pub fn file(at: &Path) -> File {
        File::create(at.join("foreign")).expect("a file can be made on the small disk")
    }

    pub fn resize(&self, size: &str) {
        run("mount", &format!("-o remount,size={size} {}", self.at.display()));
    }

    /// Grows the foreign file until `share` percent of the disk are used.
    pub fn take(&mut self, share: u64) {
        let piece = vec![1; 256 << 10];
        loop {
            let found = rustix::fs::statvfs(&self.at).expect("the small disk is there");
            if (found.f_blocks - found.f_bfree) * 100 >= found.f_blocks * share {
                return;
            }
            match self.foreign.write_at(&piece, self.taken) {
                Ok(0) | Err(_) => return,
                Ok(bytes) => self.taken += bytes as u64,
            }
        }
    }

    /// Frees this many bytes of the foreign file.
    pub fn give(&mut self, bytes: u64) {
        self.taken = self.taken.saturating_sub(bytes);
        self.foreign.set_len(self.taken).expect("a file can be cut");
    }
}

