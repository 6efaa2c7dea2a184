//! The output of an RDB export, which a signal interrupts even if nobody reads it.

use std::io::{self, Write};
use std::os::fd::BorrowedFd;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};

use crate::SignalCheck;

/// A pipe that is ready accepts this much without blocking (`PIPE_BUF`).
const PIPE_WRITE_BYTES_MAX: usize = 4_096;

/// A signal that another thread receives does not end the wait.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Waits with `poll`, because other processes may share the descriptor and expect it to block.
pub(super) struct InterruptibleOutput<'a> {
    descriptor: BorrowedFd<'a>,
    is_regular_file: bool,
    signals: &'a SignalCheck,
}

impl<'a> InterruptibleOutput<'a> {
    pub(super) fn new(descriptor: BorrowedFd<'a>, signals: &'a SignalCheck) -> io::Result<Self> {
        let is_regular_file = FileType::from_raw_mode(fstat(descriptor)?.st_mode).is_file();
        Ok(InterruptibleOutput { descriptor, is_regular_file, signals })
    }
}

impl Write for InterruptibleOutput<'_> {
    fn write(&mut self, mut bytes: &[u8]) -> io::Result<usize> {
        if !self.is_regular_file {
            let mut ready = [PollFd::from_borrowed_fd(self.descriptor, PollFlags::OUT)];
            loop {
                (self.signals)().map_err(io::Error::other)?;
                if poll(&mut ready, Some(&POLL_TIMEOUT))? > 0 {
                    break;
                }
            }
            bytes = &bytes[..bytes.len().min(PIPE_WRITE_BYTES_MAX)];
        }
        Ok(rustix::io::write(self.descriptor, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
