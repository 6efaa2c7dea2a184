//! Reads and replaces log files that may have unreadable pages.

use std::io;

use tandem_os::persist::{is_unreadable, written};

use super::is_full;
use crate::durable::files::LogDirectory;

/// The unit in which the kernel reads a file, and reports a read error.
pub const PAGE_BYTES: usize = 4 << 10;

/// The temporary name of a repaired file.
pub const REPAIR_NAME: &str = "repair.new";

/// The bytes of a file, with zeros in place of unreadable pages.
pub struct ReadPages {
    pub bytes: Vec<u8>,
    pub has_unreadable_page: bool,
}

/// Reads an entire file.
pub fn read(directory: &dyn LogDirectory, name: &str) -> io::Result<ReadPages> {
    match directory.read(name) {
        Ok(bytes) => Ok(ReadPages { bytes, has_unreadable_page: false }),
        Err(error) if is_unreadable(&error) => read_each(directory, name),
        Err(error) => Err(error),
    }
}

fn read_each(directory: &dyn LogDirectory, name: &str) -> io::Result<ReadPages> {
    let length = usize::try_from(directory.length(name)?).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(length);
    for offset in (0..length).step_by(PAGE_BYTES) {
        match directory.read_at(name, offset, PAGE_BYTES) {
            Ok(page) => bytes.extend(page),
            Err(error) if is_unreadable(&error) => {}
            Err(error) => return Err(error),
        }
        bytes.resize(length.min(offset + PAGE_BYTES), 0);
    }
    Ok(ReadPages { bytes, has_unreadable_page: true })
}

/// Creates a file with this content, and syncs the content.
pub fn create(directory: &dyn LogDirectory, name: &str, bytes: &[u8]) -> io::Result<()> {
    let mut file = directory.create(name, bytes.len() as u64)?;
    file.write_at(0, &bytes[..written(bytes)])?;
    file.sync()
}

/// Durably gives a file the content `bytes`. A new file avoids the bad sectors of the old one. On a
/// full disk the old file is overwritten instead.
pub fn replace(directory: &dyn LogDirectory, name: &str, bytes: &[u8]) -> io::Result<()> {
    match create(directory, REPAIR_NAME, bytes) {
        Ok(()) => directory.rename(REPAIR_NAME, name).and_then(|()| directory.sync()),
        Err(error) if is_full(&error) => {
            let mut file = directory.open(name)?;
            file.write_at(0, bytes)?;
            file.sync()
        }
        Err(error) => Err(error),
    }
}

/// Removes a file if it exists.
pub fn remove(directory: &dyn LogDirectory, name: &str) -> io::Result<()> {
    match directory.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
