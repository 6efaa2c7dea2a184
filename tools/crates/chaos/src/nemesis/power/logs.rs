//! The servers' logs as seen from their files: whether a log was opened again, whether a checkpoint
//! has ended, and a way to lose the newest data.

use std::fs::OpenOptions;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tandem_config::ClusterConfig;

/// Length of a log file's header, which says where the previous file ended.
const LOG_HEADER_BYTES: u64 = 40;

/// The oldest and the newest file of a worker's log.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Files {
    pub oldest: u64,
    pub newest: u64,
}

/// The log folders of all servers, one for each worker.
pub fn folders(config: &ClusterConfig) -> impl Iterator<Item = (u16, PathBuf)> {
    config.servers().iter().flat_map(|it| {
        let of_worker = |worker| it.state.join(format!("worker-{worker}")).join("log");
        (0..it.workers.len()).map(move |worker| (it.id.0, of_worker(worker)))
    })
}

/// The files of the log in `folder`; zeros if the server never ran.
pub fn files(folder: &Path) -> Files {
    let numbers = numbers(folder);
    let (oldest, newest) = (numbers.iter().min(), numbers.iter().max());
    Files { oldest: oldest.copied().unwrap_or(0), newest: newest.copied().unwrap_or(0) }
}

fn numbers(folder: &Path) -> Vec<u64> {
    let Ok(entries) = std::fs::read_dir(folder) else { return Vec::new() };
    let names = entries.filter_map(|it| it.ok()?.file_name().into_string().ok());
    names.filter_map(|it| u64::from_str_radix(it.strip_suffix(".log")?, 16).ok()).collect()
}

/// Erases the content of a log's newest file, as if it had never reached the disk.
pub fn forget_newest(folder: &Path) -> Result<()> {
    let Some(newest) = numbers(folder).into_iter().max() else { return Ok(()) };
    let path = folder.join(format!("{newest:016x}.log"));
    let lose = || {
        let mut file = OpenOptions::new().write(true).open(&path)?;
        let bytes = file.metadata()?.len().saturating_sub(LOG_HEADER_BYTES);
        file.seek(SeekFrom::Start(LOG_HEADER_BYTES))?;
        file.write_all(&vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)])
    };
    lose().with_context(|| format!("emptying {}", path.display()))
}

#[cfg(test)]
mod tests {
    //! Goal: the files of a log are found by their names, and the content of the newest can be
    //! erased.
    //! Method: a folder with files made by hand.

    use super::*;

    #[test]
    fn a_log_is_read_and_its_end_lost() {
        let name = format!("tandem-chaos-{}-logs", std::process::id());
        let folder = std::env::temp_dir().join(name);
        assert_eq!(files(&folder), Files::default());
        std::fs::create_dir_all(&folder).expect("the temporary folder takes a folder");
        for number in ["0a", "0b", "10"] {
            let path = folder.join(format!("00000000000000{number}.log"));
            std::fs::write(path, [7; 100]).expect("the folder is ours");
        }
        std::fs::write(folder.join("next.log.new"), [7; 9]).expect("the folder is ours");
        assert_eq!(files(&folder), Files { oldest: 10, newest: 16 });
        forget_newest(&folder).expect("the folder is ours");
        let read = |number: &str| {
            std::fs::read(folder.join(format!("00000000000000{number}.log"))).expect("it is there")
        };
        assert_eq!(read("0b"), [7; 100]);
        assert_eq!(read("10"), [&[7; 40][..], &[0; 60]].concat());
        std::fs::remove_dir_all(&folder).expect("the folder is ours");
    }
}
