//! Tells whether a thread's reads reach the disk. `lsm-tree` does not report cache misses, and
//! could not tell the page cache from the device.

use nix::sys::resource::{UsageWho, getrusage};
use tandem_os::clock;
use tandem_protocol::time::Time;

/// The unit of `ru_inblock`.
const BLOCK_BYTES: u64 = 512;

/// The measurements of a thread's I/O, which tests replace.
#[derive(Clone, Copy)]
pub struct IoProbe {
    pub now: fn() -> Time,
    /// The bytes that the calling thread has read from block devices. This is a system call.
    pub disk_bytes: fn() -> u64,
}

impl IoProbe {
    pub const SYSTEM: IoProbe = IoProbe { now: clock::now, disk_bytes };
}

/// Stays 0 on a kernel without I/O accounting, where all reads then count as cached.
fn disk_bytes() -> u64 {
    let blocks = getrusage(UsageWho::RUSAGE_THREAD).map_or(0, |it| it.block_reads());
    u64::try_from(blocks).unwrap_or(0) * BLOCK_BYTES
}
