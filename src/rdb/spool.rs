//! Holds the pages of collections: the first ones in memory, and the rest in a temporary file.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use tandem_protocol::collections::{CollectionId, PageNumber, PageSource};

const MEMORY_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 16 << 20 };

enum SpooledPage {
    InMemory(Bytes),
    /// The page has `len.next_power_of_two()` bytes of the file, so it can usually grow in place.
    InFile {
        offset: u64,
        len: usize,
    },
}

#[derive(Default)]
pub struct PageSpool {
    pages: BTreeMap<(CollectionId, PageNumber), SpooledPage>,
    memory_bytes: usize,
    uses_no_file: bool,
    file: Option<File>,
    file_bytes: u64,
    /// The offsets of the unused parts of the file, by their size.
    unused: BTreeMap<usize, Vec<u64>>,
    /// Why `page` has last returned no page, if it exists.
    read_error: Cell<Option<io::Error>>,
}

impl PageSpool {
    /// Keeps all pages in memory.
    pub fn in_memory() -> PageSpool {
        PageSpool { uses_no_file: true, ..PageSpool::default() }
    }

    /// Stores a page, or deletes it.
    pub fn set(
        &mut self,
        id: CollectionId,
        number: PageNumber,
        page: Option<Bytes>,
    ) -> io::Result<()> {
        match self.pages.remove(&(id, number)) {
            Some(SpooledPage::InMemory(old)) => self.memory_bytes -= old.len(),
            Some(SpooledPage::InFile { offset, len }) => {
                self.unused.entry(len.next_power_of_two()).or_default().push(offset);
            }
            None => {}
        }
        let Some(page) = page else { return Ok(()) };
        let page = if self.uses_no_file || self.memory_bytes + page.len() <= MEMORY_BYTES_MAX {
            self.memory_bytes += page.len();
            SpooledPage::InMemory(page)
        } else {
            self.write(&page).map_err(|error| temporary_file_error(&error))?
        };
        self.pages.insert((id, number), page);
        Ok(())
    }

    pub fn take_read_error(&self) -> Option<io::Error> {
        self.read_error.take()
    }

    fn write(&mut self, page: &[u8]) -> io::Result<SpooledPage> {
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(tempfile::tempfile()?),
        };
        let size = page.len().next_power_of_two();
        let offset = self.unused.get_mut(&size).and_then(Vec::pop).unwrap_or(self.file_bytes);
        file.write_all_at(page, offset)?;
        self.file_bytes = self.file_bytes.max(offset + size as u64);
        Ok(SpooledPage::InFile { offset, len: page.len() })
    }
}

impl PageSource for PageSpool {
    fn page(&self, id: CollectionId, number: PageNumber) -> Option<Bytes> {
        let (offset, len) = match self.pages.get(&(id, number))? {
            SpooledPage::InMemory(page) => return Some(page.clone()),
            SpooledPage::InFile { offset, len } => (*offset, *len),
        };
        let mut page = vec![0; len];
        let read = self.file.as_ref()?.read_exact_at(&mut page, offset);
        read.map_err(|error| self.read_error.set(Some(temporary_file_error(&error)))).ok()?;
        Some(page.into())
    }
}

/// A file whose write errors are those of `temporary_file_error`.
pub struct TemporaryFile<'a>(pub &'a File);

impl io::Write for TemporaryFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(|error| temporary_file_error(&error))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl io::Seek for TemporaryFile<'_> {
    fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

/// Adds the directory and the remedy to the error of a temporary file.
pub fn temporary_file_error(error: &io::Error) -> io::Error {
    let directory = std::env::temp_dir();
    io::Error::other(format!(
        "cannot use a temporary file in {}: {error}; set TMPDIR to another directory",
        directory.display()
    ))
}
