//! Inspects the servers' log files to detect restarts and checkpoints, and erases their newest
//! data.

use std::fs::OpenOptions;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tandem_config::ClusterConfig;

/// The length of a log file's header, which records where the previous file ended.
const LOG_HEADER_BYTES: u64 = 40;

/// The oldest and the newest file of a worker's log.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LogFileRange {
    pub oldest: u64,
    pub newest: u64,
}

/// The log directories of all servers, one per worker.
pub fn directories(config: &ClusterConfig) -> impl Iterator<Item = (u16, PathBuf)> {
    config.servers().iter().flat_map(|it| {
        let of_worker = |worker| it.state.join(format!("worker-{worker}")).join("log");
        (0..it.workers.len()).map(move |worker| (it.id.0, of_worker(worker)))
    })
}

/// The files of the log in `directory`; zeros if the server never ran.
pub fn files(directory: &Path) -> LogFileRange {
    let numbers = numbers(directory);
    let (oldest, newest) = (numbers.iter().min(), numbers.iter().max());
    LogFileRange { oldest: oldest.copied().unwrap_or(0), newest: newest.copied().unwrap_or(0) }
}

fn numbers(directory: &Path) -> Vec<u64> {
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let names = entries.filter_map(|it| it.ok()?.file_name().into_string().ok());
    names.filter_map(|it| u64::from_str_radix(it.strip_suffix(".log")?, 16).ok()).collect()
}

/// Erases the content of a log's newest file, as if it had never reached the disk.
pub fn erase_newest(directory: &Path) -> Result<()> {
    let Some(newest) = numbers(directory).into_iter().max() else { return Ok(()) };
    let path = directory.join(format!("{newest:016x}.log"));
    let lose = || {
        // These files would reveal the loss.
        for name in ["synced".to_owned(), format!("{newest:016x}.parity")] {
            match std::fs::remove_file(directory.join(name)) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        let mut file = OpenOptions::new().write(true).open(&path)?;
        let bytes = file.metadata()?.len().saturating_sub(LOG_HEADER_BYTES);
        file.seek(SeekFrom::Start(LOG_HEADER_BYTES))?;
        file.write_all(&vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)])
    };
    lose().with_context(|| format!("emptying {}", path.display()))
}

#[cfg(test)]
mod tests {
    //! Goal: log files are found by their names, and the content of the newest can be erased.
    //! Method: a directory with synthetic files.

    use super::*;

    #[test]
    fn log_files_are_listed_and_the_newest_is_erased() {
        let name = format!("tandem-chaos-{}-logs", std::process::id());
        let directory = std::env::temp_dir().join(name);
        assert_eq!(files(&directory), LogFileRange::default());
        std::fs::create_dir_all(&directory).expect("a temporary directory");
        for number in ["0a", "0b", "10"] {
            let path = directory.join(format!("00000000000000{number}.log"));
            std::fs::write(path, [7; 100]).expect("a writable directory");
        }
        std::fs::write(directory.join("next.log.new"), [7; 9]).expect("a writable directory");
        assert_eq!(files(&directory), LogFileRange { oldest: 10, newest: 16 });
        erase_newest(&directory).expect("a writable directory");
        let read = |number: &str| {
            std::fs::read(directory.join(format!("00000000000000{number}.log"))).expect("readable")
        };
        assert_eq!(read("0b"), [7; 100]);
        assert_eq!(read("10"), [&[7; 40][..], &[0; 60]].concat());
        std::fs::remove_dir_all(&directory).expect("a writable directory");
    }
}
