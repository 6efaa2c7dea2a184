//! The configuration file, the logs and the tables of a test cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::etcd::{PASSWORD, USER};
use super::{Finished, RECOVERY_TIMEOUT, TestCluster, wait};

impl TestCluster {
    /// The current text of `cluster.toml`.
    pub fn config_text(&self) -> String {
        fs::read_to_string(self.config().path()).expect("the file is readable")
    }

    /// Overwrites `cluster.toml`. Unlike `rewrite`, it accepts any text and keeps `config()`.
    pub fn overwrite_config(&self, text: &str) {
        fs::write(self.config().path(), text).expect("the file is writable");
    }

    /// Appends `sections` to `cluster.toml`.
    pub fn append_config(&mut self, sections: &str) {
        let text = format!("{}\n{sections}\n", self.config_text());
        self.rewrite(&text).expect("a valid configuration");
    }

    /// Adds the user of the test etcd to `cluster.toml`, and writes the password file.
    pub fn add_etcd_user(&mut self) {
        let user = format!("[etcd]\nuser = \"{USER}\"\npassword_file = \"password\"\n");
        let text = self.config_text().replace("[etcd]\n", &user);
        self.rewrite(&text).expect("a valid configuration");
        fs::write(self.directory().join("password"), PASSWORD).expect("a password file");
    }

    /// The log of a process that the test has started, such as `meta` or `server-1`.
    pub fn log(&self, process: &str) -> String {
        let log = fs::read(self.directory().join(format!("logs/{process}.log")));
        String::from_utf8_lossy(&log.expect("the process has a log")).into_owned()
    }

    /// The logs of all processes, including the servers that the metaserver has spawned.
    pub fn all_logs(&self) -> String {
        let files = self.logs().into_iter().filter_map(|it| fs::read_dir(it).ok());
        let paths = files.flatten().flatten().map(|it| it.path());
        let logs = paths.filter(|it| it.extension().is_some_and(|it| it == "log"));
        logs.filter_map(|it| fs::read_to_string(it).ok()).collect()
    }

    /// The tables of `server` that contain `text`, each with the offset of the text.
    pub fn tables_with(&self, server: u16, text: &str) -> Vec<(PathBuf, usize)> {
        let tables = format!("state/server-{server}/worker-0/store/keyspaces/1/tables");
        let files = fs::read_dir(self.directory().join(tables)).into_iter().flatten().flatten();
        let search = |path: PathBuf| {
            let content = fs::read(&path).ok()?;
            Some((path, content.windows(text.len()).position(|it| it == text.as_bytes())?))
        };
        files.map(|file| file.path()).filter_map(search).collect()
    }

    /// Waits until the log of `process` has a line with all of `parts`.
    pub fn until_logged(&self, process: &str, parts: &[&str]) {
        wait::until(&format!("{parts:?} in the log of {process}"), RECOVERY_TIMEOUT, || {
            let log = self.log(process);
            let is_logged = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
            if is_logged { Ok(()) } else { Err(log) }
        });
    }
}

/// Copies a directory, with its permissions, to a path that does not exist yet.
pub fn copy_directory(from: &Path, to: &Path) {
    Finished::run(Command::new("cp").arg("-a").args([from, to])).assert_code(0);
}

/// A path as a command-line argument.
pub fn path_text(path: &Path) -> &str {
    path.to_str().expect("test directories have plain names")
}
