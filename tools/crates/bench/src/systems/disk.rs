//! Counts this machine's disk flushes.

use std::fs;

/// The index of the flush count in `/sys/block/DISK/stat`.
const FLUSHES: usize = 15;

/// The flushes of all disks since boot; 0 if the kernel does not count them. Concurrent syncs may
/// share a flush.
#[must_use]
pub fn syncs() -> u64 {
    let Ok(disks) = fs::read_dir("/sys/block") else { return 0 };
    let of = |disk: fs::DirEntry| {
        let stat = fs::read_to_string(disk.path().join("stat")).ok()?;
        stat.split_whitespace().nth(FLUSHES)?.parse::<u64>().ok()
    };
    disks.flatten().filter_map(of).sum()
}
