//! An `IoProbe` whose readings the test's thread controls.

use std::cell::Cell;

use tandem_protocol::time::{Span, Time};

use crate::durable::io_probe::IoProbe;

thread_local! {
    static NOW: Cell<Time> = const { Cell::new(Time(0)) };
    static DISK_BYTES: Cell<u64> = const { Cell::new(0) };
    /// The bytes that this thread seems to read from the disk between two readings.
    pub static BYTES_PER_READ: Cell<u64> = const { Cell::new(0) };
}

/// Every read seems slow.
pub const PROBE: IoProbe = IoProbe {
    now: || {
        NOW.set(NOW.get() + Span::from_millis(1));
        NOW.get()
    },
    disk_bytes: || {
        DISK_BYTES.set(DISK_BYTES.get() + BYTES_PER_READ.get());
        DISK_BYTES.get()
    },
};
