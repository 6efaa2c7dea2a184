//! A small tmpfs that a test can fill. Mounting it requires [`super::network::isolated`].

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::network::run;

/// A tmpfs with a filler file that takes up a chosen share of its space.
pub struct Disk {
    pub at: PathBuf,
    pub filler: File,
    pub taken: u64,
}

impl Disk {
    pub fn mount(at: &Path, size: &str) -> Disk {
        std::fs::create_dir_all(at).expect("the cluster's directory can be written");
        run("mount", &format!("-t tmpfs -o size={size} tmpfs {}", at.display()));
        Disk { at: at.to_owned(), filler: Disk::file(at), taken: 0 }
    }

    pub fn file(at: &Path) -> File {
        File::create(at.join("foreign")).expect("a file can be created on the small disk")
    }

    pub fn resize(&self, size: &str) {
        run("mount", &format!("-o remount,size={size} {}", self.at.display()));
    }

    /// Grows the filler file until `share` percent of the disk are used.
    pub fn take(&mut self, share: u64) {
        let piece = vec![1; 256 << 10];
        loop {
            let found = rustix::fs::statvfs(&self.at).expect("the small disk is mounted");
            if (found.f_blocks - found.f_bfree) * 100 >= found.f_blocks * share {
                return;
            }
            match self.filler.write_at(&piece, self.taken) {
                Ok(0) | Err(_) => return,
                Ok(bytes) => self.taken += bytes as u64,
            }
        }
    }

    /// Shrinks the filler file by `bytes`.
    pub fn give(&mut self, bytes: u64) {
        self.taken = self.taken.saturating_sub(bytes);
        self.filler.set_len(self.taken).expect("a file can be cut");
    }
}
