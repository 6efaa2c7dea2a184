//! The journal that commands write when they start, and its check: mutual exclusion and increasing
//! fencing tokens.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result};

/// The start of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CommandStart {
    /// The number of its `tandem lock` process.
    pub attempt: usize,
    pub token: u64,
    /// Whether a process of an earlier command was still alive.
    pub overlaps: bool,
}

pub struct LockJournal {
    file: File,
    /// An incomplete last line.
    partial: String,
}

impl LockJournal {
    /// Creates the journal in the commands' working directory.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create(directory: &Path) -> Result<LockJournal> {
        let file = File::create_new(directory.join("journal"));
        Ok(LockJournal { file: file.context("creating the journal")?, partial: String::new() })
    }

    /// The commands that have started since the last call.
    ///
    /// # Errors
    /// The file cannot be read, or has a malformed line.
    pub fn read(&mut self) -> Result<Vec<CommandStart>> {
        self.file.read_to_string(&mut self.partial).context("reading the journal")?;
        let length = self.partial.rfind('\n').map_or(0, |end| end + 1);
        let lines: String = self.partial.drain(..length).collect();
        let parse = |line| parse(line).with_context(|| format!("malformed journal line {line:?}"));
        lines.lines().map(parse).collect()
    }
}

fn parse(line: &str) -> Option<CommandStart> {
    let [attempt, token, state] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
    let overlaps = state != "alone";
    Some(CommandStart { attempt: attempt.parse().ok()?, token: token.parse().ok()?, overlaps })
}

/// The failures among `starts`; `describe` names an attempt and its fault.
pub fn check(starts: &[CommandStart], describe: impl Fn(usize) -> String) -> Vec<String> {
    let mut failures = Vec::new();
    for (index, start) in starts.iter().enumerate() {
        let (attempt, token, earlier) = (start.attempt, start.token, &starts[..index]);
        if start.overlaps {
            let holder = earlier.iter().rfind(|it| !it.overlaps);
            let holder = holder.map_or_else(|| "another".to_owned(), |it| describe(it.attempt));
            failures.push(format!("overlap: command {attempt} started during {holder}"));
        }
        if let Some(last) = earlier.last().filter(|it| it.token >= token) {
            failures.push(format!(
                "command {attempt} got fencing token {token} after {} had {}",
                describe(last.attempt),
                last.token
            ));
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    //! Goal: overlapping commands and tokens that do not increase are detected.
    //! Method: synthetic journals, and the real command without `tandem lock`.

    use std::os::unix::process::CommandExt;
    use std::process::Command;
    use std::time::Duration;

    use rustix::process::{Pid, Signal, kill_process_group};
    use tandem_local::wait;

    use super::*;
    use crate::apps::lock::JOB;

    fn failures(starts: &[CommandStart]) -> Vec<String> {
        check(starts, |attempt| format!("command {attempt}"))
    }

    #[test]
    fn tokens_must_increase() {
        let check = |tokens: [u64; 2]| {
            failures(&[0, 1].map(|it| CommandStart {
                attempt: it,
                token: tokens[it],
                overlaps: false,
            }))
        };
        assert_eq!(check([5, 6]), [""; 0]);
        assert_eq!(check([5, 5]), ["command 1 got fencing token 5 after command 0 had 5"]);
        assert_eq!(check([5, 4]).len(), 1);
    }

    #[test]
    fn a_surviving_grandchild_is_an_overlap() {
        let name = format!("tandem-chaos-{}-journal", std::process::id());
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory).expect("a temporary directory");
        let mut journal = LockJournal::create(&directory).expect("a journal");
        let run = |attempt: &str, parent: &str, work: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", JOB, "job.sh", attempt, parent, work, "never"]);
            command.env("TANDEM_LOCK_TOKEN", attempt).current_dir(&directory).process_group(0);
            let mut child = command.spawn().expect("a shell");
            assert!(child.wait().expect("a child").success());
            Pid::from_child(&child)
        };
        let group = run("1", "detaches", "60");
        run("2", "waits", "0");
        kill_process_group(group, Signal::KILL).expect("the worker is alive");
        let mutex = File::open(directory.join("mutex")).expect("the command made the file");
        let is_free = || mutex.try_lock().map_err(|error| error.to_string());
        wait::until("the worker's exit", Duration::from_secs(30), is_free).expect("it was killed");
        mutex.unlock().expect("it is locked");
        run("3", "waits", "0");
        let starts = journal.read().expect("a journal");
        std::fs::remove_dir_all(&directory).expect("a temporary directory");
        assert_eq!(starts.len(), 3);
        assert_eq!(failures(&starts), ["overlap: command 2 started during command 1"]);
    }
}
