//! Running a command line to its end, and reading its result.

use std::process::Command;

use serde_json::Value;
use tandem_local::ADMIN;

use super::{RECOVERY_TIMEOUT, TestCluster, wait};

/// A command that has exited. Its output must be UTF-8.
#[derive(Debug)]
pub struct Finished {
    /// The command line, for failure messages.
    line: String,
    /// The exit code; none if a signal killed the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Finished {
    pub fn run(command: &mut Command) -> Finished {
        let line = format!("{command:?}");
        let output = command.output().unwrap_or_else(|error| panic!("{line}: {error}"));
        let stdout = String::from_utf8(output.stdout).expect("valid UTF-8");
        let stderr = String::from_utf8(output.stderr).expect("valid UTF-8");
        Finished { line, code: output.status.code(), stdout, stderr }
    }

    pub fn is_success(&self) -> bool {
        self.code == Some(0)
    }

    #[track_caller]
    pub fn assert_code(self, code: i32) -> Finished {
        assert_eq!(self.code, Some(code), "{}: {}", self.line, self.text());
        self
    }

    /// The standard output, followed by the standard error.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// The JSON document on the standard output; null if there is none.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }
}

impl TestCluster {
    /// Runs a client command with the certificate of `name`.
    pub fn run(&self, name: &str, arguments: &[&str]) -> Finished {
        Finished::run(self.client(name).args(arguments))
    }

    /// Runs a client command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, name: &str, arguments: &[&str]) -> String {
        self.run(name, arguments).assert_code(0).stdout
    }

    /// Repeats a command of the administrator until it succeeds.
    pub fn until_success(&self, what: &str, arguments: &[&str]) {
        wait::until(what, RECOVERY_TIMEOUT, || {
            let output = self.run(ADMIN, arguments);
            if output.is_success() { Ok(()) } else { Err(output.text()) }
        });
    }

    /// Runs a command as the administrator, with `-o json`.
    pub fn run_json(&self, arguments: &[&str]) -> Finished {
        Finished::run(self.client(ADMIN).args(["-o", "json"]).args(arguments))
    }

    /// Runs a command as the administrator; returns its JSON lines, or its error output.
    pub fn json_lines(&self, arguments: &[&str]) -> Result<Vec<Value>, String> {
        let output = self.run_json(&[&["--timeout", "60s"], arguments].concat());
        let lines = output.stdout.lines().map(|it| serde_json::from_str(it).expect("JSON"));
        let lines: Vec<Value> = lines.collect();
        if output.is_success() { Ok(lines) } else { Err(output.stderr) }
    }

    /// Polls `status -o json` as `name` until `condition` holds. A failed command is retried.
    pub fn until_json_status(
        &self,
        name: &str,
        what: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> Value {
        wait::until(what, RECOVERY_TIMEOUT, || {
            let output = self.run(name, &["status", "-o", "json"]);
            let status = output.json();
            let is_status = !status.is_null() && status["error"].is_null();
            if is_status && condition(&status) { Ok(status) } else { Err(output.text()) }
        })
    }
}
