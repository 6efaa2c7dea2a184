//! Uses inotify to detect that a process is rewriting a file and has not closed it yet.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags};

pub struct UnfinishedWriteDetector {
    /// `None` if inotify is unavailable, in which case no writer is detected.
    events: Option<OwnedFd>,
    is_open: bool,
}

impl UnfinishedWriteDetector {
    pub fn watch(path: &Path) -> UnfinishedWriteDetector {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        if let Err(error) = &events {
            tracing::warn!(
                "cannot watch {} with inotify: {error}; a partly written file may be read. Replace \
                 the file by renaming, or raise fs.inotify.max_user_instances and restart the \
                 metaserver",
                path.display()
            );
        }
        let mut writer = UnfinishedWriteDetector { events: events.ok(), is_open: false };
        writer.poll(path);
        writer
    }

    /// Whether the file was modified after a writer last closed it.
    pub fn poll(&mut self, path: &Path) -> bool {
        let Some(events) = &self.events else { return false };
        // The path may name a new file, or none.
        let current =
            inotify::add_watch(events, path, WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE);
        let mut buffer = [MaybeUninit::uninit(); 1_024];
        let mut reader = Reader::new(events, &mut buffer);
        while let Ok(event) = reader.next() {
            self.is_open = current == Ok(event.wd()) && event.events().contains(ReadFlags::MODIFY);
        }
        self.is_open
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a half-written file is recognised. Method: a file that is written in two steps.

    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_file_is_in_use_from_its_truncation_until_it_is_closed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("cluster.toml");
        std::fs::write(&path, "old").expect("it is written");
        let mut writer = UnfinishedWriteDetector::watch(&path);
        assert!(!writer.poll(&path));
        let mut file = std::fs::File::create(&path).expect("it is truncated");
        file.write_all(b"half").expect("it is written");
        assert!(writer.poll(&path) && writer.poll(&path));
        drop(file);
        // A process that another test is spawning briefly shares the descriptor.
        assert!((0..10_000_000).any(|_| !writer.poll(&path)));
    }
}
